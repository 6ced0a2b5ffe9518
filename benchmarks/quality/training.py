"""Train one trial of the quality benchmark in this process."""

import math
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Final, cast

import torch

from benchmarks.convergence.cases import EVEN, OUTAGE, TASK, WIDE
from benchmarks.convergence.results import Run
from benchmarks.convergence.shared_link import SharedLinkSimulator
from benchmarks.convergence.simulator import Outage, Simulator, shards_of
from benchmarks.convergence.stacked import StackedFleet
from benchmarks.quality.adapters import AdapterTask, FineTuningTask
from benchmarks.quality.cases import (
    AVERAGING,
    BETA1,
    DATA_PARALLEL,
    FIXED,
    ISLES,
    NARROW,
    REPLACEMENT,
    RESTART,
    SCAVENGING,
    SHARED_LINK,
    SITES,
    SMALL_BATCH,
    UNSCALED,
    UNWHITENED,
    Sources,
    Trial,
    Workload,
)
from benchmarks.quality.elastic import ElasticSimulator, ReplacingSimulator, RestartingSimulator, Window
from benchmarks.quality.images import SKEW, ImageTask
from benchmarks.quality.momentum import MomentumTask
from benchmarks.quality.problems import BATCH_SIZE, PROBLEMS, ProblemTask
from benchmarks.quality.vocabulary import TABLES, VocabularyTask
from benchmarks.quality.weighted_sites import WeightedSimulator
from isles.outer.screening.outliers import Limits
from isles.proto.errors import NonFiniteError, RangeError
from isles.proto.rules.automatic import AUTOMATIC, without_fixed
from isles.proto.run.features import PRIVATE_SITES, STEP_SCALING, WIDE_WHITENING, merge_features
from isles.proto.run.record import SyncSettings
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.trainer.data.corpus import library_paths
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.base import Task
from isles.workers.trainer.tasks.discovery import load_task

SYNC: Final = {
    ISLES: SyncSettings(),
    SITES: SyncSettings(),
    SMALL_BATCH: SyncSettings(),
    UNSCALED: SyncSettings(),
    NARROW: SyncSettings(),
    FIXED: SyncSettings(preset="decoupled"),
    UNWHITENED: SyncSettings(merge_rule="rda"),
    # The interval stays automatic, so that averaging gets as many rounds as isles.
    AVERAGING: SyncSettings(
        merge_rule="mean", outer_learning_rate=1.0, outer_momentum=0.0, codec_up="fp32", codec_down="fp32"
    ),
}
OMITTED: Final = {UNSCALED: STEP_SCALING, NARROW: WIDE_WHITENING}
"""Method -> the feature of a new run that it lacks."""
FINE_TUNING: Final = {"context": 48, "batch_size": 1, "validation_windows": 64}
TINY: Final = {"width": 32, "layers": 2, "batch_size": 2, "context": 32, "validation_windows": 2048}
SHAPES: Final[dict[str, dict[str, int]]] = {
    "code": {},
    "wide": {"width": 256},
    "wider": {"width": 512, "layers": 1},
    "tiny": TINY,
    "deep": TINY | {"layers": 4},
}
"""The GPTs that learn code, by how they differ from TASK."""
PRETRAINING: Final = {"num_learners": 2, "num_steps": 600}
PRETRAINING_RATE: Final = 0.008
WINDOW: Final = Window(0.25, 0.75, 16)
"""Setting of the disturbance `scavenging`."""


@cache
def gpt_task(text: Path | None, rate: float, optimizer: str, width: float = TASK["width"], **changes: float) -> Task:
    """Build the small GPT on a text file, a folder of them, or Python's standard library."""
    with tempfile.TemporaryDirectory() as folder:
        if text and text.is_file():
            text = Path(shutil.copy(text, folder)).parent
        corpus = {} if text is None else {"corpus": str(text)}
        settings = {**TASK, **corpus, **changes, "width": width, "learning_rate": rate, "optimizer": optimizer}
        task = load_task("gpt", settings)
        _ = task.corpus_digest  # reads the folder
    return task


@contextmanager
def library_text(library: Path) -> Iterator[Path]:
    """Yield a folder with the files of a Python's standard library that the built-in GPT would learn."""
    with tempfile.TemporaryDirectory() as folder:
        for path in library_paths(library):
            Path(folder, path).parent.mkdir(parents=True, exist_ok=True)
            Path(folder, path).symlink_to(library.absolute() / path)
        yield Path(folder)


