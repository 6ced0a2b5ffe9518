"""The end of a run: who may still contribute once the budget is spent, and when the model becomes final. Pure.

    training -> finished -> final

A run is finished when merged work has spent its budget. From then on, only the incarnations that were live at that
moment may contribute. The model is final once none of them is awaited and nothing is pending. Each step is stored
together with the budget, so that it survives a restart and lapses when the budget is raised.

A run is also finished while every site has spent its privacy budget. That lapses when a site joins that can train.
Early stopping finishes it in the same way, until the broker starts with a larger patience or after a rollback.
An operator or a script can finish it at any time, which is stored as the operator's end. That lasts until the run is
given a budget again, or is rolled back.
"""

from collections.abc import Collection, Iterable
from typing import Final, Literal

from pydantic import BaseModel, ValidationError

from isles.brokers.base.events import Log
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core.membership import Membership, Presence
from isles.brokers.core.status import ENDED_BY_WORKER
from isles.brokers.core.validations import stored_validations
from isles.brokers.store.index import Index
from isles.proto.messages import RunState, VersionInfo
from isles.proto.run.record import Budget, RunRecord

RUN_END: Final = "run_end"
"""Key of the index value that holds a `StoredEnd`."""
HAS_CONSTRAINTS: Final = "has_constraints"
"""Key of an index value that is set once a worker has reported that the script has constraints."""
RESTART_LEASES: Final = 2
"""Lease periods for which a restarted broker awaits a learner that was live, which may have to find a new address."""
ABSENT_HEARTBEATS: Final = 3
ABSENT_VERSIONS: Final = 3
"""A learner that has missed this many heartbeats and also this many of the last versions is not awaited, although its
lease still runs. Its work is stale, and would harm a model whose learning rate has decayed.
"""


Reason = Literal["budget", "privacy", "patience", "operator"]


class StoredEnd(BaseModel):
    """The durable state of a finished run."""

    budget: Budget
    learners: dict[str, str] = {}
    """Learner -> the incarnation that may still contribute."""
    is_final: bool = False
    is_privacy_spent: bool = False
    is_stopped_early: bool = False
    is_ended_by_operator: bool = False
    is_constrained: bool = False

    @property
    def reason(self) -> Reason:
        if self.is_ended_by_operator:
            return "operator"
        if self.is_privacy_spent:
            return "privacy"
        return "patience" if self.is_stopped_early else "budget"

    def run_state(self, heads: Iterable[VersionInfo]) -> RunState:
        return RunState(
            budget=self.budget,
            is_finished=True,
            final_versions=tuple(head.version for head in heads) if self.is_final else (),
            is_privacy_spent=self.is_privacy_spent,
            is_stopped_early=self.is_stopped_early or self.is_ended_by_operator,
            is_ended_by_operator=self.is_ended_by_operator,
            is_constrained=self.is_constrained,
        )


def stored_end(index: Index, record: RunRecord | None, patience: int | None = None) -> StoredEnd | None:
    """Return the end of a stored run, or None if it has not ended. Writes nothing.

    An end that is not stored, as by a release before 0.3.0, is derived. `patience` is that of the next broker, if it
    gets another.
    """
    if record is None:
        return None
    end = _read_end(index, record)
    if end is not None and end.reason != "patience":
        return end
    is_patience_spent = stored_validations(index, record, patience).is_patience_spent
    if end is not None and is_patience_spent:
        return end
    if _progress(record, index.heads()) >= 1:
        return StoredEnd(budget=record.budget)
    return StoredEnd(budget=record.budget, is_stopped_early=True) if is_patience_spent else None


def _read_end(index: Index, record: RunRecord) -> StoredEnd | None:
    try:
        end = StoredEnd.model_validate_json(index.value(RUN_END) or b"")
    except ValidationError:
        return None
    return end if end.budget == record.budget else None


def work_merged(record: RunRecord, heads: Iterable[VersionInfo]) -> int:
    """Return the tokens or rounds of the budget that these versions have spent."""
    return round(_progress(record, heads) * record.budget.amount)


