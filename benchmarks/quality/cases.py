"""The rows of the quality benchmark, and the runs that each one still needs."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from benchmarks.convergence.results import Results

if TYPE_CHECKING:
    from benchmarks.convergence.simulator import Machine, RoundTime

DATA_PARALLEL: Final = "data parallel"
ISLES: Final = "isles"
FIXED: Final = "fixed settings"
UNWHITENED: Final = "isles without whitening"
UNSCALED: Final = "isles without step scaling"
NARROW: Final = "isles without wide whitening"
SITES: Final = "isles with site weights"
SMALL_BATCH: Final = "isles with a quarter of the batch"
AVERAGING: Final = "federated averaging"

SCAVENGING: Final = "scavenging"
REPLACEMENT: Final = "replacement"
RESTART: Final = "restart"
SHARED_LINK: Final = "shared-link"
BETA1: Final = 0.9
"""The trainer's default."""
SWEEP_SEED: Final = 1
EXTENSIONS_MAX: Final = 2
"""Doublings or halvings by which a sweep grows while a method's best rate is at its edge."""


@dataclass(frozen=True)
class Sources:
    """The data and the pretrained model."""

    text: Path | None
    fine_tuning_text: Path | None
    model: str
    images: Path
    code: Path | None = None
    """Folder of the text for the GPTs on code. None for Python's standard library."""


@dataclass(frozen=True)
class Workload:
    """A model, its data and its learners. All methods share its tokens, rates and seeds."""

    data: str
    """One of the names that `run.py` describes."""
    rate: float
    """Data parallel's best learning rate, as far as it is known, and the centre of the sweep."""
    optimizer: str = "adamw"
    num_learners: int = 4
    num_steps: int = 600
    methods: tuple[str, ...] = (DATA_PARALLEL, ISLES)
    seeds: tuple[int, ...] = (2, 3, 4)
    """Seeds of the comparison. They exclude the sweep's, on which the best rate also had the best luck."""
    is_swept: bool = True
    """Without a sweep, all methods use `rate`."""
    disturbance: str = ""
    """`unequal`: the slowest learner takes four times as long as the fastest. `outage`: one is killed and returns.
    `scavenging`: more learners take part in the middle of the run. `replacement`: each is replaced several times.
    `restart`: all but the first are away for a while, late in the run. `shared-link`: all but the first share a link,
    and their measurements arrive late."""
    beta1: float = BETA1
    """Setting of the GPT's optimizer."""
    weight_decay: float | None = None
    """The same. None for the trainer's default."""
    batch_size: int = 0
    """Rows in a step of a small GPT or a synthetic problem; 0 for its usual number."""
    round_time: RoundTime | None = None
    """None for rounds of one step."""
    machines: tuple[Machine, ...] = ()
    """One for each learner, if they differ. The outer then screens their contributions."""
    outer_away: tuple[float, float] = (0, 0)
    sync: tuple[tuple[str, int], ...] = ()
    """Sync settings besides the method's."""
    label: str = ""
    """Replaces the derived name, which omits the six fields above."""

    @property
    def is_fine_tuning(self) -> bool:
        return self.data in ("lora", "full")

    @property
    def name(self) -> str:
        beta1 = "" if self.beta1 == BETA1 else f"beta{self.beta1:g}"
        parts = self.data, self.optimizer, str(self.num_learners), self.disturbance, beta1
        return self.label or "-".join(filter(None, parts))

    @property
    def key(self) -> str:
        return f"{self.name}, {self.num_steps} steps"

    def shortened(self) -> Workload:
        return replace(self, num_steps=12, seeds=self.seeds[:1])


def problem(data: str, rate: float, optimizer: str = "adamw", *more_methods: str) -> Workload:
    methods = (DATA_PARALLEL, ISLES, FIXED, UNWHITENED, *more_methods)
    return Workload(data, rate, optimizer, num_steps=300, methods=methods, is_swept=False)


