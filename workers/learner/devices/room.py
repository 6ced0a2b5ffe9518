"""Decide whether a GPU has ample room for a learner's own vectors."""

from typing import Final

import torch

SPARE_SHARE_MAX: Final = 0.25
"""Largest share of a GPU's spare memory to take. A script may grow later, with longer batches or an evaluation."""


def has_room(device: torch.device, size_bytes: int, *, is_held: bool) -> bool:
    """Return whether to keep `size_bytes` on the device. Once held, they stay until less than that is spare.

    Spare is what neither other processes nor this one's peak so far take, within torch's limit for this process.
    """
    free, total = torch.cuda.mem_get_info(device)
    limit = torch.cuda.get_per_process_memory_fraction(device) * total
    spare = min(free + torch.cuda.memory_reserved(device), limit) - torch.cuda.max_memory_reserved(device)
    return size_bytes <= (spare if is_held else SPARE_SHARE_MAX * spare)
