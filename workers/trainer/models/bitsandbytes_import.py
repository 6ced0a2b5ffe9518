"""Import bitsandbytes without letting it contact the Hugging Face Hub.

On a CPU with AVX-512 BF16, its import downloads and loads an inference kernel, which isles never uses. The request has
no timeout, so a worker with only local files would hang behind a firewall that drops packets.
"""

import logging
import sys
from importlib.util import find_spec
from typing import Final

DOWNLOADER: Final = "kernels"
"""The library that downloads the kernel. bitsandbytes does without if it cannot be imported."""
LOGGER: Final = "bitsandbytes.backends.cpu.ops"
"""Warns that the kernel is missing."""


def import_bitsandbytes() -> None:
    """Import the library if it is installed. Call this before code that imports it, such as peft's LoRA."""
    if "bitsandbytes" in sys.modules or find_spec("bitsandbytes") is None:
        return
    logger, downloader = logging.getLogger(LOGGER), sys.modules.get(DOWNLOADER)
    was_disabled, logger.disabled = logger.disabled, True
    sys.modules[DOWNLOADER] = None  # type: ignore[assignment]  # makes its import fail
    try:
        import bitsandbytes  # noqa: F401, PLC0415
    finally:
        logger.disabled = was_disabled
        del sys.modules[DOWNLOADER]
        if downloader is not None:
            sys.modules[DOWNLOADER] = downloader
