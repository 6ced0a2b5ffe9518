"""Compute the `View` of a worker in a run, and copy it to the other ranks."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

from isles.proto.messages import Workload
from isles.proto.run.record import RunRecord
from isles.workers.learner.session.leader import Leader
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.view import View


def _computed(read: Callable[[Leader], object]) -> Any:
    return property(lambda view: read(view.leader))


def _shards(leader: Leader) -> dict[int, int]:
    cursor = leader.machine.cursor
    return {shard: max(taken, cursor.get(shard, 0)) for shard, taken in leader.comm_thread.shards.items()}


def _step_block(leader: Leader) -> tuple[int, dict[str, Any]] | None:
    block = leader.comm_thread.step_block
    return None if block is None else (block[0], block[1].model_dump())


def _best_loss(leader: Leader) -> float:
    state, own = leader.comm_thread.watch.state, leader.validation.best_loss
    return own if state is None or state.best_loss is None else min(own, state.best_loss)


def _has_constraints(leader: Leader) -> bool:
    return (state := leader.comm_thread.watch.state) is not None and state.has_constraints


def _scaling(leader: Leader) -> tuple[float, float]:
    scaling = leader.comm_thread.watch.scaling
    return (1.0, 0.0) if scaling is None else (scaling.num_learners, scaling.peak_rate)


def _state(leader: Leader) -> dict[str, Any]:
    return SavedState(
        run=leader.run_progress.record.run,
        store=leader.store,
        num_steps=leader.machine.num_steps,
        tokens=leader.own_progress.tokens,
        cursor=dict(leader.machine.cursor),
        is_copy_by_key=leader.executor.is_copy_by_key,
        num_rollbacks=len(leader.run_progress.record.rollbacks),
    ).model_dump(mode="json")


@dataclass
class LiveView:
    """The fields of `View`, computed on each read."""

    leader: Leader

    is_awaiting_shards = _computed(lambda leader: leader.comm_thread.answered_request is not leader.shard_request)
    shards = _computed(_shards)
    """Defined after `is_awaiting_shards`, so that a copy includes an answer that arrives between the two."""
    name = _computed(lambda leader: leader.machine.learner)
    data_seed = _computed(lambda leader: leader.data_seed)
    budget = _computed(lambda leader: leader.run_progress.record.budget.model_dump())
    tokens = _computed(lambda leader: leader.own_progress.tokens)
    num_steps = _computed(lambda leader: leader.machine.num_steps)
    progress = _computed(lambda leader: leader.run_progress.progress)
    merged_progress = _computed(lambda leader: leader.run_progress.merged_progress)
    work_done = _computed(lambda leader: leader.run_progress.work_done)
    step_block = _computed(_step_block)
    best_loss = _computed(_best_loss)
    budget_reached = _computed(lambda leader: leader.run_progress.budget_reached)
    is_validation_due = _computed(lambda leader: leader.validation.is_due(leader.run_progress))
    is_finished = _computed(lambda leader: leader.run_progress.is_finished)
    stays_not_finite = _computed(lambda leader: leader.executor.non_finite.must_stop)
    is_connected = _computed(lambda leader: leader.comm_thread.is_connected)
    versions = _computed(lambda leader: leader.machine.versions)
    workload = _computed(lambda leader: leader.run_progress.workload)
    scaling = _computed(_scaling)
    decay_lengthening = _computed(lambda leader: leader.comm_thread.decay_lengthening)
    unreported_decay = _computed(lambda leader: list(chain.from_iterable(leader.comm_thread.unreported.values())))
    has_parameter_copies = _computed(lambda leader: any(leader.executor.is_copy_by_key.values()))
    seconds_blocked = _computed(lambda leader: leader.own_progress.seconds_blocked)
    seconds_waited = _computed(lambda leader: leader.own_progress.seconds_waited)
    has_lost_broker = _computed(lambda leader: leader.executor.has_lost_broker())
    has_constraints = _computed(_has_constraints)
    is_at_rest = _computed(lambda leader: leader.run_progress.is_at_rest)
    has_left = _computed(lambda leader: leader.has_left)
    is_drained = _computed(lambda leader: leader.machine.is_drained)
    holds_final = _computed(lambda leader: leader.holds_final)
    state = _computed(_state)
    num_peers = View.num_peers


_FIELDS: Final = [name for name in vars(LiveView) if name in View.__dataclass_fields__]


def pack_view(view: LiveView) -> tuple[list[Any], RunRecord]:
    """Return msgpack data and the record. Read the fields in their order above, and again if the budget changes."""
    while True:
        budget, values = view.budget, [getattr(view, name) for name in _FIELDS]
        if (record := view.leader.run_progress.record).budget.model_dump() == budget:
            return [one.model_dump() if isinstance(one, Workload) else one for one in values], record


def unpack_view(values: Sequence[Any]) -> View:
    fields = dict(zip(_FIELDS, values, strict=True))
    if fields["workload"] is not None:
        fields["workload"] = Workload(**fields["workload"])
    return View(**fields)
