"""Random traces of chip failures, repairs, crashes, outages and speeds, shared by all compared systems.

Times are seconds from the start. Each event type has its own random stream, so changing the broker's failure rate, for
example, does not change which chips fail.
"""

import math
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from isles.ops.planning.goodput.scenario import YEAR_SECONDS, Returns, Scenario

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
Flags = NDArray[np.bool_]

BLOCK_CHIPS: Final = 1 << 20
"""Chips sampled per block, which limits each array to 8 MB for any fleet size."""
STEPS_SAMPLED: Final = 4096
"""Steps sampled to estimate the slowdown of a lock-step fleet."""
FAILURES_MAX: Final = 50_000_000
"""Maximum failures per trace. This many take 1.2 GB of arrays and minutes to compute."""
_FAILURES, _DEATHS, _BROKER, _OUTER, _SPEEDS, _JITTER, _PHASES = range(7)
"""Random streams of one seed."""


@dataclass(frozen=True, slots=True)
class Stop:
    """An outage of one learner, independent of chip failures."""

    learner: int
    start: float
    seconds: float
    loses_memory: bool = True
    """True for a crash, which loses work that is neither accepted nor checkpointed. False for a freeze."""


@dataclass(frozen=True)
class Trace:
    """All fault events of a simulation, in chronological order."""

    seconds: float
    times: Floats
    """[F] chip failure times."""
    chips: Ints
    """[F] zero-based indices of the failed chips."""
    returns: Floats
    """[F] times at which the chips are repaired."""
    stops: tuple[Stop, ...] = ()
    broker_outages: Floats = field(default_factory=lambda: np.empty((0, 2)))
    """[B, 2] start and end of each broker outage."""
    outer_outages: Floats = field(default_factory=lambda: np.empty((0, 2)))
    """[O, 2] start and end of each outer outage."""

    def of_group(self, group: int, num_groups: int, num_chips: int) -> tuple[Floats, Floats]:
        """Return the failure and repair times of one group, with `num_chips` split evenly between the groups."""
        if num_groups == 1:
            return self.times, self.returns
        mine = self.chips * num_groups // num_chips == group
        return self.times[mine], self.returns[mine]


def draw(scenario: Scenario) -> Trace:
    """Sample a trace from the scenario's seed. Raises ValueError if over FAILURES_MAX failures are expected."""
    expected = scenario.chips * scenario.seconds / (scenario.chip_failure_years * YEAR_SECONDS)
    if expected > FAILURES_MAX:
        raise ValueError(
            f"too many failures to simulate: {expected:.2g} expected, and the limit is {FAILURES_MAX:.2g}. "
            "Use fewer days or chips, or raise chip_failure_years"
        )
    times, chips, returns = _failures(scenario, _stream(scenario, _FAILURES))
    return Trace(
        seconds=scenario.seconds,
        times=times,
        chips=chips,
        returns=returns,
        stops=_deaths(scenario, _stream(scenario, _DEATHS)),
        broker_outages=_outages(
            scenario, _stream(scenario, _BROKER), scenario.broker_failure_days, scenario.broker_outage_seconds
        ),
        outer_outages=_outages(
            scenario, _stream(scenario, _OUTER), scenario.outer_failure_days, scenario.outer_outage_seconds
        ),
    )


def step_seconds(scenario: Scenario, count: int) -> Floats:
    """Sample [count] mean step times of learners or sites, log-normal around `scenario.step_seconds`."""
    normal = _stream(scenario, _SPEEDS).standard_normal(count)
    sigma = math.sqrt(math.log1p(scenario.speed_spread**2))
    steps: Floats = scenario.step_seconds * np.exp(sigma * normal)
    return steps


def lock_step_efficiency(scenario: Scenario) -> float:
    """Return a fleet's relative throughput in (0, 1] when every step waits for the slowest site.

    The reference is the combined throughput of sites that never wait.
    """
    if scenario.places == 1:
        return 1.0
    means = step_seconds(scenario, scenario.places)
    sigma = math.sqrt(math.log1p(scenario.step_jitter**2))
    normal = _stream(scenario, _JITTER).standard_normal((STEPS_SAMPLED, scenario.places))
    steps = means * np.exp(sigma * normal - sigma**2 / 2)
    return float(1 / (np.mean(np.max(steps, axis=1)) * np.mean(1 / means)))


