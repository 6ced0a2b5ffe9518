"""The learner, which connects any training loop to a run. Start at `learner.py`.

`Learner` is imported on first use, so that the state machines in `sync` load no tensor library.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

__all__ = ["Learner"]

if TYPE_CHECKING:
    from isles.workers.learner.learner import Learner
else:

    def __getattr__(name: str) -> Any:
        if name == "Learner":
            from isles.workers.learner.learner import Learner

            return Learner
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