FOR_CHOOSING: Final = (
    Workload("gpt", 0.004),
    Workload("gpt", 0.016, "muon"),
    Workload("code", 0.008),
    Workload("code", 0.008, num_learners=16, seeds=(2,), is_swept=False),
    *(Workload("code", 0.008, num_learners=16, seeds=(2,), is_swept=False, beta1=beta1) for beta1 in (0.6, 0.3)),
    Workload("wide", 0.002, seeds=(2,), is_swept=False),
    Workload("wider", 0.001, num_steps=300, methods=(DATA_PARALLEL, ISLES, NARROW), seeds=(2,), is_swept=False),
    Workload("images", 0.008),
    problem("low-rank", 0.6, "sgd"),
    problem("wide-low-rank", 4.8, "sgd", NARROW),
    problem("wide-low-rank", 0.02, "adamw", NARROW),
    problem("sine", 0.02),
    problem("table", 0.02),
    problem("converged", 0.002),
)
"""The workloads on which the automatic rules may be tuned."""
HELD_OUT: Final = (
    Workload("gpt", 0.008, num_learners=2),
    Workload("code", 0.008, num_learners=32, seeds=(2,), is_swept=False),
    Workload("code", 0.008, num_learners=32, seeds=(2,), is_swept=False, beta1=0.6),
    Workload("skewed", 0.008, methods=(DATA_PARALLEL, ISLES, SITES)),
    Workload("adapters", 0.008, methods=(DATA_PARALLEL, ISLES, UNWHITENED)),
    Workload("lora", 0.004, num_steps=64),
    Workload("full", 5e-5, num_steps=40, seeds=(2,), is_swept=False),
    problem("full-rank", 0.6, "sgd"),
    problem("factorisation", 0.03),
    problem("masked", 0.01),
    problem("experts", 0.01),
)
"""The workloads that run only once the rules are fixed."""
ALONE: Final = (
    Workload("code", 0.004, num_learners=1, seeds=(2,), is_swept=False),
    *(
        Workload("code", 0.004, num_learners=1, num_steps=steps, methods=(DATA_PARALLEL,), seeds=(2,), is_swept=False)
        for steps in (1500, 4000, 12000)
    ),
)
"""One machine, for ever more steps. Speed-ups are read from its losses."""
WORKLOADS: Final = (*FOR_CHOOSING, *HELD_OUT, *ALONE)


class Trial(NamedTuple):
    """One training run."""

    workload: Workload
    method: str
    rate: float
    seed: int = SWEEP_SEED

    @property
    def key(self) -> str:
        """Its name in the results file, without the seed."""
        return f"{self.workload.key}, {self.method}, rate {self.rate:g}"

    def is_in(self, results: Results) -> bool:
        return self.seed in results.losses(self.key)


def sweep(workload: Workload, results: Results) -> tuple[list[float], dict[str, float]]:
    """Return the rates that all methods try, and each method's best one. There is none while runs are missing."""
    if not workload.is_swept:
        return [], dict.fromkeys(workload.methods, workload.rate)
    rates = [workload.rate / 2, workload.rate, workload.rate * 2]
    while all(Trial(workload, method, rate).is_in(results) for method in workload.methods for rate in rates):
        best = {
            method: min((results.losses(Trial(workload, method, rate).key)[SWEEP_SEED], rate) for rate in rates)[1]
            for method in workload.methods
        }
        if len(rates) == 3 + EXTENSIONS_MAX or not {rates[0], rates[-1]} & {*best.values()}:
            return rates, best
        rates = [rates[0] / 2, *rates] if rates[0] in best.values() else [*rates, rates[-1] * 2]
    return rates, {}


def compared(workload: Workload, best: dict[str, float]) -> list[tuple[str, float]]:
    """List each method at its best rate. With four learners, add isles at data parallel's rate."""
    has_baseline = DATA_PARALLEL in best and workload.num_learners == 4
    unchanged = [(method, best[DATA_PARALLEL]) for method in (ISLES, SITES) if has_baseline and method in best]
    return list(dict.fromkeys([*best.items(), *unchanged]))


def steps_to_reach(loss: float, curve: Sequence[tuple[float, float]]) -> float | None:
    """Interpolate the steps for `loss` between (steps, loss) pairs, on logarithmic axes. None if it is outside them."""
    for (fewer, higher), (more, lower) in pairwise(curve):
        if lower <= loss <= higher and lower < higher:
            return float(fewer * (more / fewer) ** (math.log(higher / loss) / math.log(higher / lower)))
    return None


def missing(workload: Workload, results: Results) -> Iterator[Trial]:
    """Yield the runs that can start now. Their results may call for more."""
    rates, best = sweep(workload, results)
    trials = [Trial(workload, method, rate) for rate in rates for method in workload.methods]
    trials += [Trial(workload, *row, seed) for seed in workload.seeds for row in compared(workload, best)]
    return (trial for trial in trials if not trial.is_in(results))
