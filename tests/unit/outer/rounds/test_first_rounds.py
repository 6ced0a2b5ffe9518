"""A fragment's first round outlasts its grace window, within one allowance for the whole run."""

import pytest

from isles.outer.rounds.events import LeaseGranted, Merge
from isles.outer.rounds.load import OuterLoad
from isles.outer.rounds.state_machine import RoundStateMachine
from isles.proto.messages import SyncCosts
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import merge_features
from isles.proto.run.record import Budget, SyncSettings

FEATURES = merge_features(AUTOMATIC)
WINDOW = 4.1
"""Four steps of 1 s. The three learners need 1000 s for a budget of 3000 tokens."""


@pytest.fixture
def fleet(learners):
    return [one.changed(steps=2, tokens=2, step_seconds=1.0, costs=SyncCosts(link_seconds=0.0)) for one in learners]


@pytest.fixture
def waited(make_harness, rows):
    def measure(learners, *, version=0, budget=None, features=FEATURES, load=None, opens_at=0):
        """Return the time for which a round with only the first learner's work stays open."""
        harness = make_harness(has_lease=False)
        budget = budget or Budget(tokens=3000)
        harness.rounds = RoundStateMachine(0, SyncSettings(), budget, features=features, load=load, list_seconds=10_000)
        harness.clock.advance(opens_at)
        harness.handle(LeaseGranted(1))
        harness.deliver_listing(rows[:1], learners, version)
        harness.pass_screen(rows[0])
        harness.wait(harness.timer_at - harness.clock.now())
        return harness.one(Merge).plan.recipe.waited_seconds

    return measure


@pytest.mark.parametrize(
    ("budget", "longer"), [(Budget(tokens=3000), 20), (Budget(tokens=10**9), 60), (Budget(rounds=1000), 0)]
)
def test_the_first_round_waits_two_percent_of_the_run_and_at_most_a_minute(waited, fleet, budget, longer):
    assert waited(fleet, budget=budget) == pytest.approx(WINDOW + longer)


@pytest.mark.parametrize(("tokens", "seconds"), [(300, 5), (150, WINDOW)])
def test_the_wait_ends_at_the_lead_of_a_short_run(waited, fleet, tokens, seconds):
    assert waited(fleet, budget=Budget(tokens=tokens)) == pytest.approx(seconds)


def test_a_learner_without_a_step_time_does_not_lengthen_the_wait(waited, fleet):
    assert waited([*fleet[:2], fleet[2].changed(step_seconds=0.0)]) == pytest.approx(WINDOW + 20)


def test_later_rounds_and_a_fixed_window_do_not_wait_longer(waited, fleet):
    assert waited(fleet, version=1) == pytest.approx(WINDOW)
    assert waited(fleet, features=()) == waited(fleet, features=(), version=1)


@pytest.mark.parametrize("state", [{"steps": 0}, {"is_draining": True}, {"costs": None}, {"costs": SyncCosts()}])
def test_no_longer_wait_for_a_learner_that_loads_leaves_or_reports_no_link(waited, fleet, state):
    assert waited([fleet[0], fleet[1].changed(**state)]) == pytest.approx(WINDOW)


def test_neither_another_fragment_nor_a_newcomer_renews_the_wait(waited, fleet):
    load = OuterLoad([1] * 4)
    ends = [
        at + waited([*fleet[:2], fleet[2].changed(learner=f"new-{at}")], load=load, opens_at=at) for at in (0, 10, 30)
    ]
    assert ends == pytest.approx([WINDOW + 20, WINDOW + 20, 30 + WINDOW])


@pytest.mark.parametrize(("link_seconds", "limit", "rule"), [(50, "link", "whitened"), (100, "budget", "rda")])
def test_the_first_of_few_rounds_is_whitened_if_the_link_sets_the_interval(
    make_harness, rows, fleet, link_seconds, limit, rule
):
    harness = make_harness(has_lease=False)
    harness.rounds = RoundStateMachine(0, SyncSettings(), Budget(tokens=3000), features=FEATURES)
    harness.handle(LeaseGranted(1))
    fleet = [one.changed(costs=SyncCosts(link_seconds=link_seconds), tokens_per_second=1.0) for one in fleet]
    recipe = harness.merge_all([one.changed(tokens=5, steps=5) for one in rows], fleet).recipe
    assert (recipe.interval_limit, recipe.merge_rule) == (limit, rule)
    assert recipe.interval_steps > 1000 / 20
