"""Run a goodput simulation for every combination of fleet size, system and varied setting."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from isles.ops.planning.goodput.scenario import Scenario, System
from isles.proto.config.loader import Override, resolve
from isles.proto.errors import UsageError
lazy from isles.ops.planning.goodput.event_driven import GoodputSimulator
lazy from isles.ops.planning.goodput.results import Outcome
lazy from isles.ops.planning.goodput.trace import Trace, draw
lazy from isles.ops.planning.goodput.vectorised import simulate

SECTION: Final = "goodput"
"""Section name used in error messages. These settings exist only as flags."""
EVENTS_CHIPS_MAX: Final = 200_000
"""Largest fleet for event-driven simulation: one month of it has 16,000 failures and a round every second."""


@dataclass(frozen=True)
class Sweep:
    """A set of simulations."""

    chips: tuple[int, ...]
    learners: tuple[int, ...]
    systems: tuple[System, ...]
    has_rounds: bool
    setting: str
    """Name of the varied setting, or empty."""
    values: tuple[str, ...]

    def runs(self) -> Iterator[tuple[str, System, int, int]]:
        """Yield (value of the varied setting, system, learners, chips) for each simulation."""
        for value in self.values:
            for chips in self.chips:
                for system in self.systems:
                    for count in self.learners if system == "decoupled" else (1,):
                        yield value, system, count, chips


def run_sweep(sweep: Sweep, overrides: Sequence[Override], *, is_by_events: bool) -> Iterator[tuple[str, Outcome]]:
    """Yield each simulation's setting value and outcome. Systems on the same fleet share a failure trace."""
    runs = list(sweep.runs())
    if is_by_events and max(sweep.chips) > EVENTS_CHIPS_MAX:
        raise UsageError(f"--events supports at most {EVENTS_CHIPS_MAX:,} chips. Omit it for larger fleets.")
    scenarios = [_scenario(overrides, sweep.setting, *run) for run in runs]  # validate all before simulating
    cached: tuple[Scenario, Trace] | None = None
    for (value, system, _, _), scenario in zip(runs, scenarios, strict=True):
        if cached is None or cached[0] != _fleet(scenario):
            try:
                cached = _fleet(scenario), draw(scenario)
            except ValueError as error:
                raise UsageError(str(error)) from error
        if is_by_events:
            yield value, GoodputSimulator(scenario, cached[1], system).run()
        else:
            yield value, simulate(scenario, cached[1], system, has_rounds=sweep.has_rounds)


def _fleet(scenario: Scenario) -> Scenario:
    """Return the cache key of a failure trace. The learner count matters only if whole learners can fail."""
    return scenario if scenario.learner_failure_days else scenario.model_copy(update={"learners": 1})


def _scenario(
    overrides: Sequence[Override], setting: str, value: str, system: System, learners: int, chips: int
) -> Scenario:
    given = [*overrides]
    if setting:
        given.append(Override(f"{SECTION}.{setting}", value, f"--vary {setting}={value}"))
    given += [
        Override(f"{SECTION}.chips", str(chips), "--chips"),
        Override(f"{SECTION}.learners", str(learners), "--learners"),
    ]
    scenario = resolve({SECTION: Scenario}, flags=given).section(SECTION, Scenario)
    if scenario.learners > scenario.chips:
        raise UsageError(f"{learners} workers cannot share {chips} chips: take fewer --learners or more --chips")
    return scenario.for_system(system)
