"""Reconciling a checkpoint's sync state with the broker's ledger."""

from typing import Any

from isles.proto.messages import Head, Row
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync.events import (
    ApplyVersion,
    AskVersion,
    ForgetPayload,
    Instruction,
    Log,
    Reset,
    RolledBack,
    Stop,
    SubmitDelta,
    Welcomed,
)
from isles.workers.learner.sync.fragment_state import FragmentSyncState, OpenContribution
from isles.workers.learner.sync.state_machine import SyncStateMachine


def restart(
    kit: Any, state: FragmentSyncState, row: Row | None, head: int = 5
) -> tuple[SyncStateMachine, list[Instruction]]:
    machine = kit.make_machine(restored=[state])
    return machine, machine.handle(Welcomed([Head(fragment=0, version=head)], [row] if row else []), 0.0)


def checkpoint_states(kit: Any, **fields: Any) -> FragmentSyncState:
    defaults = {"base": 3, "open": OpenContribution(kit.OLDER, 20, 2, 1.0), "tokens": 30, "steps": 3, "seconds": 1.5}
    return FragmentSyncState(0, **{**defaults, **fields})


def test_a_rollback_resets_all_fragments_at_one_boundary(kit: Any) -> None:
    machine = kit.make_started(3, num_fragments=2)
    opened = kit.contribute(machine)
    machine.handle(RolledBack((6, 6)), 0.0)
    assert kit.arrive(machine, 6, None, fragment=0) == kit.arrive(machine, 5, None, fragment=1) == []
    assert not any(kit.take_step(machine) for _ in range(10))
    assert kit.without_logs(kit.arrive(machine, 7, None, fragment=1)) == [
        Reset(0, 6, is_rollback=True),
        ForgetPayload(opened.id),
        Reset(1, 7, is_rollback=True),
    ]
    assert machine.handle(RolledBack((6, 6)), 0.0) == []
    first = kit.contribute(machine)
    assert (first.tokens, first.since_version) == (10, None)


def test_a_stored_open_contribution_is_resumed(kit: Any) -> None:
    machine, instructions = restart(kit, checkpoint_states(kit), kit.row_of(kit.OLDER))
    assert instructions == [AskVersion(0, 3)]
    assert kit.without_logs(kit.arrive(machine, 5, kit.row_of(kit.OLDER, "merged", 5)))[0] == ApplyVersion(
        0, 5, kit.OLDER
    )
    assert machine.fragments[0].tokens == 10


def test_an_unaccepted_open_contribution_keeps_its_work(kit: Any) -> None:
    for last, row in ((kit.OTHER, kit.row_of(kit.OTHER, "merged", 2)), (None, None)):
        machine, instructions = restart(kit, checkpoint_states(kit, last=last), row)
        assert instructions == [ForgetPayload(kit.OLDER), AskVersion(0, 3)]
        assert (machine.fragments[0].open, machine.fragments[0].tokens) == (None, 30)


def test_nothing_is_contributed_before_the_first_welcome(kit: Any) -> None:
    machine = kit.make_machine(restored=[checkpoint_states(kit, open=None)])
    instructions = [one for _ in range(3 * machine.interval_steps) for one in kit.take_step(machine)]
    assert not [one for one in instructions if isinstance(one, SubmitDelta)]
    assert machine.fragments[0].open is None
    machine.handle(Welcomed([Head(fragment=0, version=5)], []), 0.0)
    assert kit.contribute(machine).tokens == 30 + 10 * (3 * machine.interval_steps + 1)


def test_an_outdated_checkpoint_resets_to_the_head(kit: Any) -> None:
    machine, instructions = restart(kit, checkpoint_states(kit), kit.row_of(kit.OTHER, "merged", 4))
    assert kit.without_logs(instructions) == [ForgetPayload(kit.OLDER), AskVersion(0, None)]
    assert [one.fields["tokens"] for one in instructions if isinstance(one, Log)] == [30]
    assert kit.arrive(machine, 5, kit.row_of(kit.OTHER, "merged", 4)) == [Reset(0, 5)]
    state = machine.fragments[0]
    assert (state.base, state.last, state.open, state.tokens) == (5, kit.OTHER, None, 0)


def test_equal_numbers_of_two_incarnations_are_distinct(kit: Any) -> None:
    assert kit.OLDER.number == kit.OTHER.number
    machine, _ = restart(kit, checkpoint_states(kit), kit.row_of(kit.OTHER))
    assert machine.fragments[0].base is None