def phases(scenario: Scenario, shape: tuple[int, int]) -> Floats:
    """Sample phase offsets of unsynchronised learners, as fractions of an interval in [0, 1)."""
    return _stream(scenario, _PHASES).random(shape)


def _stream(scenario: Scenario, kind: int) -> np.random.Generator:
    return np.random.default_rng([scenario.seed, kind])


def _failures(scenario: Scenario, rng: np.random.Generator) -> tuple[Floats, Ints, Floats]:
    """Sample failure times, chip indices and repair times. A repaired chip can fail again."""
    found: list[tuple[Floats, Ints, Floats]] = []
    for first in range(0, scenario.chips, BLOCK_CHIPS):
        chips = np.arange(first, min(first + BLOCK_CHIPS, scenario.chips))
        times = _first_failures(scenario, rng, chips.size)
        while (is_inside := times < scenario.seconds).any():
            times, chips = times[is_inside], chips[is_inside]
            returns = times + _repairs(scenario.return_distribution, 60 * scenario.return_minutes, rng, times.size)
            found.append((times, chips, returns))
            times = returns + _scale(scenario) * rng.weibull(scenario.failure_shape, times.size)
    times, chips, returns = (np.concatenate(parts) for parts in zip(*found, strict=True)) if found else _nothing()
    order = np.argsort(times, kind="stable")
    return times[order], chips[order], returns[order]


def _nothing() -> tuple[Floats, Ints, Floats]:
    return np.empty(0), np.empty(0, dtype=np.int64), np.empty(0)


def _scale(scenario: Scenario) -> float:
    """Return the Weibull scale that gives the configured mean time between failures."""
    return scenario.chip_failure_years * YEAR_SECONDS / math.gamma(1 + 1 / scenario.failure_shape)


def _first_failures(scenario: Scenario, rng: np.random.Generator, count: int) -> Floats:
    """Sample [count] first failure times in the steady state, as uniform fractions of length-biased gaps.

    For the Weibull distribution the k-th power of such a gap is Gamma(1 + 1/k).
    """
    shape = scenario.failure_shape
    gaps = rng.gamma(1 + 1 / shape, size=count) ** (1 / shape)
    first: Floats = _scale(scenario) * gaps * rng.random(count)
    return first


def _repairs(distribution: Returns, mean: float, rng: np.random.Generator, count: int) -> Floats:
    """Sample [count] repair durations with the given mean, in seconds."""
    match distribution:
        case "constant":
            return np.full(count, mean)
        case "exponential":
            return rng.exponential(mean, count)
        case "lognormal":
            sigma = math.sqrt(math.log(2))
            return rng.lognormal(math.log(mean) - sigma**2 / 2, sigma, count)


def _arrivals(rng: np.random.Generator, mean: float, seconds: float) -> Floats:
    """Sample sorted Poisson arrival times with the given mean gap. A mean of 0 gives no arrivals."""
    if mean <= 0:
        return np.empty(0)
    return np.sort(rng.random(rng.poisson(seconds / mean)) * seconds)


def _deaths(scenario: Scenario, rng: np.random.Generator) -> tuple[Stop, ...]:
    """Sample learner crashes, dropping any that start while the same learner is down."""
    stops: list[Stop] = []
    for learner in range(scenario.learners if scenario.learner_failure_days else 0):
        free_at = 0.0
        for start in _arrivals(rng, 86_400 * scenario.learner_failure_days, scenario.seconds):
            seconds = float(rng.exponential(scenario.learner_outage_seconds))
            if start >= free_at:
                stops.append(Stop(learner, float(start), seconds))
                free_at = start + seconds
    return tuple(sorted(stops, key=lambda stop: stop.start))


def _outages(scenario: Scenario, rng: np.random.Generator, days: float, seconds: float) -> Floats:
    """Sample [n, 2] outage starts and ends, dropping any that start during another outage."""
    found: list[tuple[float, float]] = []
    for start in _arrivals(rng, 86_400 * days, scenario.seconds):
        if not found or start >= found[-1][1]:
            found.append((float(start), float(start) + seconds))
    return np.array(found, dtype=np.float64).reshape(-1, 2)
