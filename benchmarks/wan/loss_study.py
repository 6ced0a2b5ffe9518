"""The rows of `loss.py`, and the searches for their settings.

One machine, data parallel and isles search their rates at the length of the row. torchft and the preset search on
*miniatures*: runs of fewer and longer steps, with about the same seconds and rounds.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple

from benchmarks.quality.cases import steps_to_reach
from benchmarks.wan.loss_job import ADAMW, MUON, OPTIMIZERS, Job, Result, RunError, Streaming
from benchmarks.wan.loss_runs import Row, Runs
from benchmarks.wan.loss_sites import ask_plan
from isles.proto.run.record import SyncSettings

PRESET: Final = "decoupled"
BY_RATE: Final = ": loss by inner rate"
CONTROL_FACTOR: Final = 4
SHORTER: Final = 0.25
"""The shorter rows have this fraction of the steps, with the same pace and link."""
MUON_RATE_FACTOR: Final = 2
"""Muon's searches start at this multiple of AdamW's first rate."""
RATE_FACTORS: Final = tuple(2.0**power for power in range(-10, 11))
TIE_RATIO: Final = 1.01
"""If the two best rates have losses this close, a better one probably lies between them."""
OUTER_LADDERS: Final = {
    "rate": (0.1, 0.2, 0.4, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0),
    "momentum": (0.0, 0.3, 0.5, 0.7, 0.9, 0.95, 0.98),
    "alpha": (0.0, 0.25, 0.5, 0.75, 1.0),
}
FIRST_OUTER: Final = {"rate": 1.0, "momentum": 0.7, "alpha": 0.5}
INTERVAL_FACTORS: Final = (0.125, 0.25, 0.5, 1.0, 2.0, 4.0)


def descend(ladder: Sequence[float], start: float, cost: Callable[[float], float]) -> dict[float, float]:
    """Try values until both neighbours of the best are tried, and return their costs. Divergence leads downwards."""
    costs = {start: cost(start)}
    while True:
        place = ladder.index(best_of(costs))
        untried = [one for one in ladder[max(0, place - 1) : place + 2] if one not in costs]
        if not untried:
            return costs
        costs[untried[0]] = cost(untried[0])


def best_of(costs: dict[float, float]) -> float:
    """Return the value of the lowest cost: the first tried among equals, or the lowest value if all diverged."""
    best = min(costs, key=costs.__getitem__)
    return best if math.isfinite(costs[best]) else min(costs)


@dataclass
class Study:
    """Derives every run from the results before it, so that a saved file leads to the same runs again."""

    runs: Runs
    search_steps: int
    """Steps of each learner in a miniature. With 0, the first values of all searches apply."""
    searches: dict[str, dict[float, float]] = field(default_factory=dict)
    """Maps the name of each search to the values that it tried and their costs."""

    @property
    def base(self) -> Job:
        return self.runs.base

    def alone(self, optimizer: str = ADAMW, fraction: float = 1.0) -> Row:
        """Return a whole run of one machine, on this fraction of the fleet's tokens."""
        steps = round(fraction * self.base.learners * self.base.steps)
        job = replace(self._job(optimizer, fraction), method="pooled", learners=1, steps=steps)
        return self.runs.row(self._finely_tuned("one machine", job, self.runs.row))

    def data_parallel(self, optimizer: str = ADAMW, fraction: float = 1.0, repeat: int = 0) -> Row:
        job = replace(self._job(optimizer, fraction), method="pooled")
        return self._repeated(self._finely_tuned("data parallel", job, self.runs.row), repeat)

    def isles_job(self, optimizer: str = ADAMW, fraction: float = 1.0) -> Job:
        return self._finely_tuned("isles", self._job(optimizer, fraction), self._simulated)

    def isles(self, optimizer: str = ADAMW, fraction: float = 1.0, repeat: int = 0) -> Row:
        return self._repeated(self.isles_job(optimizer, fraction), repeat)

    def preset(self) -> Row:
        name = f"isles {PRESET}, {self.search_steps} steps"
        return self.runs.row(self._tuned(name, replace(self.base, preset=PRESET), self._miniature))

    def rough(self) -> Row:
        return self.runs.row(replace(self.isles_job(), is_rough=True))

    def plan(self) -> Result:
        return self.runs.get("plan", partial(ask_plan, *self.isles()))

    def torchft(self, link_factor: int = 1, rate_factor: float = 1.0) -> Row:
        key = f"torchft-search link_factor={link_factor} steps={self.search_steps}"
        best = self.runs.get(key, partial(self._search_torchft, link_factor))
        return self.runs.row(replace(self.base, method=best["method"], rate=rate_factor * best["rate"]))

    def speed_up(self, row: Row, optimizer: str) -> tuple[float, str]:
        """Return the time of one machine with `optimizer` for the row's loss, over the row's. See `steps_alone`."""
        steps, bound = self.steps_alone(row.loss, optimizer, self._first_fraction(row, optimizer))
        return steps * self.base.pace_seconds / row.seconds, bound

    def speed_up_over_best(self, row: Row) -> tuple[float, str]:
        """Return the speed-up over one machine with whichever optimizer reaches the row's loss sooner."""
        return min(self.speed_up(row, optimizer) for optimizer in OPTIMIZERS)

    def steps_alone(self, loss: float, optimizer: str = ADAMW, fraction: float = 1.0) -> tuple[float, str]:
        """Return one machine's steps for a loss, between two whole runs. Halve or double from `fraction` to find them.

        It trains on at most the fleet's tokens. The second value is "over " or "under " if the first is only a bound.
        """
        row = self.alone(optimizer, fraction)
        factor = 0.5 if row.loss <= loss else 2.0
        while factor * row.job.steps >= 1 and (fraction := factor * fraction) <= 1:
            before, row = row, self.alone(optimizer, fraction)
            if steps := steps_to_reach(loss, sorted((one.job.steps, one.loss) for one in (before, row))):
                return steps, ""
        return row.job.steps, "under " if factor < 1 else "over "

    def _first_fraction(self, row: Row, optimizer: str) -> float:
        """A better optimizer may need no run of the full length."""
        return 1.0 if optimizer == row.job.optimizer else SHORTER * row.job.steps / self.base.steps

    def _search_torchft(self, link_factor: int) -> Result:
        """Search the inner rate, the outer step and H in turn, and then the inner rate again."""
        name, parts = f"torchft, {link_factor} x link", self.base.layers
        setting = Streaming(parts, **FIRST_OUTER, link_factor=link_factor)
        one_round = replace(self.base, method=setting.method, steps=parts, points=1)
        round_seconds = self.runs.row(one_round).seconds  # with a step for each part, which no transfer can overlap
        turn_steps = math.ceil(round_seconds / parts / self.base.pace_seconds)
        job = _with(replace(self.base, method=setting.method), "interval_steps", parts * turn_steps)
        job = self._tuned(name, job, self._miniature)

        def loss(key: str, value: float) -> float:
            return self._miniature(_with(job, key, value)).loss

        def time_ratio(interval: float) -> float:
            """Return its time over one machine's. A shorter H than the link allows stalls the steps."""
            stall = max(1.0, parts * turn_steps / interval)
            steps, _ = self.steps_alone(loss("interval_steps", interval), fraction=self.search_steps / self.base.steps)
            return stall * self.search_steps / steps

        for key, ladder in OUTER_LADDERS.items():
            best = self._search(f"{name}: loss by outer {key}", ladder, FIRST_OUTER[key], partial(loss, key))
            job = _with(job, key, best)
        intervals = sorted({parts * math.ceil(factor * turn_steps) for factor in INTERVAL_FACTORS})
        best = self._search(f"{name}: time over one machine's by H", intervals, parts * turn_steps, time_ratio)
        job = self._tuned(name, _with(job, "interval_steps", best), self._miniature)
        return {"method": job.method, "rate": job.rate}

    def _job(self, optimizer: str, fraction: float) -> Job:
        rate = self.base.rate * (MUON_RATE_FACTOR if optimizer == MUON else 1)
        job = replace(self.base, optimizer=optimizer, rate=rate)
        return job if fraction == 1 else replace(job, steps=math.ceil(fraction * job.steps), points=1)

    def _repeated(self, job: Job, repeat: int) -> Row:
        return self.runs.row(replace(job, seed=job.seed + repeat, points=1) if repeat else job)

    def _finely_tuned(self, method: str, job: Job, trial: Callable[[Job], Row]) -> Job:
        """Search the rate in factors of two. If the two best are tied, also try their geometric mean."""
        name = f"{method}, {job.optimizer}, {job.steps} steps"
        job = self._tuned(name, job, trial)
        if not (losses := self.searches.get(name + BY_RATE)):
            return job
        best, second, *_ = sorted(losses, key=losses.__getitem__)
        if losses[second] < TIE_RATIO * losses[best]:
            between = float(f"{math.sqrt(best * second):.2g}")
            losses[between] = trial(replace(job, rate=between)).loss
        return replace(job, rate=best_of(losses))

    def _tuned(self, name: str, job: Job, trial: Callable[[Job], Row]) -> Job:
        ladder = [factor * self.base.rate for factor in RATE_FACTORS]
        rate = self._search(name + BY_RATE, ladder, job.rate, lambda rate: trial(replace(job, rate=rate)).loss)
        if rate in (ladder[0], ladder[-1]):
            raise RunError(f"{name} has no best inner rate between {ladder[0]:g} and {ladder[-1]:g}")
        return replace(job, rate=rate)

    def _search(self, name: str, ladder: Sequence[float], start: float, cost: Callable[[float], float]) -> float:
        if not self.search_steps:
            return start
        self.searches[name] = descend(ladder, start, cost)
        return best_of(self.searches[name])

    def _simulated(self, job: Job) -> Row:
        return self.runs.row(replace(job, method="simulated", points=1))

    def _miniature(self, job: Job) -> Row:
        scale = self.search_steps / self.base.steps
        job = replace(job, steps=self.search_steps, points=1)
        if job.preset:
            interval = math.ceil(scale * SyncSettings().interval_steps)
            return self._simulated(replace(job, pace_seconds=job.pace_seconds / scale, interval_steps=interval))
        turn_steps = max(1, round(scale * Streaming.parse(job.method).interval_steps / job.layers))
        job = _with(job, "interval_steps", job.layers * turn_steps)
        # The loss of torchft does not depend on time.
        return self.runs.row(replace(job, pace_seconds=0.0, megabits=0.0, milliseconds=0.0))


