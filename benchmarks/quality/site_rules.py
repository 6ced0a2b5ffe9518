"""Try three rules for sites whose data differ, on the virtual clock. None of them is part of isles.

    .venv/bin/python -P benchmarks/quality/site_rules.py --texts A.txt B.txt ... [--only CASE] [--seeds 2 3 4]

ahead    A learner trains from a point beyond each version, by half of that version's change. It never sends the offset.
moments  The outer scales each value of a delta by the root of its learner's second moment, relative to all learners'.
         It knows only the means of that moment over rows and columns. Here they are exact, and cost no traffic.
prior    While it trains, a site adds half the logarithm of its label frequencies to a classifier's logits.

The GPTs have one layer, and the sites get the texts in turn. All runs have site weights.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.convergence.measurement import configure_process
from benchmarks.convergence.simulator import Learner, Open, Vector, shards_of
from benchmarks.measure.host import announce
from benchmarks.quality.cases import SITES, Workload
from benchmarks.quality.images import SIDE, SKEW, ImageBatches, ImageTask
from benchmarks.quality.training import SYNC, features_of, gpt_task, timing_of
from benchmarks.quality.weighted_sites import WeightedSimulator
from isles.outer.rounds.merge_record import ACCEPT_ALL
from isles.outer.screening.outliers import OutlierDecision
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.base import Task

CASES: Final = {
    "MLP, skewed labels": Workload("mlp", 0.002),
    "GPT, unequal sites": Workload("gpt", 0.008, num_steps=300, disturbance="unequal"),
    "GPT, an outage": Workload("gpt", 0.008, num_steps=300, disturbance="outage"),
    "GPT, 16 learners": Workload("gpt", 0.008, num_learners=16, num_steps=150),
    "GPT, 32 learners": Workload("gpt", 0.008, num_learners=32, num_steps=100),
    "GPT, width 256": Workload("wide", 0.002, num_steps=150),
    "GPT, Muon": Workload("gpt", 0.016, "muon", num_steps=300),
}
RULES: Final = ("ahead", "moments", "prior")
UNEQUAL_SIZES: Final = (1, 2, 3, 4)
"""The fastest site is the smallest."""
FLOOR: Final = 1e-30


class AheadSimulator(WeightedSimulator):
    def apply(self, learner: Learner, fragment: int) -> None:
        pending, has_own_work = learner.deltas[fragment], learner.arrived[fragment][2]
        previous = pending.anchor
        super().apply(learner, fragment)
        if has_own_work:  # the residual keeps the offset out of the next delta, and the next version removes it
            pending.residual = offset = np.divide(pending.anchor - previous, 2, dtype=np.float32)
            learner.theta[fragment] += offset


class MomentsSimulator(WeightedSimulator):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.moments: dict[tuple[str, int], Vector] = {}

    def contribute(self, learner: Learner, fragment: int) -> Open:
        parts = []
        for place in self.manifest.slices(fragment):
            tensor = self.fleet.models[learner.member].get_parameter(place.name)
            moment = learner.optimizer.state[tensor]["exp_avg_sq"].reshape(len(tensor), -1) + FLOOR
            parts.append(torch.outer(moment.mean(1), moment.mean(0) / moment.mean()).flatten())
        self.moments[learner.name, fragment] = (torch.cat(parts) + FLOOR).numpy()
        return super().contribute(learner, fragment)

    def merge(self, now: float, fragment: int, decision: OutlierDecision = ACCEPT_ALL) -> None:
        pending = self.rounds[fragment].pending
        sizes = {learner.name: self.sizes[learner.member] for learner in self.learners if learner.name in pending}
        mean = np.average([self.moments[name, fragment] for name in sizes], axis=0, weights=list(sizes.values()))
        for name, sent in pending.items():  # the learner keeps `sent`, and is credited with that
            scale = np.sqrt(self.moments[name, fragment] / mean, dtype=np.float32)
            pending[name] = Open(sent.contribution, sent.decoded * scale)
        super().merge(now, fragment, decision)


@dataclass
class TextsTask:
    """One task for each site. They differ only in their text."""

    tasks: Sequence[Task]
    sizes: Sequence[int]

    def __getattr__(self, name: str) -> Any:
        return getattr(self.tasks[0], name)

    def batches(self, shards: Mapping[int, int], seed: int) -> Any:
        site = min(shards) // len(shards)
        task = self.tasks[site]
        own = shards_of(self.tasks[:site].count(task), NUM_SHARDS // self.tasks.count(task))
        return task.batches(own, seed)

    def validation_loss(self, model: nn.Module) -> float:
        losses = {task: task.validation_loss(model) for task in set(self.tasks)}
        return statistics.fmean([losses[task] for task in self.tasks], self.sizes)


class MlpTask(ImageTask):
    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        hidden = (nn.Linear(SIDE * SIDE, 128), nn.ReLU(), nn.Linear(128, 64), nn.ReLU())
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, 10))


class BatchesWithCounts(ImageBatches):
    def next_batch(self) -> Any:
        return *super().next_batch(), self.labels.bincount(minlength=10)


class PriorTask(MlpTask):
    def batches(self, shards: Mapping[int, int], seed: int) -> ImageBatches:
        own = super().batches(shards, seed)
        return BatchesWithCounts(own.images, own.labels)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if len(batch) == 2:  # validation
            return super().loss(model, batch)
        images, labels, counts = batch
        return functional.cross_entropy(model(images / 127.5 - 1) + 0.5 * torch.log(counts + 1), labels)


def train(workload: Workload, rule: str, seed: int, texts: Sequence[Path], images: Path) -> float:
    count = workload.num_learners
    sizes = UNEQUAL_SIZES if workload.disturbance == "unequal" else (1,) * count
    task: Any
    if workload.data == "mlp":
        task = (PriorTask if rule == "prior" else MlpTask)(images, LearningRateSchedule(workload.rate), count, SKEW)
    else:
        width = 256 if workload.data == "wide" else 64
        tasks = [
            gpt_task(text, workload.rate, workload.optimizer, width, layers=1, validation_windows=128) for text in texts
        ]
        task = TextsTask([tasks[site % len(tasks)] for site in range(count)], sizes)
    kind = {"ahead": AheadSimulator, "moments": MomentsSimulator}.get(rule, WeightedSimulator)
    options = {"num_learners": count, "num_steps": workload.num_steps, "seed": seed, **timing_of(workload)}
    return float(kind(task, SYNC[SITES], sizes=sizes, features=features_of(SITES), **options).run())


def applies(rule: str, workload: Workload) -> bool:
    return {"ahead": True, "moments": workload.optimizer == "adamw", "prior": workload.data == "mlp"}[rule]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--texts", type=Path, nargs="+", required=True, help="text files of different kinds")
    parser.add_argument("--images", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
    parser.add_argument("--only", default="", help="part of a case's name")
    parser.add_argument("--seeds", type=int, nargs="+", default=[2, 3, 4])
    arguments = parser.parse_args()
    configure_process()
    announce()

    def mean_loss(workload: Workload, rule: str) -> float:
        losses = [train(workload, rule, seed, arguments.texts, arguments.images) for seed in arguments.seeds]
        return statistics.fmean(losses)

    print(f"| Case | Loss | {' | '.join(RULES)} |\n" + "|---" * 5 + "|")
    for name, workload in CASES.items():
        if arguments.only in name:
            plain = mean_loss(workload, "")
            cells = [
                f"{100 * (mean_loss(workload, rule) / plain - 1):+.1f} %" if applies(rule, workload) else ""
                for rule in RULES
            ]
            print(f"| {name} | {plain:.3f} | {' | '.join(cells)} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
