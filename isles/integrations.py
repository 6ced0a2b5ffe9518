"""Callbacks for training frameworks, and a sampler for plain loops. Each name imports its framework on first use."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from isles.workers.integrations.lightning_callback import IslesLightningCallback
    from isles.workers.integrations.sampler import LeasedSampler
    from isles.workers.integrations.transformers_callback import IslesCallback

__all__ = ["IslesCallback", "IslesLightningCallback", "LeasedSampler"]

_MODULES: Final = {
    "IslesCallback": "isles.workers.integrations.transformers_callback",
    "IslesLightningCallback": "isles.workers.integrations.lightning_callback",
    "LeasedSampler": "isles.workers.integrations.sampler",
}

if not TYPE_CHECKING:  # type checkers should report a misspelt name

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_MODULES[name]), name)
