"""Handling merged, rejected and expired contributions."""

from typing import Any

import pytest

from isles.proto.messages import UNUSED_REASON, Expired, Fenced, Merged, Rejected
from isles.workers.learner.sync.events import (
    ApplyVersion,
    AskVersion,
    Boundary,
    ForgetPayload,
    FragmentNonFinite,
    Log,
    PayloadFailed,
    Reset,
    Stop,
    SubmitDelta,
    SyncRequested,
    VersionArrived,
)


def test_expired_work_waits_for_a_newer_base(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    assert machine.handle(Expired(id=taken.id, head=9), 0.0) == [ForgetPayload(taken.id), AskVersion(0, 0)]
    assert (machine.fragments[0].hold, machine.fragments[0].tokens) == (9, 40)
    machine.handle(SyncRequested(0, 8), 0.0)
    assert kit.submitted(kit.take_step(machine)) == []
    offered = kit.arrive(machine, 9, None)
    assert kit.submitted(offered) == [0]
    (again,) = [one for one in offered if isinstance(one, SubmitDelta)]
    assert again.id != taken.id
    assert (again.tokens, again.base_version, again.since_version) == (50, 9, 0), "the work keeps its age"


def test_a_merged_reply_waits_for_its_version(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    assert machine.handle(Merged(id=taken.id, version=1), 0.0) == [AskVersion(0, 0)]
    assert machine.fragments[0].open is not None
    assert kit.without_logs(machine.handle(Boundary(), 0.0)) == []
    assert kit.without_logs(kit.arrive(machine, 1, kit.row_of(taken.id, "merged", 1)))[0] == ApplyVersion(
        0, 1, taken.id
    )


def test_a_rejection_resets_the_fragment_and_logs_the_loss(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    assert machine.handle(Rejected(id=taken.id, reason="norm 9 is above 3"), 0.0) == []
    reset, log, forget = kit.take_step(machine)
    assert (reset, forget) == (Reset(0, None), ForgetPayload(taken.id))
    assert isinstance(log, Log)
    assert (log.event, log.fields["tokens"], log.fields["reason"]) == ("learner.reset", 50, "norm 9 is above 3")
    state = machine.fragments[0]
    assert (state.tokens, state.steps, state.seconds, state.open, state.last) == (0, 0, 0.0, None, taken.id)


def test_a_rejection_for_nan_also_resets_the_inner_optimizer(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    machine.handle(Rejected(id=taken.id, reason="tensor wte: not finite"), 0.0)
    assert Reset(0, None, is_not_finite=True) in kit.take_step(machine)


def test_a_reset_takes_the_newest_received_version(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    machine.handle(VersionArrived(0, 4, kit.row_of(taken.id)), 0.0)
    machine.handle(Rejected(id=taken.id, reason="norm"), 0.0)
    assert Reset(0, 4) in kit.take_step(machine)
    assert machine.versions == {0: 4}


def test_a_local_nan_resets_fragment_and_optimizer(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    machine.handle(PayloadFailed(taken.id, "not finite: nan in wte", is_not_finite=True), 0.0)
    instructions = kit.take_step(machine)
    assert Reset(0, None, is_not_finite=True) in instructions
    assert machine.fragments[0].last is None


def test_a_non_finite_reset_keeps_the_open_contribution(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    machine.handle(FragmentNonFinite(0, "not finite"), 0.0)
    assert kit.take_step(machine)[0] == Reset(0, None, is_not_finite=True)
    assert [kit.submitted(kit.take_step(machine)) for _ in range(8)] == [[]] * 8
    instructions = kit.without_logs(kit.arrive(machine, 1, kit.row_of(taken.id, "merged", 1)))
    assert instructions[:2] == [ApplyVersion(0, 1, None), ForgetPayload(taken.id)]
    assert machine.fragments[0].tokens == 80


def test_a_non_finite_reset_may_include_the_open_contribution(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    machine.handle(FragmentNonFinite(0, "not finite"), 0.0)
    assert kit.arrive(machine, 2, kit.row_of(taken.id, "merged", 2))[0] == Reset(0, 2, is_not_finite=True)
    assert machine.handle(Boundary(), 0.0) == [ForgetPayload(taken.id)]
    assert (machine.fragments[0].open, machine.fragments[0].last) == (None, taken.id)


@pytest.mark.parametrize("is_offered", [True, False])
def test_a_failed_contribution_of_discarded_work_is_dropped(kit: Any, is_offered: bool) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    machine.handle(FragmentNonFinite(0, "not finite"), 0.0)
    kit.take_step(machine)
    event = Rejected(id=taken.id, reason="norm") if is_offered else PayloadFailed(taken.id, "not finite", True)
    machine.handle(event, 0.0)
    assert kit.take_step(machine) == [ForgetPayload(taken.id)]
    assert machine.fragments[0].tokens == 10


def test_answers_about_another_contribution_are_ignored(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    foreign_ids = (
        taken.id._replace(number=99),
        taken.id._replace(incarnation="dddddddd"),
        taken.id._replace(fragment=5),
    )
    for other in foreign_ids:
        for answer in (Expired(id=other, head=3), Rejected(id=other, reason="x"), Merged(id=other, version=2)):
            assert machine.handle(answer, 0.0) == []
    assert kit.without_logs(machine.handle(Boundary(), 0.0)) == []
    assert machine.fragments[0].open is not None


def test_a_fenced_learner_stops(kit: Any) -> None:
    machine = kit.make_started()
    (stop,) = machine.handle(Fenced(), 0.0)
    assert isinstance(stop, Stop)
    assert stop.is_fenced
    assert kit.take_step(machine) == []


def test_a_merged_contribution_is_subtracted_with_its_tokens(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    kit.take_step(machine)
    instructions = kit.without_logs(kit.arrive(machine, 1, kit.row_of(taken.id, "merged", 1)))
    assert instructions == [ApplyVersion(0, 1, taken.id), ForgetPayload(taken.id)]
    state = machine.fragments[0]
    assert (state.tokens, state.steps, state.seconds, state.last, state.open) == (10, 1, 0.5, taken.id, None)


def test_a_contribution_merged_in_a_skipped_version_is_subtracted(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    assert kit.without_logs(kit.arrive(machine, 5, kit.row_of(taken.id, "merged", 2)))[0] == ApplyVersion(
        0, 5, taken.id
    )


def test_an_unmerged_contribution_is_not_subtracted(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    for row in (kit.row_of(taken.id), kit.row_of(kit.OLDER, "merged", 1), None):
        version = (machine.fragments[0].base or 0) + 1
        assert kit.without_logs(kit.arrive(machine, version, row)) == [ApplyVersion(0, version, None)]
    assert machine.fragments[0].open is not None


def test_a_row_that_settles_in_a_later_version_is_not_subtracted_yet(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    assert kit.without_logs(kit.arrive(machine, 1, kit.row_of(taken.id, "merged", 2))) == [ApplyVersion(0, 1, None)]


def test_the_newest_version_and_its_row_win(kit: Any) -> None:
    machine = kit.make_started()
    taken = kit.contribute(machine)
    machine.handle(VersionArrived(0, 1, kit.row_of(taken.id)), 0.0)
    machine.handle(VersionArrived(0, 3, kit.row_of(taken.id, "merged", 2)), 0.0)
    machine.handle(VersionArrived(0, 2, kit.row_of(taken.id)), 0.0)
    assert kit.without_logs(machine.handle(Boundary(), 0.0))[0] == ApplyVersion(0, 3, taken.id)


def test_a_version_that_is_not_newer_is_ignored(kit: Any) -> None:
    machine = kit.make_started(version=4)
    assert kit.arrive(machine, 4, None) == []
    assert kit.arrive(machine, 2, None) == []
    assert machine.versions == {0: 4}


def test_a_rejected_row_resets_without_a_newer_version(kit: Any) -> None:
    machine = kit.make_started(version=4)
    taken = kit.contribute(machine)
    instructions = kit.arrive(machine, 4, kit.row_of(taken.id, "rejected", reason="not finite"))
    assert instructions[0] == Reset(0, None, is_not_finite=True)


def test_a_rejected_row_resets_to_the_newer_version(kit: Any) -> None:
    machine = kit.make_started(version=4)
    taken = kit.contribute(machine)
    assert kit.arrive(machine, 6, kit.row_of(taken.id, "rejected", reason="norm"))[0] == Reset(0, 6)
    assert machine.versions == {0: 6}


def test_overwrite_with_published_accounting_drops_the_tokens(kit: Any) -> None:
    machine = kit.make_started(apply_rule="overwrite", accounting="published")
    kit.take_step(machine)
    kit.arrive(machine, 1, None)
    assert machine.fragments[0].tokens == 0


def test_unused_work_is_reported_again_only_after_later_work_was_merged(kit):
    machine, events = kit.make_started(), []
    for version, is_unused in enumerate([True, True, False, True], 1):
        taken = kit.contribute(machine)
        if is_unused:
            machine.handle(Rejected(id=taken.id, reason=UNUSED_REASON), 0.0)
            events.append([one.event for one in kit.take_step(machine) if isinstance(one, Log)])
        else:
            kit.arrive(machine, version, kit.row_of(taken.id, "merged", version))
    assert events == [["work.unused"], [], ["work.unused"]]
