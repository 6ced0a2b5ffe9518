"""Configure torch's CUDA allocator. It reads its settings only once, so this module imports no torch."""

from __future__ import annotations

import os
import platform
from collections.abc import MutableMapping
from typing import Final

VARIABLES: Final = ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")


def use_expandable_segments(environment: MutableMapping[str, str] = os.environ) -> None:
    """Keep batches of varying length from fragmenting a GPU's memory, unless the user has configured the allocator.

    torch supports this only on Linux. WSL is left out, because its GPU driver is that of Windows.
    """
    is_supported = platform.system() == "Linux" and "microsoft" not in platform.release().lower()
    if is_supported and not any(name in environment for name in VARIABLES):
        environment[VARIABLES[0]] = "expandable_segments:True"
