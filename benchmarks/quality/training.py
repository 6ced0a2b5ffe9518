"""Train one trial of the quality benchmark in this process."""

from __future__ import annotations

import math
import shutil
import statistics
import tempfile
import time
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Final, cast

import torch

from benchmarks.convergence.cases import EVEN, OUTAGE, TASK, WIDE
from benchmarks.convergence.results import Run
from benchmarks.convergence.simulator import Outage, Simulator, shards_of
from benchmarks.quality.adapters import AdapterTask, FineTuningTask
from benchmarks.quality.cases import (
    AVERAGING,
    DATA_PARALLEL,
    FIXED,
    ISLES,
    LONGER,
    UNSCALED,
    UNWHITENED,
    Sources,
    Trial,
)
from benchmarks.quality.images import SKEW, ImageTask
from benchmarks.quality.problems import PROBLEMS, ProblemTask
from isles.proto.automatic import AUTOMATIC, STEP_SCALING, without_fixed
from isles.proto.errors import NonFiniteError, RangeError
from isles.proto.run_record import FIXED_ORDER_SUMS, SyncSettings
from isles.workers.data.shards import NUM_SHARDS
from isles.workers.optim.lr_schedule import LearningRateSchedule
from isles.workers.tasks.base import Task
from isles.workers.tasks.discovery import load_task

SYNC: Final = {
    ISLES: SyncSettings(),
    LONGER: SyncSettings(),
    UNSCALED: SyncSettings(),
    FIXED: SyncSettings(preset="decoupled"),
    UNWHITENED: SyncSettings(merge_rule="rda"),
    # The interval stays automatic, so that averaging gets as many rounds as isles.
    AVERAGING: SyncSettings(
        merge_rule="mean", outer_learning_rate=1.0, outer_momentum=0.0, codec_up="fp32", codec_down="fp32"
    ),
}
FINE_TUNING: Final = {"context": 48, "batch_size": 1, "validation_windows": 64}


@cache
def gpt_task(text: Path | None, rate: float, optimizer: str, width: int = 64) -> Task:
    """Build the small GPT on a text file, or on Python's standard library."""
    with tempfile.TemporaryDirectory() as folder:
        corpus = {} if text is None else {"corpus": str(Path(shutil.copy(text, folder)).parent)}
        task = load_task("gpt", {**TASK, **corpus, "width": width, "learning_rate": rate, "optimizer": optimizer})
        _ = task.corpus_digest  # reads the folder
    return task


@cache
def pretrained_gpt() -> torch.nn.Module:
    task = gpt_task(None, 0.008, "adamw")
    return data_parallel(task, num_learners=2, num_steps=600, seed=0, shards_each=NUM_SHARDS // 2)


def make_task(trial: Trial, sources: Sources) -> Task:
    workload = trial.workload
    if workload.data == "gpt":
        return gpt_task(sources.text, trial.rate, workload.optimizer)
    if workload.data in ("code", "wide"):
        return gpt_task(None, trial.rate, workload.optimizer, 256 if workload.data == "wide" else 64)
    if workload.data in ("adapters", "weights"):
        kind = AdapterTask if workload.data == "adapters" else FineTuningTask
        return cast("Task", kind(gpt_task(sources.text, trial.rate, workload.optimizer), pretrained_gpt()))
    if workload.data in PROBLEMS:
        return cast("Task", ProblemTask(PROBLEMS[workload.data], LearningRateSchedule(trial.rate), workload.optimizer))
    if workload.is_fine_tuning:
        source = {"model": sources.model, "data": str(sources.fine_tuning_text)}
        rank = 8 if workload.data == "lora" else 0
        return load_task("hf", {**FINE_TUNING, **source, "lora_rank": rank, "learning_rate": trial.rate})
    skew = SKEW if workload.data == "skewed" else 0.0
    return cast("Task", ImageTask(sources.images, LearningRateSchedule(trial.rate), workload.num_learners, skew))


def train(trial: Trial, sources: Sources) -> Run:
    """Return the final validation loss. Bits are per trained parameter, inner step and learner."""
    begun, workload, task = time.process_time(), trial.workload, make_task(trial, sources)
    if trial.method == LONGER:
        workload = replace(workload, num_steps=workload.num_steps * 4 // 3)
    sizes: dict[str, Any] = {"num_learners": workload.num_learners, "num_steps": workload.num_steps, "seed": trial.seed}
    sizes["shards_each"] = getattr(task.batches({0: 0}, 0), "num_shards", NUM_SHARDS) // workload.num_learners
    if trial.method == DATA_PARALLEL:
        loss = task.validation_loss(data_parallel(task, **sizes))
        loss = loss if math.isfinite(loss) else math.inf
        return Run(trial.key, trial.seed, loss, 32, 32, workload.num_steps, cpu_seconds=time.process_time() - begun)
    sync = SYNC[trial.method]
    features = without_fixed((FIXED_ORDER_SUMS, *AUTOMATIC), sync.model_fields_set)
    if trial.method == UNSCALED:
        features = tuple(feature for feature in features if feature != STEP_SCALING)
    spread = WIDE if workload.disturbance == "unequal" else EVEN
    outage = Outage(*OUTAGE) if workload.disturbance == "outage" else None
    simulator = Simulator(task, sync, spread=spread, outage=outage, features=features, **sizes)
    try:
        loss = simulator.run()
    except (NonFiniteError, RangeError):
        loss = math.inf
    num_values = simulator.manifest.num_values * workload.num_steps
    return Run(
        trial.key,
        trial.seed,
        loss if math.isfinite(loss) else math.inf,
        bits_up=8 * simulator.up.num_bytes / num_values / workload.num_learners,
        bits_down=8 * simulator.down.num_bytes / num_values,
        num_rounds=simulator.rounds[0].version,
        participants=statistics.fmean(simulator.participants or [0]),
        cpu_seconds=time.process_time() - begun,
    )


def data_parallel(task: Task, *, num_learners: int, num_steps: int, seed: int, shards_each: int) -> torch.nn.Module:
    """Train one model on all learners' batches together, which equals averaging their gradients at every step."""
    model = task.build_model(seed)
    optimizer = task.make_optimizer(model)
    readers = [task.batches(shards_of(number, shards_each), seed) for number in range(num_learners)]
    for step in range(num_steps):
        for group in optimizer.param_groups:
            group["lr"] = task.schedule.at(step / num_steps)
        batches = [reader.next_batch() for reader in readers]
        if isinstance(batches[0], tuple):  # equal shapes, so one pass does for all
            batches = [tuple(map(torch.cat, zip(*batches, strict=True)))]
        for batch in batches:
            (task.loss(model, batch) / len(batches)).backward()  # type: ignore[no-untyped-call]
        if task.gradient_norm_max:
            torch.nn.utils.clip_grad_norm_(model.parameters(), task.gradient_norm_max)
        optimizer.step()
        optimizer.zero_grad()
    return model