def _progress(record: RunRecord, heads: Iterable[VersionInfo]) -> float:
    trained = [head for head in heads if head.fragment < record.sync.num_fragments]
    tokens = sum(head.tokens_total for head in trained) / record.sync.num_fragments
    return record.progress(tokens_merged=tokens, rounds_committed=sum(one.version for one in trained))


class Ending:
    """Follows a run to its end. Call `review` after anything that may finish the run or end a wait."""

    def __init__(self, index: Index, membership: Membership, settings: RoutingSettings, now: float) -> None:
        self.is_loaded = False
        """Whether the run has been reviewed since the broker started."""
        self.has_constraints = index.value(HAS_CONSTRAINTS) is not None
        self._index = index
        self._membership = membership
        self._settings = settings
        self._started_at = self._finished_at = now
        self._live_at_start = membership.live
        self._heads: dict[int, VersionInfo] = {}
        self._end: StoredEnd | None = None
        self._num_awaited = 0
        self._absent_before_unix = 0.0

    @property
    def is_finished(self) -> bool:
        return self._end is not None

    @property
    def reason(self) -> Reason | None:
        return None if self._end is None else self._end.reason

    @property
    def is_waiting(self) -> bool:
        """Whether the run is finished and its model is not final yet."""
        return self._end is not None and not self._end.is_final

    @property
    def final_unix(self) -> float | None:
        """The time of the last round, if the model is final."""
        if self._end is None or not self._end.is_final:
            return None
        return max(head.committed_unix for head in self.heads)

    @property
    def is_at_rest(self) -> bool:
        """See `Heads.is_at_rest`."""
        present = self._membership.presence(self._membership.incarnations(self._membership.live))
        return not (any(one.may_contribute for one in present.values()) or any(self._index.num_pending().values()))

    def is_late(self, learner: str, incarnation: str) -> bool:
        """Return whether new work of this incarnation comes too late to be merged."""
        return self._end is not None and self._end.learners.get(learner) != incarnation

    def run_state(self, budget: Budget) -> RunState:
        """Return the state as of the last review."""
        if self._end is None:
            return RunState(budget=budget)
        return self._end.run_state(self._heads.values()).changed(num_awaited=self._num_awaited)

    def commit(self, head: VersionInfo) -> None:
        """Record a new version."""
        self._heads[head.fragment] = head

    @property
    def heads(self) -> list[VersionInfo]:
        """The newest version of each fragment, in order."""
        return list(self._heads.values()) if self.is_loaded else self._index.heads()

    def progress(self, record: RunRecord) -> float:
        """Return the merged share of the budget."""
        return _progress(record, self.heads)

    def finish_now(self, record: RunRecord, sender: str, now: float, *, is_worker: bool = False) -> list[Log]:
        """End the run, unless it has ended. An operator also replaces a reason that could lapse."""
        if self.reason in ("budget", "operator") or (is_worker and self.is_finished):
            return []
        end = self._end or self._begin_end(record, now)
        self._put(end.model_copy(update={"is_ended_by_operator": True}))
        self._index.put_value(ENDED_BY_WORKER, sender.encode() if is_worker else b"")
        if is_worker:
            return [Log("info", "run.ended_by_worker", {"num_learners": len(end.learners), "learner": sender})]
        return [Log("info", "run.ended_by_operator", {"num_learners": len(end.learners), "operator": sender})]

    def expect_constraints(self) -> None:
        """Remember that the script has constraints, for the workers that have not seen them act."""
        if not self.has_constraints:
            self.has_constraints = True
            self._index.put_value(HAS_CONSTRAINTS, b"1")

    def mark_constrained(self) -> None:
        """Record that the final model obeys them. That lapses with the end."""
        assert self._end is not None
        self._put(self._end.model_copy(update={"is_constrained": True}))

    def reopen(self) -> None:
        """Return to training. Call in the transaction that raises the budget."""
        self._index.delete_value(RUN_END)
        self._membership.forget_drained()
        self._end, self._num_awaited = None, 0

    def review(
        self,
        record: RunRecord,
        uploading: Collection[str],
        now: float,
        *,
        is_privacy_spent: bool = False,
        is_patience_spent: bool = False,
    ) -> list[Log]:
        """Advance as far as possible. `uploading` are the learners with a contribution on its way."""
        if not self.is_loaded:
            self._load(record)
        if self.reason == "privacy" and not is_privacy_spent:
            self.reopen()
        if self.reason == "patience" and not is_patience_spent:
            self.reopen()
        logs = []
        if self._end is None and (is_privacy_spent or is_patience_spent or self._is_spent(record)):
            logs.append(self._finish(record, now, is_privacy_spent=is_privacy_spent))
        if self._end is None or self._end.is_final:
            return logs
        present = self._membership.presence(self._end.learners)
        self._num_awaited = sum(name in uploading or self._is_awaited(name, one, now) for name, one in present.items())
        if self._num_awaited or any(self._index.num_pending().values()):
            return logs
        self._put(self._end.model_copy(update={"learners": {}, "is_final": True}))
        return [*logs, Log("info", "model.final", {"versions": list(self._versions)})]

    @property
    def _versions(self) -> tuple[int, ...]:
        return tuple(head.version for head in self._heads.values())

    def _load(self, record: RunRecord) -> None:
        """Read the stored state. Without one, as in a run that an earlier release finished, `review` derives it."""
        self._heads = {head.fragment: head for head in self._index.heads()}
        self._end = _read_end(self._index, record)
        if self.is_waiting:
            self._find_absence()
        self.is_loaded = True

    def _is_spent(self, record: RunRecord) -> bool:
        return self.progress(record) >= 1

    def _begin_end(self, record: RunRecord, now: float) -> StoredEnd:
        self._find_absence()
        self._membership.flush()
        learners = self._membership.incarnations(self._membership.live | self._reconnecting(now))
        self._finished_at = now
        return StoredEnd(budget=record.budget, learners=learners)

    def _finish(self, record: RunRecord, now: float, *, is_privacy_spent: bool) -> Log:
        end = self._begin_end(record, now)
        fields = {"num_learners": len(end.learners)}
        if self._is_spent(record):
            self._put(end)
            return Log("info", "budget.reached", fields)
        if is_privacy_spent:
            self._put(end.model_copy(update={"is_privacy_spent": True}))
            return Log("info", "privacy.finished", fields)
        self._put(end.model_copy(update={"is_stopped_early": True}))
        return Log("info", "run.stopped_early", fields)

    def _find_absence(self) -> None:
        missed = self._heads[0].version - ABSENT_VERSIONS + 1
        first = self._index.version(0, missed) if missed > 0 else None
        self._absent_before_unix = 0.0 if first is None else first.committed_unix

    def _reconnecting(self, now: float) -> set[str]:
        """Return the learners that were live before the broker restarted, and still have time to come back."""
        if now - self._started_at > RESTART_LEASES * self._settings.learner_lease_seconds:
            return set()
        present = self._membership.presence(self._membership.incarnations(self._live_at_start))
        return {name for name, one in present.items() if one.heard_at is None}

    def _is_awaited(self, name: str, learner: Presence, now: float) -> bool:
        settings = self._settings
        silent_seconds_max = ABSENT_HEARTBEATS * settings.heartbeat_seconds
        has_missed_versions = learner.last_seen_unix < self._absent_before_unix
        if learner.heard_at is None:
            # Only silence while the earlier broker was running counts, and that broker stored the time with a delay.
            silent_seconds = max(head.committed_unix for head in self._heads.values()) - learner.last_seen_unix
            if has_missed_versions and silent_seconds > silent_seconds_max + settings.flush_seconds:
                return False
            is_in_time = now - self._started_at <= RESTART_LEASES * settings.learner_lease_seconds
            return is_in_time and name in self._live_at_start
        if has_missed_versions and now - learner.heard_at > silent_seconds_max:
            return False
        if not learner.has_begun and now - self._finished_at > settings.learner_lease_seconds:
            return False  # it may load its model for many minutes, and has no work
        return learner.may_contribute

    def _put(self, end: StoredEnd) -> None:
        self._index.put_value(RUN_END, end.model_dump_json().encode())
        self._end = end
