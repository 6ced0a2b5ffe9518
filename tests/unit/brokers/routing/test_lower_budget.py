"""LOWER_BUDGET at the broker: where the cut starts, and how the run ends."""

import pytest
from unit.brokers.core.test_ending import Run, drained, finish

from isles.brokers.core import ledger
from isles.ops.follow.ending import early_end_text
from isles.ops.monitor.stored_run import view_of_index
from isles.proto.messages import Done, Lease, List, LowerBudget, Progress, Welcome


@pytest.fixture
def run(broker, outer, contribute, payload, commit_of):
    """A run that has merged 200 of its 1000 tokens."""
    run = Run(broker, outer, contribute, payload, commit_of)
    run.anna = broker.client("worker", "anna")
    restart(run)
    run.train(run.anna, 200)
    return run


def restart(run):
    run.broker.restart()
    run.outer.join()
    run.outer.ask(Lease(fragments=(0, 1)))
    run.anna.join()


def lower(run, **fields):
    operator = run.broker.client("operator", "change")
    operator.join()
    return operator.ask(LowerBudget(**fields))


def end_text(run, warmup):
    record = ledger.run_record(run.broker.index)
    return early_end_text(run.status, record.model_copy(update={"task_settings": {"warmup_fraction": warmup}}))


@pytest.mark.parametrize(("fields", "cooldown_from"), [({"amount": 220}, None), ({"cooldown": 0.1}, 0.2)])
def test_the_run_ends_at_the_new_budget_after_a_repeated_request_and_a_restart(run, fields, cooldown_from):
    assert [type(lower(run, **fields)) for _ in range(2)] == [Done, Done]
    restart(run)
    (cut,) = run.state.budget_cuts
    assert (cut.number, cut.start, cut.after, cut.cooldown_from) == (1, 200, 220, cooldown_from)
    assert run.outer.ask(List(fragment=0)).budget_cuts == (cut,)
    assert isinstance(run.anna.join(stated={"budget.tokens": 1000}), Welcome)
    report(run, run.anna, 0)
    run.train(run.anna, 20)
    assert drained(run.anna).final_versions
    assert not run.state.is_cut_short
    assert "has finished training" in lower(run, cooldown=0.1).text
    assert ("never left its warm-up" in end_text(run, 0.5)) == bool(cooldown_from)


def test_a_cut_starts_ahead_of_the_workers(run):
    run.anna.ask(Progress(steps=20, tokens=200, step_seconds=1.0))
    lower(run, amount=600)
    assert run.state.budget_cuts[0].start == 220


def test_a_cooldown_stays_within_the_budget(run):
    run.train(run.anna, 750)
    lower(run, cooldown=0.1)
    assert (run.state.budget.tokens, run.state.budget_cuts[0].cooldown_from) == (1000, 0.95)


def test_a_cooldown_reopens_a_run_that_was_ended_without_one(run):
    finish(run)
    assert "never left its warm-up" in end_text(run, 0.21)
    assert "decay of the learning rate is incomplete" in end_text(run, 0.19)
    lower(run, cooldown=0.5)
    assert (run.state.budget.tokens, run.state.is_finished) == (300, False)


@pytest.mark.parametrize("amount", [0, 200, 1001])
def test_a_budget_that_is_spent_or_larger_is_refused(run, amount):
    assert "has done 200 of 1000 tokens" in lower(run, amount=amount).text
    assert run.state.budget.tokens == 1000


@pytest.mark.parametrize(
    ("fields", "action", "end"),
    [
        ({"amount": 220}, "lowered the budget to", "The run has reached its budget."),
        ({"cooldown": 0.1}, "started a cooldown, which ends at", "An operator has ended the run with a cooldown."),
    ],
)
def test_the_status_tells_a_cooldown_from_a_lower_budget(run, fields, action, end):
    lower(run, **fields)
    report(run, run.anna, 0)
    run.train(run.anna, 20)
    run.wait(1)
    view = view_of_index(run.broker.index, "folder")
    assert view.health.summary == end
    assert f"An operator has {action} 220 tokens." in [one.text for one in view.events]


def report(run, client, unmerged, tokens=None):
    """Report unmerged tokens, confirm the answer, and return the cooldown's start and end in it."""
    held = tuple((version, unmerged) for version in run.versions)
    progress = Progress(steps=1, tokens=unmerged if tokens is None else tokens, unmerged=held)
    state = client.ask(progress).run_state
    for cut in state.budget_cuts[-1:]:
        confirmed = client.ask(progress.changed(cut_number=cut.number, tokens_before_cut=progress.tokens))
        assert confirmed.run_state.budget_cuts == state.budget_cuts
    return [(cut.start, state.budget.tokens) for cut in state.budget_cuts]


def test_returning_work_moves_the_cooldown_once_also_across_restarts(run):
    lower(run, cooldown=0.1)
    for unmerged in (100, 110):
        restart(run)
        assert report(run, run.anna, unmerged) == [(300, 330)]
    assert isinstance(run.anna.join(stated={"budget.tokens": 220}), Welcome)
    run.train(run.anna, 110)
    assert (run.state.is_finished, run.state.budget_cuts[0].cooldown_from) == (False, 0.2)
    report(run, run.anna, 0)
    run.train(run.anna, 20)
    assert end_text(run, 0.1) == "an operator ended the run with a cooldown"


