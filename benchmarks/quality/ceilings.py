"""The worst accepted results of the published rows. Lower a ceiling when its figure improves."""

import statistics
from collections.abc import Iterator
from typing import Final

from benchmarks.convergence.results import Results
from benchmarks.measure.limits import Limit
from benchmarks.quality.cases import DATA_PARALLEL, ISLES, SITES, Trial, Workload, missing, sweep

UNCHANGED: Final = ", unchanged rate"
"""Marks a row in which isles has data parallel's best rate instead of its own."""
RATIOS: Final = {
    "gpt-adamw-2": {ISLES: 0.96},
    "gpt-adamw-4": {ISLES: 1.00},
    "gpt-muon-4": {ISLES: 1.07},
    "code-adamw-1": {ISLES: 1.02},
    "code-adamw-4": {ISLES: 1.00},
    "code-adamw-16": {ISLES: 1.05},
    "code-adamw-16-beta0.6": {ISLES: 1.03},
    "code-adamw-16-beta0.3": {ISLES: 1.03},
    "code-adamw-32": {ISLES: 1.08},
    "code-adamw-32-beta0.6": {ISLES: 1.06},
    "wide-adamw-4": {ISLES: 1.00},
    "wider-adamw-4": {ISLES: 1.04},
    "images-adamw-4": {ISLES: 0.99},
    "skewed-adamw-4": {ISLES: 1.14, ISLES + UNCHANGED: 1.18, SITES: 1.13, SITES + UNCHANGED: 1.15},
    "adapters-adamw-4": {ISLES: 1.03, ISLES + UNCHANGED: 1.05},
    "lora-adamw-4": {ISLES: 1.03},
    "full-adamw-4": {ISLES: 1.01},
}
"""Workload -> row -> the highest loss, relative to that of data parallel at its best rate.

Most are about 0.02 above the worst published figure, since rounding alone moves a loss by 1 %.
"""
LOSSES: Final = {
    "low-rank-sgd-4": 0.000110,
    "wide-low-rank-sgd-4": 0.000115,
    "wide-low-rank-adamw-4": 0.00055,
    "sine-adamw-4": 0.0135,
    "table-adamw-4": 0.0110,
    "converged-adamw-4": 0.0106,
    "full-rank-sgd-4": 0.000106,
    "factorisation-adamw-4": 0.0118,
    "masked-adamw-4": 0.0106,
    "experts-adamw-4": 0.165,
}
"""Synthetic problem -> the highest loss of isles."""


def loss_ceiling(before: float, alone: float, slack: float) -> float:
    """Return the highest loss to accept: `slack` of the way from one process's on equal examples back to the start."""
    return alone + slack * (before - alone)


def compare(workload: Workload, results: Results) -> Iterator[Limit]:
    """Yield each row of isles with its ceiling, if the workload's runs are complete."""
    if ISLES not in workload.methods or any(missing(workload, results)):
        return
    _, best = sweep(workload, results)

    def mean_loss(row: str) -> float:
        method = row.removesuffix(UNCHANGED)
        losses = results.losses(Trial(workload, method, best[method if method == row else DATA_PARALLEL]).key)
        return statistics.fmean(losses[seed] for seed in workload.seeds)

    if workload.name in LOSSES:
        yield Limit(f"{workload.name}: the loss", mean_loss(ISLES), below=LOSSES[workload.name])
    else:
        for row, ceiling in RATIOS[workload.name].items():
            ratio = mean_loss(row) / mean_loss(DATA_PARALLEL)
            yield Limit(f"{workload.name}, {row}: the loss over data parallel's", ratio, below=ceiling)