def _with(job: Job, key: str, value: Any) -> Job:
    """Change one setting of torchft."""
    return replace(job, method=Streaming.parse(job.method)._replace(**{key: value}).method)


class Kind(NamedTuple):
    label: str
    group: str
    measure: Callable[[Study], Row]
    untimed: Callable[[Study], object] | None = None
    """The part of the row that may share the cores with other runs."""


def _methods(suffix: str, label: str, **variant: Any) -> dict[str, Kind]:
    """Return the rows of one machine, data parallel and isles, for one length."""
    alone, parallel = partial(Study.alone, **variant), partial(Study.data_parallel, **variant)
    isles, search = partial(Study.isles, **variant), partial(Study.isles_job, **variant)
    return {
        f"alone{suffix}": Kind(f"One machine{label}", "baselines", alone, alone),
        f"data-parallel{suffix}": Kind(f"Data parallel{label}", "baselines", parallel, parallel),
        f"isles{suffix}": Kind(f"isles{label}", "ours", isles, search),
    }


_torchft_fast = partial(Study.torchft, link_factor=CONTROL_FACTOR)
_alone_muon = partial(Study.alone, optimizer=MUON)
ROWS: Final = {
    **_methods("", ""),
    "data-parallel-2": Kind("Data parallel, second seed", "baselines", partial(Study.data_parallel, repeat=1)),
    "isles-2": Kind("isles, second seed", "ours", partial(Study.isles, repeat=1)),
    "rough": Kind("isles, rough fleet", "ours", Study.rough),
    "preset": Kind(f"isles, `--preset {PRESET}`", "ours", Study.preset),
    "torchft": Kind("torchft", "peers", Study.torchft),
    "torchft-fast": Kind("torchft, faster link", "peers", _torchft_fast),
    "torchft-half": Kind("torchft, faster link, half the rate", "peers", partial(_torchft_fast, rate_factor=0.5)),
    "alone-muon": Kind("One machine, Muon", "baselines", _alone_muon, _alone_muon),
    **_methods("-shorter", ", shorter run", fraction=SHORTER),
}
FLEETS: Final = ("isles", "rough", "isles-shorter")
"""The rows that are also compared with the best single machine."""
