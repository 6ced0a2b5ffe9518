"""The `Learner` library, and the built-in trainer that uses it.

- The library connects any training loop to a run. Start at `learner.py`. Its folders are `session`, `sync`, `comm`,
  `tensors`, `distributed`, `privacy` and `integrations`.
- The trainer is the loop that `isles worker` runs. Start at `training/worker.py`. Its folders are `training`, `tasks`,
  `data`, `models` and `optim`. The library shares the samplers in `data/sampling`.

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
