"""The plan names its mode, and depends only on its arguments."""

from copy import deepcopy
from unittest.mock import Mock

import pytest

from isles.proto.messages import SyncCosts, Timing
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.rules.lead import allowed_lead
from isles.proto.rules.round_plan import Review, RoundPlan, RunShape, Speed, plan_rounds
from isles.proto.rules.stragglers import CONFIRM_SECONDS, Delay
from isles.proto.run.features import AUTO_INTERVAL
from isles.proto.run.record import SyncSettings

RUN = RunShape(SyncSettings(), AUTOMATIC, tokens=2400, min_rounds=20)


def speeds(names, seconds=1.0):
    timing = Timing(can_wait=True, round_seconds=seconds, overlapped_seconds=seconds)
    return dict.fromkeys(names, Speed(10.0, 1.0, timing, SyncCosts()))


def delays(near, far):
    return dict.fromkeys(near, Delay(10.0, 0.1, 0.0)) | dict.fromkeys(far, Delay(10.0, 0.1, 60.0))


@pytest.mark.parametrize(
    ("changes", "fleet", "mode", "words"),
    [
        ({"tokens": 0}, speeds("ab"), "free", "in rounds"),
        ({"features": ()}, speeds("ab"), "free", "interval is fixed"),
        ({"has_bandwidth_cap": True}, speeds("ab"), "free", "cap"),
        ({"min_rounds": 0}, speeds("ab"), "free", "sync.min_rounds"),
        ({}, speeds("a"), "free", "at most one"),
        ({}, speeds("ab"), "overlap", "steps fill"),
        ({"features": (AUTO_INTERVAL,)}, speeds("ab", 20), "overlap", "grace window"),
        ({}, speeds("ab", 20), "wait_first", "longer than the steps"),
    ],
)
def test_each_mode_has_its_reason(changes, fleet, mode, words):
    plan = plan_rounds(RUN._replace(**changes), fleet, RoundPlan())
    assert (plan.mode, plan.lead("a")) == (mode, (0 if mode == "free" else 60, mode == "wait_first"))
    assert words in plan.reason


def test_stragglers_add_one_pass_over_the_fleet_to_a_plan(monkeypatch):
    last = plan_rounds(RUN, speeds("abcde"), RoundPlan(), Review(0, delays("ab", "cde")))
    monkeypatch.setattr("isles.proto.rules.round_plan.allowed_lead", counted := Mock(wraps=allowed_lead))
    plan = plan_rounds(RUN, speeds("abcde"), last, Review(CONFIRM_SECONDS, delays("ab", "cde")))
    assert counted.call_count == 5 + 2 + 5, "the limits in an outage, the members, and the pass"
    assert [plan.lead(name) for name in "ac"] == [(60, False), (4, True)]


@pytest.mark.parametrize("far", ["cd", "cde", "cdefgh"])
def test_stragglers_share_a_tenth_of_a_round_while_others_train(far):
    plan = RoundPlan()
    for now in (0, CONFIRM_SECONDS):
        plan = plan_rounds(RUN, speeds("ab" + far), plan, Review(now, delays("ab", far)))
    assert (plan.lead("a").steps, sum(plan.lead(name).steps for name in far)) == (60, 12)
    assert plan_rounds(RUN, speeds(far), plan).lead("c").steps == 120 / len(far)


def test_planning_leaves_the_last_plan_as_it_was():
    last = plan_rounds(RUN, speeds("abc"), RoundPlan(), Review(0, delays("ab", "c")))
    kept = deepcopy(last)
    plan = plan_rounds(RUN, speeds("abc", 20), last, Review(CONFIRM_SECONDS, delays("ab", "c")))
    assert (plan.waits_first, plan.awaits("c")) == (True, False)
    assert (last.watch, vars(last.order)) == (kept.watch, vars(kept.order))


def test_a_straggler_that_cannot_wait_first_does_not_keep_another_from_it():
    fleet, plan = speeds("abc") | {"d": Speed(10.0, 1.0, Timing(), SyncCosts())}, RoundPlan()
    for now in (0, CONFIRM_SECONDS):
        plan = plan_rounds(RUN, fleet, plan, Review(now, delays("ab", "cd")))
    assert [plan.lead(name).waits_first for name in "cd"] == [True, False]


@pytest.mark.parametrize(
    ("min_rounds", "link_seconds", "round_seconds", "rounds"),
    [
        ("auto", None, 1, 20),
        ("auto", 4.8, 1, 20),
        ("auto", 6.0, 1, 16),
        ("auto", 6.0, 10, 12),
        ("auto", 60.0, 1, 10),
        (30, 6.0, 1, 30),
    ],
)
def test_rounds_beyond_the_tenth_must_fit_the_slowest_link(min_rounds, link_seconds, round_seconds, rounds):
    fleet = speeds("ab", round_seconds)  # whose steps take 120 s
    fleet["b"] = fleet["b"]._replace(costs=SyncCosts(link_seconds=link_seconds))
    plan = plan_rounds(RUN._replace(min_rounds=min_rounds), fleet, RoundPlan())
    assert (plan.mode, plan.rounds, plan.lead("a").steps) == ("overlap", rounds, 1200 // rounds)


def test_the_link_does_not_cut_the_rounds_of_learners_that_wait_first():
    fleet = {name: one._replace(costs=SyncCosts(link_seconds=4.0)) for name, one in speeds("ab", 5).items()}
    plan = plan_rounds(RUN._replace(tokens=400, min_rounds="auto"), fleet, RoundPlan())
    assert (plan.mode, plan.rounds) == ("wait_first", 20)
