"""The full settings of a trial. They are stored with its result, which counts only while they are the same."""

import gc
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from benchmarks.convergence import simulator
from benchmarks.convergence.results import Results, Run
from benchmarks.quality import problems
from benchmarks.quality.adapters import FineTuningTask
from benchmarks.quality.cases import DATA_PARALLEL, SWEEP_SEED, Sources, Trial, Workload
from benchmarks.quality.images import ImageTask
from benchmarks.quality.training import (
    PRETRAINING,
    PRETRAINING_RATE,
    features_of,
    gpt_task,
    make_task,
    sync_of,
    timing_of,
    train,
)
from isles.outer.merge import decay
from isles.outer.rounds import automatic, fleet, gain, momentum_history, outer_step, step_rule
from isles.proto.rules import lead, round_plan, stragglers
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.optimizers import step_scaling


@cache
def settings_of(trial: Trial, sources: Sources) -> dict[str, Any]:
    """Describe the trial, except for its seed, as JSON values. They are read from the objects that it trains with."""
    workload, task = trial.workload, make_task(trial, sources)
    model = task.build_model(0)
    optimizer = task.make_optimizer(model)
    shapes = [(name, tuple(tensor.shape), tensor.requires_grad) for name, tensor in model.named_parameters()]
    settings: dict[str, Any] = {
        "method": trial.method,
        "workload": {
            "data": workload.data,
            "learners": workload.num_learners,
            "steps": workload.num_steps,
            "tokens_per_batch": task.tokens_per_batch,
            **timing_of(workload),
        },
        "model": {"parameters": sum(tensor.numel() for tensor in model.parameters()), "layout": _digest(f"{shapes}")},
        "optimizer": {"name": type(optimizer).__name__, "gradient_norm_max": task.gradient_norm_max},
        "schedule": asdict(task.schedule),
        **_task_and_data(task, sources),
    }
    settings["optimizer"] |= optimizer.defaults
    if trial.method != DATA_PARALLEL:
        settings["sync"] = sync_of(trial).model_dump(mode="json")
        settings["features"] = sorted(features_of(trial.method, sync_of(trial)))
        settings["rules"] = {
            **_constants(automatic),
            **_constants(decay),
            **_constants(outer_step),
            **_constants(fleet),
            **_constants(gain),
            **_constants(momentum_history),
            **_constants(step_rule),
            **_constants(lead),
            **_constants(round_plan),
            **_constants(stragglers),
            **_constants(step_scaling),
        }
        settings["clock"] = _constants(simulator)
    return dict(json.loads(json.dumps(settings, default=asdict)))


def identity_of(trial: Trial, sources: Sources) -> dict[str, str]:
    """Return digests of the trial's data and of its other inputs. No change of a rule alters them."""
    settings = settings_of(trial, sources)
    data = settings["data"] + settings.get("pretraining", {}).get("data", "")
    inputs = [settings[part] for part in ("method", "workload", "model", "schedule")]
    inputs += [settings["optimizer"]["name"], trial.workload.beta1, trial.workload.disturbance, trial.workload.sync]
    inputs += [] if trial.workload.weight_decay is None else [trial.workload.weight_decay]
    return {"data": _digest(data), "workload": _digest(json.dumps(inputs))}


def measure(trial: Trial, sources: Sources) -> Run:
    """Train, and return the result with its settings."""
    gc.collect()  # the previous simulator is in a reference cycle, and may hold 10 GB
    return replace(train(trial, sources), settings=settings_of(trial._replace(seed=SWEEP_SEED), sources))


def set_aside_outdated(workloads: Sequence[Workload], results: Results, sources: Sources) -> None:
    """Take the runs out of use whose stored settings are not what their workload has now, and print the difference."""
    for workload in workloads:
        for run in [run for run in results.runs if run.key.startswith(f"{workload.key}, ")]:
            method, rate = run.key.removeprefix(f"{workload.key}, ").rsplit(", rate ", 1)
            current = settings_of(Trial(workload, method, float(rate)), sources)
            if run.settings != current:
                changes = "; ".join(differences(run.settings, current)) if run.settings else "it has no settings"
                print(f"Not using {run.key}, seed {run.seed}: {changes}")
                results.set_aside(run)


def differences(stored: Mapping[str, Any], current: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for name in sorted(stored.keys() | current.keys()):
        before, now = stored.get(name), current.get(name)
        if isinstance(before, dict) and isinstance(now, dict):
            yield from differences(before, now, f"{prefix}{name}.")
        elif before != now:
            yield f"{prefix}{name} was {before} and is {now}"


def _task_and_data(task: Any, sources: Sources) -> dict[str, Any]:
    if isinstance(task, ImageTask):
        files = sorted(task.folder.glob("*-ubyte.gz"))
        return {"task": {"skew": task.skew}, "data": _digest(b"".join(map(Path.read_bytes, files)))}
    if isinstance(task, problems.ProblemTask):  # that file generates the data
        return {"data": _digest(Path(problems.__file__).read_bytes())}
    described = {"task": task.shared_settings, "data": task.corpus_digest[:16]}
    if isinstance(task, FineTuningTask):
        pretraining = gpt_task(sources.code, PRETRAINING_RATE, "adamw")
        described["pretraining"] = {**PRETRAINING, **_task_and_data(pretraining, sources)}
    return described


def _constants(module: ModuleType) -> dict[str, float]:
    return {name: value for name, value in vars(module).items() if name.isupper() and isinstance(value, int | float)}


def _digest(content: str | bytes) -> str:
    return digest_of(content.encode() if isinstance(content, str) else content)[:16]
