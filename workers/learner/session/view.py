"""Compute the properties of `Learner`, and copy them to the other ranks.

To add a property, define it in `View` and document it in `Learner`. Each collective call then sends it to all ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, Final, cast

from isles.workers.learner.session.components import Components
from isles.workers.learner.session.saved_state import SavedState


class View:
    """The present values of the `Learner` properties of the same names. Each must be msgpack data."""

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
        """The fields of `Learner.record.budget`."""
        return self._parts.run_progress.record.budget.model_dump()

    @property
    def budget_cuts(self) -> list[dict[str, Any]]:
        """The fields of each of `Learner.record.budget_cuts`."""
        return [cut.model_dump() for cut in self._parts.run_progress.record.budget_cuts]

    @property
    def rate_change(self) -> dict[str, Any] | None:
        """The fields of `Learner.record.last_rate_change`."""
        change = self._parts.run_progress.record.last_rate_change
        return None if change is None else change.model_dump()

    @property
    def rollbacks(self) -> list[dict[str, Any]]:
        """The fields of each of `Learner.record.rollbacks`."""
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
        """See `RunProgress.work_done`. For the loops of `Learner`, as is `step_block`."""
        return self._parts.run_progress.work_done

    @property
    def step_block(self) -> tuple[int, dict[str, Any]] | None:
        """The `serial` of the last request for step numbers that was answered, and the answer's fields."""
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
    def is_cut_short(self) -> bool:
        """Whether the run has ended although its budget is not spent. For `Learner.is_finished`."""
        state = self._parts.comm_thread.watch.state
        return state is not None and state.is_cut_short

    @property
    def stays_not_finite(self) -> bool:
        """Whether the learner has computed NaN for too long. For `Learner.step`."""
        return self._parts.executor.non_finite.must_stop

    @property
    def is_connected(self) -> bool:
        return self._parts.comm_thread.is_connected

    @property
    def versions(self) -> dict[int, int]:
        return self._parts.machine.versions

    @property
    def workload(self) -> dict[str, Any] | None:
        estimate = self._parts.comm_thread.estimate
        return None if estimate is None else estimate.workload.model_dump()

    @property
    def scaling(self) -> tuple[float, float]:
        """The number of learners and the run's peak rate, for step scaling. `Learner` has no such property."""
        scaling = self._parts.comm_thread.watch.scaling
        return (1.0, 0.0) if scaling is None else (scaling.num_learners, scaling.peak_rate)

    @property
    def decay_lengthening(self) -> float:
        """For `DecayWatch.follow`, like the next. `Learner` has no such properties."""
        return self._parts.comm_thread.decay_lengthening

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
        """The result of `Learner.state_dict`."""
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


_PROPERTIES: Final = {name: member for name, member in vars(View).items() if isinstance(member, property)}


def pack_view(view: View) -> list[Any]:
    """Read all properties, in the order of their definition, and again if the budget changes meanwhile."""
    while True:
        budget = view.budget
        values = [member.__get__(view) for member in _PROPERTIES.values()]
        if view.budget == budget:
            return values


def unpack_view(values: Sequence[Any]) -> View:
    """Return a view whose properties are plain attributes with the values from `pack_view`."""
    return cast(View, SimpleNamespace(**dict(zip(_PROPERTIES, values, strict=True))))
