"""Compute the `View` of a worker in a run, and copy it to the other ranks."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

from isles.proto.messages import Workload
from isles.proto.run.record import RunRecord
from isles.workers.learner.session.components import Components
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.view import View


def _computed(read: Callable[[Components], object]) -> Any:
    return property(lambda view: read(view.parts))


def _shards(parts: Components) -> dict[int, int]:
    cursor = parts.machine.cursor
    return {shard: max(taken, cursor.get(shard, 0)) for shard, taken in parts.comm_thread.shards.items()}


def _step_block(parts: Components) -> tuple[int, dict[str, Any]] | None:
    block = parts.comm_thread.step_block
    return None if block is None else (block[0], block[1].model_dump())


def _best_loss(parts: Components) -> float:
    state, own = parts.comm_thread.watch.state, parts.validation.best_loss
    return own if state is None or state.best_loss is None else min(own, state.best_loss)


def _is_finished(parts: Components) -> bool:
    state = parts.comm_thread.watch.state
    return parts.run_progress.is_training_over or (state is not None and state.is_cut_short)


def _scaling(parts: Components) -> tuple[float, float]:
    scaling = parts.comm_thread.watch.scaling
    return (1.0, 0.0) if scaling is None else (scaling.num_learners, scaling.peak_rate)


def _state(parts: Components) -> dict[str, Any]:
    return SavedState(
        run=parts.run_progress.record.run,
        store=parts.store,
        num_steps=parts.machine.num_steps,
        tokens=parts.own_progress.tokens,
        cursor=dict(parts.machine.cursor),
        is_copy_by_key=parts.executor.is_copy_by_key,
        num_rollbacks=len(parts.run_progress.record.rollbacks),
    ).model_dump(mode="json")


@dataclass
class LiveView:
    """The fields of `View`, computed on each read."""

    parts: Components

    is_awaiting_shards = _computed(lambda parts: parts.comm_thread.answered_request is not parts.shard_request)
    shards = _computed(_shards)
    """Defined after `is_awaiting_shards`, so that a copy includes an answer that arrives between the two."""
    name = _computed(lambda parts: parts.machine.learner)
    data_seed = _computed(lambda parts: parts.data_seed)
    budget = _computed(lambda parts: parts.run_progress.record.budget.model_dump())
    tokens = _computed(lambda parts: parts.own_progress.tokens)
    num_steps = _computed(lambda parts: parts.machine.num_steps)
    progress = _computed(lambda parts: parts.run_progress.progress)
    merged_progress = _computed(lambda parts: parts.run_progress.merged_progress)
    work_done = _computed(lambda parts: parts.run_progress.work_done)
    step_block = _computed(_step_block)
    best_loss = _computed(_best_loss)
    budget_reached = _computed(lambda parts: parts.run_progress.budget_reached)
    is_validation_due = _computed(lambda parts: parts.validation.is_due(parts.run_progress))
    is_finished = _computed(_is_finished)
    stays_not_finite = _computed(lambda parts: parts.executor.non_finite.must_stop)
    is_connected = _computed(lambda parts: parts.comm_thread.is_connected)
    versions = _computed(lambda parts: parts.machine.versions)
    workload = _computed(lambda parts: parts.run_progress.workload)
    scaling = _computed(_scaling)
    decay_lengthening = _computed(lambda parts: parts.comm_thread.decay_lengthening)
    unreported_decay = _computed(lambda parts: list(chain.from_iterable(parts.comm_thread.unreported.values())))
    has_parameter_copies = _computed(lambda parts: any(parts.executor.is_copy_by_key.values()))
    seconds_blocked = _computed(lambda parts: parts.own_progress.seconds_blocked)
    seconds_waited = _computed(lambda parts: parts.own_progress.seconds_waited)
    state = _computed(_state)
    num_peers = View.num_peers


_FIELDS: Final = [name for name in vars(LiveView) if name in View.__dataclass_fields__]


def pack_view(view: LiveView) -> tuple[list[Any], RunRecord]:
    """Return msgpack data and the record. Read the fields in their order above, and again if the budget changes."""
    while True:
        budget, values = view.budget, [getattr(view, name) for name in _FIELDS]
        if (record := view.parts.run_progress.record).budget.model_dump() == budget:
            return [one.model_dump() if isinstance(one, Workload) else one for one in values], record


def unpack_view(values: Sequence[Any]) -> View:
    fields = dict(zip(_FIELDS, values, strict=True))
    if fields["workload"] is not None:
        fields["workload"] = Workload(**fields["workload"])
    return View(**fields)
