"""The cases of `rounds.py`."""

from dataclasses import dataclass, replace
from typing import Final

from benchmarks.wan.links import Shape

RUN_SECONDS: Final = 450.0
"""The budget is that of a run of this length, as in `long_run.py`, so that the rules see no short run."""


@dataclass(frozen=True)
class Case:
    """One fleet. The first worker is at the broker's site. The defaults are those of `long_run.py`."""

    layers: int = 4
    width: int = 64
    lora_rank: int = 0
    """If set, the model is an adapter of two square matrices in each layer, instead of the GPT."""
    workers: int = 4
    pace_seconds: float = 0.1
    megabits: float = 0.5
    broker_factor: float = 1.0
    """The rate of the broker's link over that of the others."""
    milliseconds: float = 80.0
    has_relay: bool = False
    """Whether all other workers share one site, and a relay."""
    fragments: int = 0
    """0 leaves the count to isles."""
    seconds: float = 60.0

    @property
    def num_sites(self) -> int:
        return self.site_of(self.workers - 1) + 1

    @property
    def shapes(self) -> list[Shape]:
        factors = [self.broker_factor] + [1.0] * (self.num_sites - 1)
        return [Shape(1e6 * self.megabits * factor, self.milliseconds / 1000) for factor in factors]

    @property
    def budget_steps(self) -> int:
        """Steps of all workers. The measurement ends long before the budget does."""
        return round(self.workers * max(RUN_SECONDS, 2 * self.seconds) / self.pace_seconds)

    def site_of(self, worker: int) -> int:
        return min(worker, 1) if self.has_relay else worker


def worker_name(worker: int) -> str:
    return f"l{worker}"


CASES: Final = {
    "small": Case(),
    "lora": Case(layers=24, width=896, lora_rank=16, pace_seconds=0.05, megabits=20, milliseconds=200),
    "large": Case(layers=10, width=504, pace_seconds=0.25, megabits=200),
    "many": Case(workers=16, broker_factor=5),  # each worker has the same share of the broker's link as in `small`
    "relay": Case(has_relay=True),
}
SHORT: Final = replace(CASES["small"], layers=1, workers=2, pace_seconds=0.02, megabits=20, milliseconds=20, seconds=4)
