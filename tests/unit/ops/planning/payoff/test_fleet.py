"""From the reports of a trial to a fleet."""

import json

import pytest

from isles.ops.planning.capacity import report
from isles.ops.planning.capacity.forecast import with_choices
from isles.ops.planning.capacity.settings import PlanSettings
from isles.ops.planning.payoff.estimate import estimate
from isles.ops.planning.payoff.fleet import Link, Measurement, fleet_of_trial, with_trial
from isles.proto.errors import UsageError
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.session.trial_report import TrialReport

REPORT = {
    "num_steps": 36,
    "step_seconds": 0.5,
    "cpu_seconds": 0.1,
    "tokens_per_step": 10,
    "is_on_cpu": False,
    "num_values": 10**6,
    "largest_values": 10**6 // 4,
    "num_fragments": 4,
    "learning_rate": 0.01,
    "rate_limit": 0,
    "budget": Budget(tokens=50_000),
    "unit": "tokens",
    "sync": SyncSettings(),
    "features": AUTOMATIC,
    "min_rounds": "auto",
    "bandwidth_mbit": None,
    "num_examples": 0,
    "tokens_per_epoch": 0,
    "epochs": 0,
}


def fleet(*workers, **flags):
    reports = [TrialReport.model_validate_json(TrialReport(**REPORT | one).model_dump_json()) for one in workers]
    found = [Measurement(f"w{n}", f"w{n}", one, one.step_seconds, Link(1, 2, 0.05)) for n, one in enumerate(reports)]
    return fleet_of_trial(with_trial(PlanSettings(**flags), reports[0]), found, 2, 10.0)


def test_the_details_describe_the_trials_run():
    settings = json.loads(report.as_json(with_choices(estimate(fleet({}, {})).settings)))["settings"]
    assert (settings["parameters"], settings["num_fragments"], settings["sites"]) == (10**6, 4, 2)
    assert settings["days"] * 86_400 == pytest.approx(1250)


def test_the_pause_that_a_trial_has_timed_replaces_the_estimate():
    rates = fleet({"pause_seconds": 2e-10}).settings.rates
    assert (rates.blocking, rates.submit) == (pytest.approx(0.2), 0)


def test_a_given_rate_replaces_only_that_part_of_a_measured_link():
    assert fleet({}, up_gbit=0.1).members[0].link == (0.1, 2, 0.05)


def test_a_budget_in_rounds_gives_each_worker_its_intervals():
    fixed = {"budget": Budget(rounds=40), "sync": SyncSettings(interval_steps=7, num_fragments=4), "features": ()}
    assert estimate(fleet(fixed, fixed)).settings.run_steps == 70


def test_private_epochs_cover_all_sites_and_a_fast_site_keeps_to_its_share():
    private = {"features": (*AUTOMATIC, PRIVATE_SITES), "epochs": 2, "num_examples": 100, "tokens_per_epoch": 1000}
    found = fleet(private, private | {"step_seconds": 2.0})
    assert found.tokens == 4000
    assert found.members[0].step_seconds == pytest.approx(2.0, rel=0.11)


def test_steps_without_tokens_are_refused():
    with pytest.raises(UsageError, match="counted no tokens"):
        fleet({"tokens_per_step": 0})