def test_a_missing_row_invalidates_the_checkpoint(kit: Any) -> None:
    machine, _ = restart(kit, checkpoint_states(kit, last=kit.OTHER), None)
    assert machine.fragments[0].base is None


def test_an_unknown_pending_row_is_open_with_nothing_to_subtract(kit: Any) -> None:
    machine, _ = restart(kit, checkpoint_states(kit), kit.row_of(kit.OTHER))
    assert kit.arrive(machine, 5, kit.row_of(kit.OTHER)) == [Reset(0, 5)]
    assert [kit.submitted(kit.take_step(machine)) for _ in range(8)] == [[]] * 8
    instructions = kit.without_logs(kit.arrive(machine, 6, kit.row_of(kit.OTHER, "merged", 6)))
    assert instructions[:2] == [ApplyVersion(0, 6, None), ForgetPayload(kit.OTHER)]
    assert kit.submitted(instructions) == [0]
    assert machine.fragments[0].last == kit.OTHER
    assert machine.fragments[0].tokens == 80


def test_an_unknown_pending_row_that_is_rejected_is_dropped(kit: Any) -> None:
    machine, _ = restart(kit, checkpoint_states(kit), kit.row_of(kit.OTHER))
    kit.arrive(machine, 5, kit.row_of(kit.OTHER))
    kit.take_step(machine)
    assert kit.without_logs(kit.arrive(machine, 5, kit.row_of(kit.OTHER, "rejected", reason="norm"))) == [
        ForgetPayload(kit.OTHER)
    ]
    assert (machine.fragments[0].tokens, machine.fragments[0].last) == (10, kit.OTHER)


def test_a_row_settled_before_the_head_arrives_is_not_open(kit: Any) -> None:
    machine, _ = restart(kit, checkpoint_states(kit), kit.row_of(kit.OTHER))
    kit.arrive(machine, 6, kit.row_of(kit.OTHER, "merged", 6))
    assert (machine.fragments[0].open, machine.fragments[0].last) == (None, kit.OTHER)


def test_fragments_reconcile_separately_and_the_largest_cursor_wins(kit: Any) -> None:
    first = checkpoint_states(kit)
    second = FragmentSyncState(1, base=2, last=kit.OTHER._replace(fragment=1))
    sync = SyncSettings(num_fragments=2, interval_steps=4)
    machine = SyncStateMachine(sync, "us-0", kit.INCARNATION, restored=[first, second], cursor={1: 10, 2: 5})
    rows = [kit.row_of(kit.OLDER, cursor={1: 8, 2: 9}), kit.row_of(kit.OLDER._replace(fragment=1), cursor={3: 4})]
    machine.handle(Welcomed([Head(fragment=0, version=3), Head(fragment=1, version=3)], rows), 0.0)
    assert [state.base for state in machine.fragments] == [3, None]
    assert machine.cursor == {1: 10, 2: 9, 3: 4}


def test_a_store_older_than_the_checkpoint_is_refused(kit: Any) -> None:
    _, instructions = restart(kit, checkpoint_states(kit, base=9), None, head=4)
    (stop,) = instructions
    assert isinstance(stop, Stop)
    assert "version 9" in stop.text
    assert "newest is 4" in stop.text


def test_a_store_older_than_the_anchor_is_refused(kit: Any) -> None:
    for head, is_refused in ((5, False), (4, True), (3, True)):
        machine = SyncStateMachine(
            kit.make_machine().sync, "us-0", "aaaaaaaa", restored=[checkpoint_states(kit)], anchor_versions={0: 5}
        )
        instructions = machine.handle(Welcomed([Head(fragment=0, version=head)], [kit.row_of(kit.OLDER)]), 0.0)
        assert isinstance(instructions[0], Stop) is is_refused


def test_a_later_welcome_changes_nothing(kit: Any) -> None:
    machine = kit.make_started()
    kit.contribute(machine)
    assert machine.handle(Welcomed([Head(fragment=0, version=0)], [kit.row_of(kit.OTHER)]), 0.0) == []
    assert machine.fragments[0].open is not None


def test_checkpoint_states_are_copies(kit: Any) -> None:
    machine = kit.make_started()
    state = machine.checkpoint_states()
    kit.take_step(machine)
    assert state[0].tokens == 0


def test_subtracting_foreign_work_keeps_the_age_of_local_work() -> None:
    gone = OpenContribution(ContributionId("us-0", 0, "cccccccc", 7), has_payload=False, base=1)
    state = FragmentSyncState(0, base=9, open=gone, tokens=10, steps=1, since=5)
    state.subtract(gone)
    assert (state.since, state.last) == (5, gone.id)
