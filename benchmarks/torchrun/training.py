"""The training loops of both systems, which share the model, the data and the padded step.

torchrun runs this file as its training script.
"""

import json
import signal
import sys
import time
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Final, Self

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_

from benchmarks.convergence.simulator import shards_of
from benchmarks.quality.training import gpt_task
from benchmarks.torchrun.accounting import Journal
from benchmarks.torchrun.plan import Plan
from isles import Learner
from isles.proto.run.record import Budget
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.trainer.tasks.base import Task

POINTS: Final = 25
"""Points of a loss curve, unless that leaves fewer than ten steps between them."""
GLOO_SECONDS: Final = 2.0
"""How long a rank waits for a peer. It matters if the peer is killed before it connects; the default is 30 minutes."""
POLL_SECONDS: Final = 0.02
CHECKPOINTS_TIMED: Final = 21


@dataclass(frozen=True)
class Job:
    """One machine's part in a run."""

    plan: Plan
    folder: str
    """Shared by all machines."""
    machine: int
    broker: str
    checkpoint_steps: int

    @property
    def journal(self) -> Journal:
        return Journal(Path(self.folder), self.machine)

    @property
    def log(self) -> Path:
        return Path(self.folder) / f"machine-{self.machine}.log"

    def text(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_text(cls, text: str) -> Self:
        fields = json.loads(text)
        return cls(Plan(**fields.pop("plan")), **fields)


def task_of(plan: Plan) -> Task:
    return gpt_task(Path(plan.text) if plan.text else None, plan.rate, "adamw")


class Objective(nn.Module):
    """The model with the task's loss as its forward pass, so that DDP can wrap it."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        super().__init__()
        self._task, self.model = task, model

    def forward(self, batch: object) -> torch.Tensor:
        return self._task.loss(self.model, batch)


class Trainer:
    """One training process. After the run has begun, creating it takes `start_seconds`."""

    def __init__(self, job: Job) -> None:
        started_at = time.monotonic() + job.plan.start_seconds
        self._job, self.folder = job, Path(job.folder)
        self.journal = job.journal
        self.task = task_of(job.plan)
        self.model = self.task.build_model(job.plan.seed)
        self.optimizer = self.task.make_optimizer(self.model)
        self.objective: nn.Module = Objective(self.task, self.model)
        self._batches = self.task.batches(shards_of(job.machine, NUM_SHARDS // job.plan.machines), job.plan.seed)
        for _ in range(self.journal.count("step")):
            self._batches.next_batch()
        self._point = 0
        if self.has_run_begun():
            time.sleep(max(0.0, started_at - time.monotonic()))

    def has_run_begun(self) -> bool:
        return (self.folder / "begun").exists()

    def wait_for_the_run(self) -> None:
        while not self.has_run_begun():
            time.sleep(POLL_SECONDS)

    def step(self, progress: float) -> None:
        """Train on one batch. The padding includes DDP's all-reduce, as if that overlapped perfectly."""
        ends_at = time.monotonic() + self._job.plan.pace_seconds
        for group in self.optimizer.param_groups:
            group["lr"] = self.task.schedule.at(progress)
        self.objective(self._batches.next_batch()).backward()
        clip_grad_norm_(self.model.parameters(), self.task.gradient_norm_max)
        self.optimizer.step()
        self.optimizer.zero_grad()
        time.sleep(max(0.0, ends_at - time.monotonic()))
        self.journal.add("step")

    def is_point_due(self, progress: float) -> bool:
        """Return whether the first machine should save a point of the loss curve now."""
        num_points = max(1, min(POINTS, self._job.plan.steps // 10))
        before, self._point = self._point, max(self._point, int(progress * num_points))
        return self._job.machine == 0 and self._point > before

    def save_point(self) -> None:
        """Save the parameters under the present time. They are evaluated after the run."""
        parameters = {name: tensor.detach() for name, tensor in self.model.named_parameters()}
        save_file(parameters, self.folder / "point.partial")
        (self.folder / "point.partial").replace(self.folder / f"{time.monotonic()}.point")


def loss_curve(plan: Plan, folder: Path, begun: float) -> list[tuple[float, float]]:
    """Evaluate the saved points, and return their seconds and validation losses."""
    task = task_of(plan)
    model = task.build_model(plan.seed)
    curve = []
    for path in folder.glob("*.point"):
        _load_parameters(model, load_file(path))
        curve.append((float(path.stem) - begun, task.validation_loss(model)))
    return sorted(curve)


@torch.no_grad()
def _load_parameters(model: nn.Module, tensors: dict[str, torch.Tensor]) -> None:
    for name, parameter in model.named_parameters():
        parameter.copy_(tensors[name])


# ---------------------------------------------------------------------------------------------------------------- isles


def train_with_isles(job: Job) -> None:
    """Train as a `Learner` with default settings and a checkpoint folder."""
    trainer = Trainer(job)
    tokens = trainer.task.tokens_per_batch
    learner = Learner(
        trainer.model,
        trainer.optimizer,
        broker=job.broker,
        key=trainer.folder / "keys" / f"l{job.machine}.key",
        learner=f"l{job.machine}",
        budget=Budget(tokens=job.plan.num_batches * tokens),
        checkpoint_dir=trainer.folder / f"checkpoint-{job.machine}",
    )
    with learner:
        trainer.journal.add("ready")
        trainer.wait_for_the_run()
        while not learner.is_finished:
            if learner.budget_reached:  # false again if a killed learner's work turns out to be lost
                learner.flush(POLL_SECONDS)
                continue
            trainer.step(learner.progress)
            learner.step(tokens=tokens)
            if trainer.is_point_due(learner.progress):
                with learner.validation():  # holds the global parameters
                    trainer.save_point()
        learner.load_final_weights()
        if job.machine == 0:
            trainer.save_point()
            trainer.journal.add("finished")


# ------------------------------------------------------------------------------------------------------------- torchrun


def train_with_ddp(job: Job) -> None:
    """Train as one rank of the group that torchrun has formed. A smaller group needs more steps for the budget."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the agent's handler, inherited by fork, would wait for Gloo
    trainer = Trainer(job)
    path = trainer.folder / "checkpoint.safetensors"
    dist.init_process_group("gloo", timeout=timedelta(seconds=GLOO_SECONDS))
    num_done = load_checkpoint(path, trainer.model, trainer.optimizer) if path.exists() else 0
    trainer.objective = DistributedDataParallel(trainer.objective)
    if dist.get_world_size() == job.plan.machines:
        trainer.journal.add("ready")
    trainer.wait_for_the_run()
    trainer.is_point_due(num_done / job.plan.num_batches)  # skips the points of earlier groups
    num_steps = 0
    while num_done < job.plan.num_batches:
        trainer.step(num_done / job.plan.num_batches)
        num_done, num_steps = num_done + dist.get_world_size(), num_steps + 1
        if job.machine == 0 and job.checkpoint_steps and num_steps % job.checkpoint_steps == 0:
            trainer.journal.add("checkpoint", save_checkpoint(path, trainer.model, trainer.optimizer, num_done))
        if trainer.is_point_due(num_done / job.plan.num_batches):
            trainer.save_point()
    if job.machine == 0:
        trainer.journal.add("finished")
    dist.destroy_process_group()


def save_checkpoint(path: Path, model: nn.Module, optimizer: torch.optim.Optimizer, num_done: int) -> float:
    """Replace the checkpoint atomically, and return the seconds that it took. It is not synced to the disk."""
    begun = time.monotonic()
    tensors = {"batches": torch.tensor(num_done)}
    for name, parameter in model.named_parameters():
        tensors[name] = parameter.detach()
        tensors |= {f"{name}/{key}": value for key, value in optimizer.state[parameter].items()}
    save_file(tensors, path.with_suffix(".partial"))
    path.with_suffix(".partial").replace(path)
    return time.monotonic() - begun


def load_checkpoint(path: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Restore the parameters and the optimizer, and return the number of batches in them."""
    tensors = load_file(path)
    _load_parameters(model, tensors)
    for name, parameter in model.named_parameters():
        own = {key: value for key, value in tensors.items() if key.startswith(f"{name}/")}
        optimizer.state[parameter] = {key.removeprefix(f"{name}/"): value.clone() for key, value in own.items()}
    return int(tensors["batches"])


def checkpoint_cost(plan: Plan, folder: Path) -> float:
    """Measure the seconds of a checkpoint in `folder`. The shortest time is the one that other work disturbed least."""
    task = task_of(plan)
    model = task.build_model(plan.seed)
    optimizer = task.make_optimizer(model)
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    path = folder / "timed.safetensors"
    return min(save_checkpoint(path, model, optimizer, 0) for _ in range(CHECKPOINTS_TIMED))


if __name__ == "__main__":
    train_with_ddp(Job.from_text(sys.argv[1]))