@cache
def pretrained_gpt(code: Path | None = None) -> torch.nn.Module:
    task, count = gpt_task(code, PRETRAINING_RATE, "adamw"), PRETRAINING["num_learners"]
    return data_parallel(task, seed=0, shards_each=NUM_SHARDS // count, window=None, **PRETRAINING)[0]


def make_task(trial: Trial, sources: Sources) -> Task:
    workload = trial.workload
    changes = {} if workload.beta1 == BETA1 else {"beta1": workload.beta1}
    if workload.weight_decay is not None:
        changes["weight_decay"] = workload.weight_decay
    if workload.batch_size:
        changes["batch_size"] = workload.batch_size
    if trial.method == SMALL_BATCH:
        changes["batch_size"] = TASK["batch_size"] // 4
    if workload.data == "gpt":
        return gpt_task(sources.text, trial.rate, workload.optimizer, **changes)
    if workload.data in SHAPES and workload.optimizer == "sgd":
        task = gpt_task(sources.code, trial.rate, "adamw", **(SHAPES[workload.data] | changes))
        return cast("Task", MomentumTask(task))
    if workload.data in SHAPES:
        return gpt_task(sources.code, trial.rate, workload.optimizer, **(SHAPES[workload.data] | changes))
    if workload.data in ("adapters", "weights"):
        kind = AdapterTask if workload.data == "adapters" else FineTuningTask
        task = gpt_task(sources.text, trial.rate, workload.optimizer, **changes)
        return cast("Task", kind(task, pretrained_gpt(sources.code)))
    if workload.data in TABLES:
        return cast("Task", VocabularyTask(sources.code, LearningRateSchedule(trial.rate), TABLES[workload.data]))
    if workload.data in PROBLEMS:
        schedule, batch_size = LearningRateSchedule(trial.rate), workload.batch_size or BATCH_SIZE
        return cast("Task", ProblemTask(PROBLEMS[workload.data], schedule, workload.optimizer, batch_size))
    if workload.is_fine_tuning:
        source = {"model": sources.model, "data": str(sources.fine_tuning_text)}
        rank = 8 if workload.data == "lora" else 0
        return load_task("hf", {**FINE_TUNING, **source, "lora_rank": rank, "learning_rate": trial.rate})
    skew = SKEW if workload.data == "skewed" else 0.0
    return cast("Task", ImageTask(sources.images, LearningRateSchedule(trial.rate), workload.num_learners, skew))


def sync_of(trial: Trial) -> SyncSettings:
    return SYNC[trial.method].model_copy(update=dict(trial.workload.sync))


def features_of(method: str, sync: SyncSettings | None = None) -> tuple[str, ...]:
    features = merge_features(without_fixed(AUTOMATIC, (sync or SYNC[method]).model_fields_set))
    if method == SITES:
        return (*features, PRIVATE_SITES)
    return tuple(feature for feature in features if feature != OMITTED.get(method))


def timing_of(workload: Workload) -> dict[str, Any]:
    """Return the simulator's arguments for the workload's machines, links and disturbance."""
    timing: dict[str, Any] = {"spread": WIDE if workload.disturbance == "unequal" else EVEN}
    if workload.disturbance == "outage":
        timing["outage"] = Outage(*OUTAGE)
    if workload.disturbance == SCAVENGING:
        timing["window"] = WINDOW
    if workload.round_time:
        timing["round_time"] = workload.round_time
    if workload.machines:
        timing |= {"machines": workload.machines, "outer_away": workload.outer_away}
    return timing


def make_simulator(trial: Trial, task: Task, **options: Any) -> Simulator:
    workload, sync = trial.workload, sync_of(trial)
    kinds: dict[str, type[Simulator]] = {
        SCAVENGING: ElasticSimulator,
        REPLACEMENT: ReplacingSimulator,
        RESTART: RestartingSimulator,
        SHARED_LINK: SharedLinkSimulator,
    }
    kind = kinds.get(workload.disturbance, WeightedSimulator if trial.method == SITES else Simulator)
    if workload.machines:
        options["limits"] = Limits(credits_speed=True)
    elif workload.data in ("tiny", "deep"):
        options["fleet_class"] = StackedFleet
    return kind(task, sync, features=features_of(trial.method, sync), **options)


def train(trial: Trial, sources: Sources) -> Run:
    """Return the final validation loss. Bits are per trained parameter, inner step and learner."""
    begun, workload, task = time.process_time(), trial.workload, make_task(trial, sources)
    if trial.method == SMALL_BATCH:
        workload = replace(workload, num_steps=workload.num_steps * 4)
    sizes: dict[str, Any] = {"num_learners": workload.num_learners, "num_steps": workload.num_steps, "seed": trial.seed}
    timing = timing_of(workload)
    window = timing.get("window")
    num_readers = window.num_learners if window else workload.num_learners
    sizes["shards_each"] = getattr(task.batches({0: 0}, 0), "num_shards", NUM_SHARDS) // num_readers
    if trial.method == DATA_PARALLEL:
        model, steps = data_parallel(task, window=window, **sizes)
        loss = task.validation_loss(model)
        loss = loss if math.isfinite(loss) else math.inf
        return Run(trial.key, trial.seed, loss, 32, 32, steps, cpu_seconds=time.process_time() - begun, duration=steps)
    simulator = make_simulator(trial, task, **timing, **sizes)
    try:
        loss = simulator.run()
    except NonFiniteError, RangeError:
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
        duration=simulator.finished_at,
        has_duplicated_batches=simulator.has_duplicated_batches,
    )


def data_parallel(
    task: Task, *, num_learners: int, num_steps: int, seed: int, shards_each: int, window: Window | None = None
) -> tuple[torch.nn.Module, int]:
    """Train one model on all learners' batches together, which equals averaging their gradients at every step.

    Return it and the number of steps, which a `window` with more learners lowers.
    """
    window = window or Window(0.0, 1.0, num_learners)
    model = task.build_model(seed)
    optimizer = task.make_optimizer(model)
    readers = [task.batches(shards_of(number, shards_each), seed) for number in range(window.num_learners)]
    num_batches, num_done, num_taken = num_learners * num_steps, 0, 0
    while num_done < num_batches:
        progress = num_done / num_batches
        for group in optimizer.param_groups:
            group["lr"] = task.schedule.at(progress)
        batches = [readers[number].next_batch() for number in window.members(progress, num_learners)]
        num_done, num_taken = num_done + len(batches), num_taken + 1
        if isinstance(batches[0], tuple):  # equal shapes, so one pass does for all
            batches = [tuple(map(torch.cat, zip(*batches, strict=True)))]
        for batch in batches:
            (task.loss(model, batch) / len(batches)).backward()  # type: ignore[no-untyped-call]
        if task.gradient_norm_max:
            torch.nn.utils.clip_grad_norm_(model.parameters(), task.gradient_norm_max)
        optimizer.step()
        optimizer.zero_grad()
    return model, num_taken
