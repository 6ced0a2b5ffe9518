"""The `Learner` for custom training loops, and the built-in trainer, models and data loading.

`Learner` is imported on first use, so that the pure modules of this package load no tensor library.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from isles.proto.runtime.platforms import require_posix

if TYPE_CHECKING:
    from isles.workers.learner import Learner

__all__ = ["Learner"]

require_posix()


def __getattr__(name: str) -> Any:
    if name == "Learner":
        from isles.workers.learner import Learner

        return Learner
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
