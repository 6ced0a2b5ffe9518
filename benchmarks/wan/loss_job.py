"""The settings of one training run of `loss.py`."""

from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

from benchmarks.wan.links import Shape

Result = dict[str, Any]

ADAMW: Final = "adamw"
MUON: Final = "muon"
OPTIMIZERS: Final = (ADAMW, MUON)
MUON_COST: Final = 3
"""A step with Muon takes up to this many times the CPU time of one with AdamW."""
TORCHFT: Final = "torchft:"
ROUGH_SPEEDS: Final = (1.0, 1.0, 0.5, 0.25)
MARKS: Final = (1 / 3, 1 / 2, 2 / 3)
"""The progress at which a rough run loses a worker, the status is read, and a rough run loses its broker."""


class RunError(Exception):
    """A run gave no valid result."""


class Streaming(NamedTuple):
    """A setting of torchft's Streaming DiLoCo."""

    interval_steps: int
    rate: float
    momentum: float
    alpha: float
    """Weight of the local parameters when a fragment's outer step arrives."""
    link_factor: float = 1.0
    """A link of four times the rate stands in for its 8-bit all-reduce, which needs a GPU."""

    @classmethod
    def parse(cls, method: str) -> Self:
        """Read `torchft:H,RATE,MOMENTUM,ALPHA[,LINK_FACTOR]`. Raises ValueError for other text."""
        interval, *others = method.removeprefix(TORCHFT).split(",")
        if not method.startswith(TORCHFT) or len(others) not in (3, 4):
            raise ValueError(method)
        return cls(int(interval), *map(float, others))

    @property
    def method(self) -> str:
        return TORCHFT + ",".join(f"{value:g}" for value in self)

    def __str__(self) -> str:
        return f"H = {self.interval_steps}, outer {self.rate:g} / {self.momentum:g}, alpha {self.alpha:g}"


@dataclass(frozen=True)
class Job:
    """One run. The defaults are those of the full size."""

    method: str = "isles"
    """`isles`, `simulated` for isles on the virtual clock, `pooled` for all batches in one process, or `torchft:...`"""
    learners: int = 4
    steps: int = 1600
    """Steps per learner. With isles, all learners draw on one budget of `learners * steps`."""
    pace_seconds: float = 0.5
    """A step takes about 0.13 CPU seconds. With coding, merges and the links, a run then uses 1.2 cores."""
    megabits: float = 2.0
    """The broker's link then needs 16 steps for three deltas of 0.7 MB, and sets H above 20. 0 is no limit."""
    milliseconds: float = 80.0
    optimizer: str = ADAMW
    rate: float = 0.001
    weight_decay: float = 0.1
    seed: int = 2
    text: str = ""
    library: str = "/usr/lib/python3.11"
    """The standard library that is the text, unless there is a file. That of this Python if empty."""
    vocabulary: int = 0
    """Word pieces of a GPT with a tied table, which reads random windows of the library. 0 is the byte-level GPT."""
    layers: int = 5
    width: int = 256
    heads: int = 4
    context: int = 64
    points: int = 16
    """Validations, the final one included."""
    preset: str = ""
    interval_steps: int = 0
    """A fixed H; 0 leaves it unset."""
    is_rough: bool = False
    repeat: int = 0
    """Counts the runs of one job. Those of real processes differ by their timing."""

    @property
    def shape(self) -> Shape:
        factor = Streaming.parse(self.method).link_factor if self.method.startswith(TORCHFT) else 1
        return Shape(1e6 * self.megabits * factor, self.milliseconds / 1000)

    @property
    def is_one_process(self) -> bool:
        return self.method in ("pooled", "simulated")

    @property
    def timeout_seconds(self) -> float:
        """The time of all learners' steps in sequence, at no less than the full size's pace, and ten minutes."""
        cost = MUON_COST if self.optimizer == MUON else 1
        return cost * self.learners * self.steps * max(self.pace_seconds, Job.pace_seconds) + 600

    def pace_at(self, site: int) -> float:
        speed = ROUGH_SPEEDS[site % len(ROUGH_SPEEDS)] if self.is_rough else 1
        return self.pace_seconds / speed
