"""The run's state from reordered replies, and the broker's silence."""

from isles.proto.messages import AskHeads, Heads, RunState
from isles.proto.run.budget_cuts import BudgetCut
from isles.proto.run.record import Budget
from isles.workers.learner.comm.run_watch import RunWatch

TRAINING = RunState(budget=Budget(tokens=100))
FINAL = RunState(budget=Budget(tokens=100), is_finished=True, final_versions=(3, 4))
RAISED = RunState(budget=Budget(tokens=200))


def test_an_overtaken_state_is_ignored():
    watch = RunWatch()
    for state, expected in [(TRAINING, TRAINING), (FINAL, FINAL), (TRAINING, FINAL), (RAISED, RAISED), (FINAL, RAISED)]:
        watch.see_state(state)
        assert (watch.state, watch.budget) == (expected, (expected.budget, ()))


def test_silence_counts_from_the_oldest_unanswered_heartbeat():
    watch = RunWatch()
    for since, now, expected in [(None, 0, 0), (3, 4, 1), (3, 9, 6), (9.5, 10, 0.5), (None, 11, 0)]:
        watch.count_silence(since, now)
        assert watch.silent_seconds == expected


def test_a_suspended_process_does_not_count_its_sleep_as_silence():
    watch = RunWatch()
    for now in (0, 1, 7200, 7201):
        watch.count_silence(0, now)
    assert watch.silent_seconds == 2


def test_heads_end_the_silence_when_heartbeats_are_replaced_before_their_answers(harness):
    harness.pass_time(1)
    assert harness.comm_thread._reporter.unanswered_since is not None
    harness.answer(AskHeads(), Heads(broker_incarnation="bbbbbbbb", seq=1, heads=()))
    assert harness.comm_thread._reporter.unanswered_since is None


def test_a_late_reply_does_not_undo_a_lowered_budget():
    cuts = (BudgetCut(number=1, before=100, after=50, start=10, position=0.1),)
    watch, old, new = (
        RunWatch(),
        RunState(budget=Budget(tokens=100)),
        RunState(budget=Budget(tokens=50), budget_cuts=cuts),
    )
    for state in (old, new, old):
        watch.see_state(state)
    assert (watch.state, watch.budget) == (new, (new.budget, cuts))
