"""Compute the `View` of a worker in a run, and copy it to the other ranks."""

from collections.abc import Sequence
from typing import Any, Final

from isles.proto.messages import Workload
from isles.workers.learner.session.components import Components
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.view import View


class LiveView:
    """The fields of `View`, computed on each read."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts

    @property
    def is_awaiting_shards(self) -> bool:
        return self._parts.comm_thread.answered_request is not self._parts.shard_request

    @property
    def shards(self) -> dict[int, int]:
        """Defined after `is_awaiting_shards`, so that a copy includes an answer that arrives between the two."""
        cursor = self._parts.machine.cursor
        return {shard: max(taken, cursor.get(shard, 0)) for shard, taken in self._parts.comm_thread.shards.items()}

    @property
    def name(self) -> str:
        return self._parts.machine.learner

    @property
    def data_seed(self) -> int:
        return self._parts.data_seed

    @property
    def budget(self) -> dict[str, Any]:
        return self._parts.run_progress.record.budget.model_dump()

    @property
    def budget_cuts(self) -> list[dict[str, Any]]:
        return [cut.model_dump() for cut in self._parts.run_progress.record.budget_cuts]

    @property
    def rate_change(self) -> dict[str, Any] | None:
        change = self._parts.run_progress.record.last_rate_change
        return None if change is None else change.model_dump()

    @property
    def rollbacks(self) -> list[dict[str, Any]]:
        return [rollback.model_dump() for rollback in self._parts.run_progress.record.rollbacks]

    @property
    def tokens(self) -> int:
        return self._parts.own_progress.tokens

    @property
    def num_steps(self) -> int:
        return self._parts.machine.num_steps

    @property
    def progress(self) -> float:
        return self._parts.run_progress.progress

    @property
    def merged_progress(self) -> float:
        return self._parts.run_progress.merged_progress

    @property
    def work_done(self) -> float:
        return self._parts.run_progress.work_done

    @property
    def step_block(self) -> tuple[int, dict[str, Any]] | None:
        block = self._parts.comm_thread.step_block
        return None if block is None else (block[0], block[1].model_dump())

    @property
    def best_loss(self) -> float:
        state, own = self._parts.comm_thread.watch.state, self._parts.validation.best_loss
        return own if state is None or state.best_loss is None else min(own, state.best_loss)

    @property
    def budget_reached(self) -> bool:
        return self._parts.run_progress.budget_reached

    @property
    def is_validation_due(self) -> bool:
        return self._parts.validation.is_due(self._parts.run_progress)

    @property
    def is_finished(self) -> bool:
        state = self._parts.comm_thread.watch.state
        return self._parts.run_progress.is_training_over or (state is not None and state.is_cut_short)

    @property
    def stays_not_finite(self) -> bool:
        return self._parts.executor.non_finite.must_stop

    @property
    def is_connected(self) -> bool:
        return self._parts.comm_thread.is_connected

    @property
    def versions(self) -> dict[int, int]:
        return self._parts.machine.versions

    @property
    def workload(self) -> Workload | None:
        return self._parts.run_progress.workload

    @property
    def scaling(self) -> tuple[float, float]:
        scaling = self._parts.comm_thread.watch.scaling
        return (1.0, 0.0) if scaling is None else (scaling.num_learners, scaling.peak_rate)

    @property
    def decay_lengthening(self) -> float:
        return self._parts.comm_thread.decay_lengthening

    @property
    def unreported_decay(self) -> list[int]:
        return [slot for slots in self._parts.comm_thread.unreported.values() for slot in slots]

    @property
    def has_parameter_copies(self) -> bool:
        return any(self._parts.executor.is_copy_by_key.values())

    @property
    def seconds_blocked(self) -> float:
        return self._parts.own_progress.seconds_blocked

    @property
    def seconds_waited(self) -> float:
        return self._parts.own_progress.seconds_waited

    @property
    def state(self) -> dict[str, Any]:
        parts = self._parts
        return SavedState(
            run=parts.run_progress.record.run,
            store=parts.store,
            num_steps=self.num_steps,
            tokens=self.tokens,
            cursor=dict(parts.machine.cursor),
            is_copy_by_key=parts.executor.is_copy_by_key,
            num_rollbacks=len(parts.run_progress.record.rollbacks),
        ).model_dump(mode="json")

    num_peers = View.num_peers


_FIELDS: Final = [name for name in vars(LiveView) if name in View.__dataclass_fields__]


def pack_view(view: View) -> list[Any]:
    """Return msgpack data. Read the fields in the order of their definition, and again if the budget changes."""
    while True:
        budget, values = view.budget, [getattr(view, name) for name in _FIELDS]
        if view.budget == budget:
            return [one.model_dump() if isinstance(one, Workload) else one for one in values]


def unpack_view(values: Sequence[Any]) -> View:
    fields = dict(zip(_FIELDS, values, strict=True))
    if fields["workload"] is not None:
        fields["workload"] = Workload(**fields["workload"])
    return View(**fields)
