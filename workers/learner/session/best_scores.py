"""Judge a script's scores, so that every worker sees when the run improves.

A score must beat all that this worker knew at its previous call, which are of older weights. It must not be worse than
that of an earlier step or epoch either, which the broker decides. Other workers' scores for the same epoch do not count
against it: they would use up its patience. Files are ranked where they are written, in `loop/save_ranks.py`.
"""

import math
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter, ValidationError

from isles.proto.errors import UsageError
from isles.proto.messages import METRIC_NAME_MAX, SCORES_MAX, ClaimBest, Message, Outscored, Scores
from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.learner.comm.thread import CommThread

FILE_NAME: Final = "best_scores.json"
"""In the checkpoint folder: the store's name, and the scores that this worker has saved."""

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
        self.number: int | None = None
        """See `ClaimBest`."""
        self.versions: dict[int, int] = {}
        """The newest that the worker has."""
        self._validated: dict[str, tuple[dict[int, int], float]] = {}
        """The versions and the score of each metric's last validation that was the best."""
        self.on_best: Callable[[str, float, Callable[[], None]], None] = lambda _key, _score, confirm: confirm()
        """Gets each best score with a call that makes it count for the run, for when its model is saved."""
        self._own: dict[str, float] = {}
        with suppress(OSError, ValidationError):
            saved_store, saved = _STORED.validate_json(self._path.read_bytes() if self._path else b"")
            self._own = saved if saved_store == store else {}
        self._to_beat = dict(self._known)
        for metric, score in self._own.items():
            if score < self._to_beat.get(metric, math.inf):
                self._to_beat[metric] = score
                if comm_thread is not None:  # the last process may have ended in an outage
                    comm_thread.request(ClaimBest(metric=metric, score=score))

    @property
    def _known(self) -> dict[str, float]:
        return {} if self._comm_thread is None else self._comm_thread.watch.best_scores

    def is_best(
        self, metric: str, score: float, ask: Callable[[Message], Message | None], *, greater_is_better: bool
    ) -> bool:
        """See `Learner.is_best`. `ask` returns the broker's answer, or None in an outage."""
        key = f"max {metric}" if greater_is_better else f"min {metric}"
        known = self._known
        if len(metric) > METRIC_NAME_MAX or len({key, *known, *self._to_beat}) > SCORES_MAX:
            raise UsageError(
                f"is_best cannot keep the metric {metric!r:.80}. Use at most {SCORES_MAX} names in a run, of up to "
                f"{METRIC_NAME_MAX} characters each."
            )
        score = max(-score if greater_is_better else score, -sys.float_info.max)
        to_beat = self._to_beat.get(key, math.inf)
        self._to_beat[key] = min(to_beat, known.get(key, math.inf), score)  # a NaN that comes last is never the least
        is_validating = self._comm_thread is not None and self._comm_thread.is_validating
        # Rounds may take longer than epochs. Until the next one, the best weights are validated again.
        is_repeated = is_validating and self._validated.get(key) == (self.versions, score)
        if not (score < to_beat or is_repeated):  # also for NaN
            return False
        claim = ClaimBest(metric=key, score=score, number=self.number)
        if self._comm_thread is not None and isinstance(ask(claim.changed(is_tentative=True)), Outscored):
            return False
        if is_validating:
            self._validated[key] = self.versions, score
        self.on_best(key, score, partial(self._confirm, claim, ask))
        return True

    def _confirm(self, claim: ClaimBest, ask: Callable[[Message], Message | None]) -> None:
        self._own[claim.metric] = claim.score
        if self._path is not None:
            with suppress(OSError):  # the next checkpoint reports a folder that cannot be written
                atomic_write(self._path, _STORED.dump_json((self._store, self._own)), mode=0o600)
        if self._comm_thread is not None:
            ask(claim)
