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
from typing import Final, NamedTuple

from pydantic import TypeAdapter, ValidationError

from isles.proto.errors import UsageError
from isles.proto.messages import METRIC_NAME_MAX, SCORES_MAX, ClaimBest, Message, Outscored, Scores
from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.learner.comm.thread import CommThread

FILE_NAME: Final = "best_scores.json"
"""In the checkpoint folder: the store's name, and the scores that this worker has saved."""

_STORED: Final[TypeAdapter[tuple[str, Scores]]] = TypeAdapter(tuple[str, Scores])


class Moment(NamedTuple):
    """Where a worker is when it has a score."""

    number: int | None
    """See `ClaimBest`."""
    num_steps: int
    versions: dict[int, int]
    is_validating: bool = False

    def repeats(self, earlier: Moment) -> bool:
        """Return whether the loop has gone on, but the scored weights have not. That must not cost patience.

        Rounds may take longer than epochs, and an epoch may have no batch for this worker.
        """
        has_own_steps = self.num_steps != earlier.num_steps and not self.is_validating
        is_same_model = (self.versions, self.is_validating) == (earlier.versions, earlier.is_validating)
        return self != earlier and is_same_model and not has_own_steps


class BestScores:
    """One worker's scores, in the form of `ClaimBest`. Use it only on the training thread.

    Args:
        comm_thread: The connection, if the scores may leave this process.
        folder: The checkpoint folder, if any.
        store: The name of the run's store.
    """

    def __init__(self, comm_thread: CommThread | None, folder: Path | None, store: str) -> None:
        self._comm_thread, self._path, self._store = comm_thread, folder and folder / FILE_NAME, store
        self.moment = Moment(None, 0, {})
        """That of the next call."""
        self._last_best: dict[str, tuple[float, Moment]] = {}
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
        moment = self.moment._replace(is_validating=is_validating)
        last_score, last_moment = self._last_best.get(key, (None, moment))
        if not (score < to_beat or (score == last_score and moment.repeats(last_moment))):  # also for NaN
            return False
        claim = ClaimBest(metric=key, score=score, number=moment.number)
        if self._comm_thread is not None and isinstance(ask(claim.changed(is_tentative=True)), Outscored):
            return False
        self._last_best[key] = score, moment
        self.on_best(key, score, partial(self._confirm, claim, ask))
        return True

    def _confirm(self, claim: ClaimBest, ask: Callable[[Message], Message | None]) -> None:
        self._own[claim.metric] = claim.score
        if self._path is not None:
            with suppress(OSError):  # the next checkpoint reports a folder that cannot be written
                atomic_write(self._path, _STORED.dump_json((self._store, self._own)), mode=0o600)
        if self._comm_thread is not None:
            ask(claim)
