"""Judge a script's scores. The broker decides, and this worker does when it cannot or may not ask."""

import math
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter, ValidationError

from isles.proto.errors import UsageError
from isles.proto.messages import METRIC_NAME_MAX, SCORES_MAX, ClaimBest, Message, Outscored, Scores
from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.learner.comm.thread import CommThread

FILE_NAME: Final = "best_scores.json"
"""In the checkpoint folder: the store's name, and the scores that this worker was told to save."""

_STORED: Final[TypeAdapter[tuple[str, Scores]]] = TypeAdapter(tuple[str, Scores])


class BestScores:
    """One worker's scores, in the form of `ClaimBest`. Use it only on the training thread.

    Args:
        comm_thread: The connection, if the scores may leave this process.
        folder: The checkpoint folder, if any.
        store: The name of the run's store.
    """

    def __init__(self, comm_thread: CommThread | None, folder: Path | None, store: str) -> None:
        self._comm_thread, self._path, self._store = comm_thread, folder and folder / FILE_NAME, store
        self._own: dict[str, float] = {}
        with suppress(OSError, ValidationError):
            saved_store, saved = _STORED.validate_json(self._path.read_bytes() if self._path else b"")
            self._own = saved if saved_store == store else {}
        for metric, score in self._own.items():  # the last process may have ended in an outage
            if comm_thread is not None and score < comm_thread.watch.best_scores.get(metric, math.inf):
                comm_thread.request(ClaimBest(metric=metric, score=score))

    def is_best(
        self, metric: str, score: float, ask: Callable[[Message], Message | None], *, greater_is_better: bool
    ) -> bool:
        """See `Learner.is_best`. `ask` returns the broker's answer, or None in an outage."""
        key = f"max {metric}" if greater_is_better else f"min {metric}"
        known = {} if self._comm_thread is None else self._comm_thread.watch.best_scores
        if len(metric) > METRIC_NAME_MAX or len({key, *known, *self._own}) > SCORES_MAX:
            raise UsageError(
                f"is_best cannot keep the metric {metric!r:.80}. Use at most {SCORES_MAX} names in a run, of up to "
                f"{METRIC_NAME_MAX} characters each."
            )
        score = max(-score if greater_is_better else score, -sys.float_info.max)
        if not score < min(self._own.get(key, math.inf), known.get(key, math.inf)):  # also for NaN
            return False
        if self._comm_thread is not None and isinstance(ask(ClaimBest(metric=key, score=score)), Outscored):
            return False
        self._own[key] = score
        if self._path is not None:
            with suppress(OSError):  # the next checkpoint reports a folder that cannot be written
                atomic_write(self._path, _STORED.dump_json((self._store, self._own)), mode=0o600)
        return True