def test_one_more_step_of_a_learner_that_was_present_does_not_move_the_cooldown(run):
    report(run, run.anna, 100)
    lower(run, cooldown=0.1)
    restart(run)
    assert report(run, run.anna, 120) == [(300, 330)]


def beat(run, tokens, **heard):
    """Report `tokens` since the 200 merged ones, in steps of one, and return the cooldown in the answer."""
    held = tuple((version, tokens) for version in run.versions)
    state = run.anna.ask(Progress(steps=tokens, tokens=tokens, unmerged=held, **heard)).run_state
    return [(cut.start, state.budget.tokens) for cut in state.budget_cuts]


@pytest.fixture
def cooling(run):
    """A cooldown from 300 to 330 tokens, of which a present learner has not heard yet. One more step is tolerated."""
    beat(run, 100)
    lower(run, cooldown=0.1)
    return run


@pytest.mark.parametrize("fails", [restart, lambda run: run.wait(5)], ids=["broker", "link"])
@pytest.mark.parametrize(
    "heard",
    [{"cut_number": 0}, {"cut_number": 1, "tokens_before_cut": 201}],
    ids=["not told", "told at the join"],
)
def test_a_failure_as_the_cooldown_begins_does_not_spend_it(cooling, fails, heard):
    fails(cooling)
    assert [beat(cooling, 201, **heard) for _ in range(2)] == [[(400, 440)]] * 2


def test_work_moves_the_cooldown_until_a_report_shows_that_the_answer_arrived(cooling):
    assert beat(cooling, 101, cut_number=0) == [(300, 330)]
    assert beat(cooling, 151, cut_number=0) == [(350, 385)]
    restart(cooling)
    assert beat(cooling, 215, cut_number=2, tokens_before_cut=201) == [(400, 440)]
    assert beat(cooling, 230, cut_number=3, tokens_before_cut=220) == [(400, 440)]


def test_work_at_a_falling_rate_does_not_move_the_cooldown(cooling):
    restart(cooling)
    assert beat(cooling, 125, cut_number=1, tokens_before_cut=101) == [(300, 330)]


def test_a_relay_that_forwards_the_work_before_the_report_moves_the_cooldown_once(cooling):
    for fragment in (0, 1):
        cooling.offer(cooling.anna, fragment, 201)
    assert cooling.state.budget.tokens == 440
    assert beat(cooling, 201, cut_number=0) == [(400, 440)]


def test_the_work_until_a_timely_answer_does_not_move_the_cooldown(run):
    beat(run, 100, step_seconds=0.1)
    lower(run, cooldown=0.5)
    assert beat(run, 110, cut_number=0) == beat(run, 120, cut_number=1, tokens_before_cut=112) == [(320, 450)]


def test_a_learner_that_has_just_gone_silent_counts_as_absent(run):
    report(run, run.anna, 10)
    run.wait(3)
    lower(run, cooldown=0.1)
    assert report(run, run.anna, 100) == [(300, 330)]


@pytest.mark.parametrize("is_merged", [False, True])
def test_contributions_that_precede_the_report_count_once(run, is_merged):
    """One is pending at the cut, and the other arrives as from a relay's outbox."""
    held = tuple((version, 300) for version in run.versions)
    run.offer(run.anna, 0, 100)
    lower(run, cooldown=0.1)
    run.offer(run.anna, 1, 100)
    for fragment in (0, 1) if is_merged else ():
        run.merge(fragment)
    assert (run.state.budget.tokens, run.state.is_finished) == (330, False)
    run.anna.ask(Progress(unmerged=held))
    assert run.state.budget.tokens == 550


def test_only_a_checkpoint_counts_for_a_learner_that_starts_in_the_cooldown(run):
    lower(run, cooldown=0.5)
    new, resumed = run.broker.client("worker", "ben"), run.broker.client("worker", "anna", "b2" * 8)
    for client in (new, resumed):
        client.join()
    assert report(run, new, 50) == [(200, 300)]
    assert report(run, resumed, 110, tokens=10) == [(275, 425)], "still halfway, at 350 tokens"


@pytest.mark.parametrize(
    ("unmerged", "start", "words"),
    [(390, 590, "with a cooldown"), (396, 596, "of only 4 tokens"), (450, 599, "was skipped")],
)
def test_a_cooldown_moves_only_within_the_budget_before_it(run, unmerged, start, words):
    lower(run, amount=600)
    lower(run, cooldown=0.1)
    assert report(run, run.anna, unmerged) == [(start, 600)]
    run.train(run.anna, 450)
    assert words in end_text(run, 0.1)
    assert words in view_of_index(run.broker.index, "folder").health.summary


@pytest.mark.parametrize(
    "change", [finish, lambda run: run.raise_budget(tokens=500), lambda run: lower(run, amount=210)]
)
def test_returning_work_never_overrides_a_later_command(run, change):
    lower(run, cooldown=0.1)
    change(run)
    before = run.state
    report(run, run.anna, 100)
    assert (run.state.budget, run.state.is_finished) == (before.budget, before.is_finished)
