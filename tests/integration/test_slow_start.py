"""The first rounds on a shared slow link, on the virtual clock. The times do not depend on the model, so it is tiny."""

from pathlib import Path

import pytest

from isles.proto.run.record import SyncSettings

pytestmark = pytest.mark.long

NUM_FRAGMENTS = 16
ROUND_TRIP_STEPS = 0.16
"""80 ms, at steps of 0.5 s."""


@pytest.fixture
def make_run(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).resolve().parents[2]))
    from benchmarks.convergence.shared_link import SharedLinkSimulator
    from benchmarks.convergence.simulator import Machine, RoundTime
    from benchmarks.convergence.stacked import StackedFleet
    from benchmarks.quality.training import ISLES, features_of, gpt_task

    task = gpt_task(None, 0.001, "adamw", 8, layers=4, batch_size=1, context=4, validation_windows=1)

    class Run(SharedLinkSimulator):
        def __init__(self, num_steps, model_steps, joins_at=(0, 0, 0, 0)):
            super().__init__(
                task,
                SyncSettings(num_fragments=NUM_FRAGMENTS),
                num_learners=len(joins_at),
                num_steps=num_steps,
                seed=2,
                spread=0,
                features=features_of(ISLES),
                shards_each=1,
                round_time=RoundTime(ROUND_TRIP_STEPS, 1, 0.5, model_steps),
                machines=[Machine(1, ROUND_TRIP_STEPS, joins_at=one) for one in joins_at],
                fleet_class=StackedFleet,
            )
            self.stragglers = set()

        def review_rounds(self):
            super().review_rounds()
            self.stragglers.update(self.plan.stragglers)

    return Run


def test_the_first_rounds_have_everyone_and_the_link_sets_the_interval(make_run):
    run = make_run(300, 5)
    run.run()
    assert run.participants[: 2 * NUM_FRAGMENTS] == [4] * 2 * NUM_FRAGMENTS
    assert not run.stragglers
    assert 10 < run.plan.rounds < 20
    assert run.last_record.interval_limit == "link"
    assert run.duration < 1.02 * 300


@pytest.mark.soak
def test_far_learners_that_join_later_are_no_stragglers(make_run):
    run = make_run(300, 9, joins_at=(0, 30, 30, 30))
    run.run()
    assert not run.stragglers


def silence(run, newcomer):
    upload = run.upload
    run.upload = lambda now, learner, opened: None if learner is newcomer else upload(now, learner, opened)


def slow_down(run, newcomer):
    newcomer.link = type(newcomer.link)(run.load.merges.sizes, latency=1, model_steps=2000, step_seconds=0.5)


def replace_steadily(run, newcomer):
    def replace(now):
        run.on_death(now, newcomer)
        run.on_return(now, newcomer)
        if run.progress < 0.9:
            run.at(now + 3, replace)

    silence(run, newcomer)
    run.at(3, replace)


@pytest.mark.soak
@pytest.mark.parametrize("num_steps", [120, 80, 200])
@pytest.mark.parametrize("disturb", [silence, slow_down, replace_steadily])
def test_a_newcomer_costs_the_others_at_most_two_percent(make_run, monkeypatch, disturb, num_steps):
    def train():
        run = make_run(num_steps, 0.1, joins_at=(0, 0, 0, 1))
        disturb(run, run.learners[-1])
        run.run()
        return run

    run = train()
    monkeypatch.setattr("isles.outer.rounds.first_rounds.RUN_SHARE_MAX", 0)
    monkeypatch.setattr("isles.workers.learner.sync.due.FIRST_OPEN_ROUNDS", NUM_FRAGMENTS)
    impatient = train()
    assert (run.waits[0] > impatient.waits[0]) == (num_steps > 80)  # the shortest run's window outlasts its lead
    assert run.duration <= 1.02 * impatient.duration
