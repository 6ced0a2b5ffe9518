"""Measure whether a site's influence follows its data or its hardware, on the virtual clock.

Sites classify noisy points, and each sees mostly two of eight classes or, with two sites, mostly four. The reference is
one machine that trains on the mixture of the sites' data, in proportion to their sizes.
"""

import argparse
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.convergence.simulator import SHARDS_EACH, Learner, Simulator
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core.pacing import plan_paces
from isles.proto.messages import LearnerInfo
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import PRIVATE_SITES, merge_features
from isles.proto.run.record import SyncSettings
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.base import Task

CLASSES: Final = 8
WIDTH: Final = 16
BATCH_SIZE: Final = 32
CENTRES: Final = torch.randn(CLASSES, 4, WIDTH, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class Site:
    size: int
    speed: float = 1.0
    num_workers: int = 1


CASES: Final = {
    "equal": (Site(1), Site(1)),
    "4:1 speeds": (Site(1, 4), Site(1)),
    "small site 8 times as fast": (Site(1, 8), Site(3)),
    "large site 8 times as fast": (Site(3, 8), Site(1)),
    "3:1 sizes": (Site(3), Site(1)),
    "three workers against one": (Site(1, num_workers=3), Site(1)),
    "four sites, smallest 10 times as fast": (Site(1, 10), Site(3), Site(6), Site(7)),
}


def class_shares(site: int, num_sites: int) -> Tensor:
    shares = 1 + 8 * torch.eye(num_sites).repeat_interleave(CLASSES // num_sites, dim=1)[site]
    return shares / shares.sum()


class Points:
    """An endless stream of one site's examples."""

    def __init__(self, shares: Tensor, seed: int) -> None:
        self._shares = shares
        self._source = torch.Generator().manual_seed(seed)

    def next_batch(self, size: int = BATCH_SIZE) -> tuple[Tensor, Tensor]:
        labels = torch.multinomial(self._shares, size, replacement=True, generator=self._source)
        centres = CENTRES[labels, torch.randint(4, (size,), generator=self._source)]
        return centres + torch.randn(size, WIDTH, generator=self._source), labels


class SitesTask:
    """The members of a task that the simulator uses."""

    tokens_per_batch = BATCH_SIZE
    gradient_norm_max = 0.0

    def __init__(self, sites: Sequence[Site], *, uses_sgd: bool) -> None:
        self.sites = sites
        self.site_of = [number for number, site in enumerate(sites) for _ in range(site.num_workers)]
        self._uses_sgd = uses_sgd
        self.schedule = LearningRateSchedule(0.1 if uses_sgd else 3e-3)

    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(WIDTH, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, CLASSES))

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        kind = torch.optim.SGD if self._uses_sgd else torch.optim.AdamW
        return kind(model.parameters(), lr=self.schedule.peak)

    def batches(self, shards: Mapping[int, int], seed: int) -> Points:
        worker = min(shards) // SHARDS_EACH
        return Points(class_shares(self.site_of[worker], len(self.sites)), 1000 * seed + worker)

    def loss(self, model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
        return functional.cross_entropy(model(batch[0]), batch[1])

    @torch.no_grad()
    def site_losses(self, model: nn.Module) -> list[float]:
        streams = [Points(class_shares(site, len(self.sites)), site) for site in range(len(self.sites))]
        return [float(self.loss(model, points.next_batch(8192))) for points in streams]

    def validation_loss(self, model: nn.Module) -> float:
        return statistics.fmean(self.site_losses(model), [site.size for site in self.sites])


class SitesSimulator(Simulator):
    """Gives each learner its site's speed and weight, and the pace that a broker would."""

    def __init__(
        self, task: SitesTask, *, num_steps: int, seed: int, is_weighted: bool, is_paced: bool = False
    ) -> None:
        self.sites_task = task
        step_seconds: dict[str, dict[str, float]] = {}
        for worker, number in enumerate(task.site_of):
            step_seconds.setdefault(f"site-{number}", {})[str(worker)] = 1 / task.sites[number].speed
        sizes = {f"site-{number}": site.size for number, site in enumerate(task.sites)}
        self._paces = plan_paces(step_seconds, sizes, RoutingSettings().max_site_slowdown if is_paced else 1)
        super().__init__(
            cast(Task, task),
            SyncSettings(),
            num_learners=len(task.site_of),
            num_steps=num_steps // len(task.site_of),
            seed=seed,
            spread=0.0,
            features=merge_features((*AUTOMATIC, *[PRIVATE_SITES] * is_weighted)),
        )

    def _site(self, worker: int) -> Site:
        return self.sites_task.sites[self.sites_task.site_of[worker]]

    def make_learner(self, number: int, step_time: float) -> Learner:
        pace = self._paces.get(str(number))
        return super().make_learner(number, pace.step_seconds if pace else step_time / self._site(number).speed)

    def info_of(self, learner: Learner) -> LearnerInfo:
        name = f"site-{self.sites_task.site_of[learner.member]}"
        return super().info_of(learner).changed(site=name, site_weight=float(self._site(learner.member).size))


def train_sites(task: SitesTask, num_steps: int, seed: int, *, is_weighted: bool) -> list[float]:
    """Return the final model's loss at each site, after `num_steps` steps in all."""
    simulator = SitesSimulator(task, num_steps=num_steps, seed=seed, is_weighted=is_weighted)
    simulator.run()
    return task.site_losses(simulator.fleet.models[0])


def train_pooled(task: SitesTask, num_steps: int, seed: int) -> list[float]:
    """Return the same losses for one machine with all data."""
    shares: Any = sum(site.size * class_shares(number, len(task.sites)) for number, site in enumerate(task.sites))
    model, points = task.build_model(seed), Points(shares, seed + 100)
    optimizer = task.make_optimizer(model)
    for step in range(num_steps):
        optimizer.param_groups[0]["lr"] = task.schedule.at(step / num_steps)
        optimizer.zero_grad()
        task.loss(model, points.next_batch()).backward()
        optimizer.step()
    return task.site_losses(model)


def describe(task: SitesTask, runs: Sequence[Sequence[float]]) -> str:
    """Format the weighted loss and each site's loss, as means over the runs."""
    means = [statistics.fmean(losses) for losses in zip(*runs, strict=True)]
    each = " ".join(f"{mean:.3f}" for mean in means)
    return f"{statistics.fmean(means, [site.size for site in task.sites]):.3f} ({each})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=1200, help="steps of all workers together")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--sgd", action="store_true", help="use SGD instead of AdamW")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    seeds, steps = range(1, arguments.seeds + 1), arguments.steps
    print("case | weighted loss (loss at each site): pooled | by tokens | by sites | paced")
    for name, sites in CASES.items():
        task = SitesTask(sites, uses_sgd=arguments.sgd)
        cells = [describe(task, [train_pooled(task, steps, seed) for seed in seeds])]
        for is_weighted, is_paced in ((False, False), (True, False), (True, True)):
            losses, durations = [], []
            for seed in seeds:
                simulator = SitesSimulator(task, num_steps=steps, seed=seed, is_weighted=is_weighted, is_paced=is_paced)
                simulator.run()
                losses.append(task.site_losses(simulator.fleet.models[0]))
                durations.append(simulator.duration)
            cells.append(f"{describe(task, losses)}, time {statistics.fmean(durations):.0f}")
        print(name, *cells, sep=" | ", flush=True)


if __name__ == "__main__":
    main()
