"""When a learner contributes, and with what."""

from typing import Any

from isles.proto.messages import Head
from isles.proto.run.ids import ContributionId
from isles.workers.learner.sync.events import (
    ApplyVersion,
    AskVersion,
    Boundary,
    ForgetPayload,
    PayloadEncoded,
    Reset,
    SubmitDelta,
    SyncRequested,
    VersionArrived,
    Welcomed,
)


def test_a_fresh_learner_fetches_and_adopts_all_heads(kit: Any) -> None:
    machine = kit.make_machine(num_fragments=2)
    asked = machine.handle(Welcomed([Head(fragment=0, version=3), Head(fragment=1, version=5)], []), 0.0)
    assert asked == [AskVersion(0, None), AskVersion(1, None)]
    assert not machine.is_ready
    assert kit.arrive(machine, 3, None) == [Reset(0, 3)]
    assert kit.arrive(machine, 5, None, fragment=1) == [Reset(1, 5)]
    assert machine.versions == {0: 3, 1: 5}
    assert machine.tokens_merged == 400


def test_nothing_is_contributed_before_a_version_is_held(kit: Any) -> None:
    machine = kit.make_machine()
    assert [kit.submitted(kit.take_step(machine)) for _ in range(10)] == [[]] * 10


def test_a_fragment_is_due_every_interval(kit: Any) -> None:
    machine = kit.make_started()
    due = []
    for step in range(1, 13):
        if 0 in kit.submitted(kit.take_step(machine)):
            due.append(step)
            opened = machine.fragments[0].open
            assert opened is not None
            kit.arrive(machine, len(due), kit.row_of(opened.id, "merged", len(due)))
    assert due == [4, 8, 12]


def test_fragments_come_due_evenly_spread_over_the_interval(kit: Any) -> None:
    machine = kit.make_started(num_fragments=4, interval_steps=8)
    assert [kit.submitted(kit.take_step(machine)) for _ in range(8)] == [[], [0], [], [1], [], [2], [], [3]]


def test_a_short_interval_submits_several_fragments_per_step(kit: Any) -> None:
    machine = kit.make_started(num_fragments=6, interval_steps=2)
    assert [kit.submitted(kit.take_step(machine)) for _ in range(2)] == [[0, 1, 2], [3, 4, 5]]


def test_a_contribution_carries_the_metadata_of_its_work(kit: Any) -> None:
    machine = kit.make_started(version=6)
    taken = kit.contribute(machine)
    assert taken == SubmitDelta(0, ContributionId("us-0", 0, kit.INCARNATION, 1), 6, 40, 4, 2.0, {3: 4})


def test_a_fragment_has_at_most_one_open_contribution(kit: Any) -> None:
    machine = kit.make_started()
    kit.contribute(machine)
    machine.handle(SyncRequested(0, 0), 0.0)
    assert [kit.submitted(kit.take_step(machine)) for _ in range(20)] == [[]] * 20


def test_ids_are_never_reused(kit: Any) -> None:
    machine = kit.make_started()
    ids = set()
    for version in range(1, 6):
        taken = kit.contribute(machine)
        ids.add(taken.id)
        kit.arrive(machine, version, kit.row_of(taken.id, "merged", version))
    assert len(ids) == 5


def test_a_sync_request_triggers_a_contribution(kit: Any) -> None:
    machine = kit.make_started()
    kit.take_step(machine)
    machine.handle(SyncRequested(0, 0), 0.0)
    assert kit.submitted(kit.take_step(machine)) == [0]


def test_a_sync_request_waits_for_unmerged_work(kit: Any) -> None:
    machine = kit.make_started()
    machine.handle(SyncRequested(0, 0), 0.0)
    assert kit.submitted(machine.handle(Boundary(), 0.0)) == []
    assert kit.submitted(kit.take_step(machine)) == [0]


def test_an_outdated_sync_request_is_ignored(kit: Any) -> None:
    machine = kit.make_started(version=5)
    machine.handle(SyncRequested(0, 4), 0.0)
    assert kit.submitted(kit.take_step(machine)) == []
    machine.handle(SyncRequested(0, 5), 0.0)
    machine.handle(VersionArrived(0, 6, None), 0.0)
    assert kit.submitted(kit.take_step(machine)) == []


def test_all_requested_fragments_are_submitted_together(kit: Any) -> None:
    machine = kit.make_started(num_fragments=3, interval_steps=100)
    kit.take_step(machine)
    for fragment in range(3):
        machine.handle(SyncRequested(fragment, 0), 0.0)
    assert kit.submitted(kit.take_step(machine)) == [0, 1, 2]


def test_sync_requests_can_be_disabled(kit: Any) -> None:
    machine = kit.make_started(sync_requests=False)
    machine.handle(SyncRequested(0, 0), 0.0)
    assert kit.submitted(kit.take_step(machine)) == []


def test_a_zero_delta_is_not_offered_and_keeps_its_tokens(kit: Any) -> None:
    machine = kit.make_started()
    for _ in range(3):
        kit.take_step(machine)
    (taken,) = kit.without_logs(kit.take_step(machine))
    assert isinstance(taken, SubmitDelta)
    assert machine.handle(PayloadEncoded(taken.id, is_zero=True), 0.0) == [ForgetPayload(taken.id)]
    assert machine.fragments[0].open is None
    assert machine.fragments[0].tokens == 40


def test_versions_are_applied_before_anything_is_contributed(kit: Any) -> None:
    machine = kit.make_started()
    for _ in range(3):
        kit.take_step(machine)
    machine.handle(VersionArrived(0, 1, None), 0.0)
    first, second = kit.without_logs(kit.take_step(machine))
    assert first == ApplyVersion(0, 1, None)
    assert isinstance(second, SubmitDelta)
    assert second.base_version == 1


def test_a_contribution_reports_the_version_of_its_oldest_work(kit: Any) -> None:
    machine = kit.make_started(version=6)
    first = kit.contribute(machine)
    kit.take_step(machine)
    kit.arrive(machine, 7, kit.row_of(first.id))
    kit.arrive(machine, 9, kit.row_of(first.id, "merged", 8))
    second = kit.contribute(machine)
    assert (second.base_version, second.since_version) == (9, 6)
    kit.arrive(machine, 10, kit.row_of(second.id, "merged", 10))
    third = kit.contribute(machine)
    assert (third.base_version, third.since_version) == (10, None), "nothing was left over"
