"""Tests for agreement between the vectorised and event-driven goodput simulators."""

from dataclasses import replace

import numpy as np
import pytest

from isles.ops.planning.goodput.event_driven import GoodputSimulator
from isles.ops.planning.goodput.results import Outcome
from isles.ops.planning.goodput.scenario import Scenario, System
from isles.ops.planning.goodput.trace import Stop, Trace, draw
from isles.ops.planning.goodput.vectorised import simulate

BUSY = {
    "chips": 2_000,
    "learners": 4,
    "days": 0.15,
    "chip_failure_years": 0.003,
    "slice_chips": 8,
    "return_minutes": 6,
    "interval_steps": 12,
    "num_fragments": 3,
}
"""A failure every 47 s in a fleet of four learners, for three and a half hours."""


def both(system: System, **given: object) -> tuple[Outcome, Outcome]:
    """Run the event-driven and the vectorised simulator on one trace."""
    scenario = Scenario.model_validate({**BUSY, **given}).for_system(system)
    trace = draw(scenario)
    return GoodputSimulator(scenario, trace, system).run(), simulate(scenario, trace, system, has_rounds=True)


@pytest.mark.parametrize("system", ["data-parallel", "elastic", "decoupled"])
@pytest.mark.parametrize(
    "given",
    [
        {"seed": 1},
        {"seed": 2, "return_distribution": "constant", "failure_shape": 0.7},
        {"seed": 3, "return_distribution": "lognormal", "return_wait_seconds": 0, "chip_failure_years": 0.0005},
    ],
)
def test_goodput_and_uptime_are_the_same_to_the_last_digits(system: System, given: dict[str, object]) -> None:
    by_events, fast = both(system, interval_steps=600, num_fragments=1, **given)
    assert fast.goodput == pytest.approx(by_events.goodput, abs=1e-9)
    assert fast.uptime == pytest.approx(by_events.uptime, abs=1e-9)
    assert fast.num_failures == by_events.num_failures > 100
    assert 0 < by_events.goodput <= by_events.uptime + 1e-9


@pytest.mark.long
@pytest.mark.parametrize(
    "given",
    [
        {},
        {"quorum": 4},
        {"quorum": 3, "grace_share": 0.0, "speed_spread": 0.2},
        {"sync_requests": False},
        {"sync_requests": False, "grace_share": 0.0, "speed_spread": 0.1},
        {"speed_spread": 0.3, "overlap_steps": 4},
        {"learners": 7, "interval_steps": 30, "step_seconds": 0.7},
        {"broker_failure_days": 0.01, "outer_failure_days": 0.01, "outer_outage_seconds": 40},
    ],
)
def test_round_statistics_match_the_event_simulation(given: dict[str, object]) -> None:
    by_events, fast = both("decoupled", **given)
    assert by_events.rounds is not None
    assert fast.rounds is not None
    assert fast.rounds.participation == pytest.approx(by_events.rounds.participation, abs=0.03)
    assert fast.rounds.per_hour == pytest.approx(by_events.rounds.per_hour, rel=0.06)
    assert fast.rounds.merge_seconds == pytest.approx(by_events.rounds.merge_seconds, rel=0.12, abs=0.15)


@pytest.mark.long
def test_lost_work_matches_the_event_simulation() -> None:
    given = {"chips": 8, "chip_failure_years": 1e5, "learner_failure_days": 0.003, "learner_outage_seconds": 60}
    by_events, fast = both("decoupled", **given, checkpoint_seconds=8, days=0.2)
    assert by_events.lost > 0.005
    assert fast.lost == pytest.approx(by_events.lost, rel=0.1)
    assert fast.goodput == pytest.approx(by_events.goodput, abs=0.001)


def test_a_learner_that_is_frozen_loses_time_and_no_work() -> None:
    scenario = Scenario(**{**BUSY, "chip_failure_years": 1e5})
    trace = replace(draw(scenario), stops=(Stop(1, 100.0, 648.0, loses_memory=False),))
    by_events, fast = GoodputSimulator(scenario, trace, "decoupled").run(), simulate(scenario, trace, "decoupled")
    assert by_events.lost == fast.lost == 0
    assert by_events.goodput == pytest.approx(1 - 648 / (4 * trace.seconds))
    assert fast.goodput == pytest.approx(by_events.goodput)


def test_learner_death_loses_in_flight_work_but_not_stored_work() -> None:
    scenario = Scenario(
        chips=2, learners=2, days=200 / 86_400, chip_failure_years=1e6, num_fragments=1, interval_steps=50,
        checkpoint_seconds=1e6, transfer_seconds=5, sync_requests=False,
    )  # fmt: skip
    nothing = np.empty(0)
    quiet = Trace(seconds=200.0, times=nothing, chips=np.empty(0, dtype=np.int64), returns=nothing)

    def lost(start: float) -> float:
        by_events = GoodputSimulator(scenario, replace(quiet, stops=(Stop(0, start, 10.0),)), "decoupled")
        return by_events.run().lost * 2 * 200

    assert lost(40) == pytest.approx(40)
    assert lost(54) == pytest.approx(54)  # submitted at 50, arrives at 55
    assert lost(56) == pytest.approx(6)
