"""Measure a GPU's free memory, and decide whether it has ample room for a learner's own vectors."""

from contextlib import suppress
from typing import Final

import torch

from isles.proto.runtime.resources import free_memory

SPARE_SHARE_MAX: Final = 0.25
"""Largest share of a GPU's spare memory to take. A script may grow later, with longer batches or an evaluation."""


def gpu_memory(device: torch.device) -> tuple[int, int]:
    """Return a GPU's free and total bytes. What torch's allocator holds for this process counts as free, if known."""
    free, total = torch.cuda.mem_get_info(device)
    if torch.cuda.get_device_properties(device).is_integrated:
        # CUDA counts the page cache as used, whereas HIP can report more than the host has left.
        free = (min if torch.version.hip else max)(free, min(total, free_memory().available))
    with suppress(RuntimeError):  # a pluggable allocator keeps no statistics
        free += torch.cuda.memory_reserved(device)
    return free, total


def has_room(device: torch.device, size_bytes: int, *, is_held: bool) -> bool:
    """Return whether to keep `size_bytes` on the device. Once held, they stay until less than that is spare.

    Spare is what neither other processes nor this one's peak so far take, within torch's limit for this process.
    A pluggable allocator does not report the peak, so nothing is known to be spare.
    """
    free, total = gpu_memory(device)
    try:
        limit = torch.cuda.get_per_process_memory_fraction(device) * total
        spare = min(free, limit) - torch.cuda.max_memory_reserved(device)
    except RuntimeError:
        return False
    return size_bytes <= (spare if is_held else SPARE_SHARE_MAX * spare)


def release_cache(device: torch.device) -> None:
    """Return the memory that torch has cached to the device."""
    if device.type == "cuda":
        with torch.cuda.device(device):  # the current device may be an unused GPU 0, which would get a context
            torch.cuda.empty_cache()
    elif device.type == "mps":
        torch.mps.empty_cache()
