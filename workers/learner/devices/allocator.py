"""Configure torch's CUDA allocator. It reads its variables only once, so this module imports no torch."""

import os
import platform
from collections.abc import MutableMapping
from typing import Final

from isles.workers.learner import private_names

VARIABLES: Final = ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")
EXPANDABLE: Final = "expandable_segments:True"


def use_expandable_segments(environment: MutableMapping[str, str] = os.environ) -> None:
    """Keep batches of varying length from fragmenting a GPU's memory, unless the user has configured the allocator.

    torch supports this only on Linux. WSL is left out, because its GPU driver is that of Windows.
    """
    is_supported = platform.system() == "Linux" and "microsoft" not in platform.release().lower()
    if is_supported and not any(name in environment for name in VARIABLES):
        environment[VARIABLES[0]] = EXPANDABLE


def drop_expandable_segments() -> bool:
    """Turn expandable segments off, for a device that refuses them. Return whether they were on."""
    names = [name for name in VARIABLES if EXPANDABLE in os.environ.get(name, "")]
    for name in names:
        os.environ[name] = os.environ[name].replace(EXPANDABLE, "expandable_segments:False")
        private_names.set_allocator_settings(os.environ[name])
    return bool(names)
