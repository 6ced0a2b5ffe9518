"""Download the model and tokenise the data before `isles up` starts any process, and so before any timeout runs."""

import glob
import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

import click

from isles.ops.launcher.defining_site import defining_data
from isles.proto.config.credentials import without_secrets
from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError
from isles.proto.rules.automatic import FIXED_BY, automatic_keys
from isles.proto.run.record import Budget, RunRecord
from isles.workers.learner.settings import FOLLOW_THE_RUN
from isles.workers.trainer.data.settings import split_sources
from isles.workers.trainer.models.adapter_files import local_base_of
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import (
    ALWAYS_RECORDED,
    CUSTOM_OWN,
    INPUT_PATHS,
    LOCAL,
    MODEL_ONLY,
    SOURCES,
    refuse_secrets,
)
from isles.workers.trainer.training.run_plan import check_streaming_budget, plan_budget
from isles.workers.trainer.training.run_task import (
    data_messages,
    joining_task,
    make_task,
    own_task_settings,
    shared_task_settings,
    task_kind,
    task_name,
)
lazy from isles.ops.launcher.memory_check import check_memory

WORKER_SOURCES: Final = ("data", "eval_data")
"""Settings with which `--set worker.NAME.KEY=PATH` gives one worker files of its own."""


@dataclass(frozen=True)
class Preparation:
    """What the launcher learns from loading the task."""

    budget: Budget
    default_epochs: float | None = None


def prepare(config: Config, record: RunRecord | None, worker_settings: Mapping[str, str]) -> Preparation:
    """Check the model and the data, fill the caches, and report skipped data.

    `worker_settings` are those of single workers, such as `us-1.data`.

    Raises:
        UsageError: If the model or the data cannot be used, or is not the run's.
    """
    run = config.section("run", RunSettings)
    name = task_name(config)
    own = own_task_settings(config)
    kind = task_kind(config)
    has_files = kind.is_built_in and any(own.get(key) for key in ("corpus", *SOURCES))
    if record is None:
        check_streaming_budget(config)
        refuse_secrets({key: own[key] for key in own if key not in CUSTOM_OWN | LOCAL})  # before config.toml has them
    if kind.is_built_in and not kind.needs_model:
        config.section("task", TaskSettings).refuse(MODEL_ONLY, "needs --model.")
    if not has_files and not kind.needs_model and run.epochs is None:
        return Preparation(run.budget)  # without loading torch
    if kind.needs_model:
        click.echo(f"model: {own.get('model', '')}", err=True)

    def before_weights(task: BaseTask) -> None:
        if kind.needs_model:
            check_memory(task, config, worker_settings)

    defining = defining_data(config, worker_settings) if record is None else None
    workers = dict.fromkeys(key.rpartition(".")[0] for key in worker_settings)
    sites = [{**own, **sources} for worker in workers if (sources := own_sources(worker_settings, worker))]
    founder = next(site for site in sites if site.get("data") == defining) if defining else own
    task = make_task(record, name, founder, before_weights)
    for key in SOURCES.values() if kind.is_built_in else ():
        if own.get(key) and (pinned := task.settings.get(key)) != own[key]:
            click.echo(f"warning: task.{key} = {own[key]} is not looked up again; the run pins {pinned}", err=True)
    _report_data(task)
    if defining and own.get("data"):  # which the evaluator reads
        sites.append(own)
    is_joining = record is None and task.private_data
    for settings in (site for number, site in enumerate(sites) if site not in (founder, *sites[:number])):
        try:
            _report_data(joining_task(task, name, settings) if is_joining else make_task(record, name, settings))
        except ConfigError as error:
            raise ConfigError(f"{without_secrets(str(settings.get('data', '')))}: {error}") from error
    shared_task_settings(task)  # downloads the weights, after the data turned out to be usable
    return Preparation(plan_budget(config, task, record), task.default_epochs)


def own_sources(worker_settings: Mapping[str, str], worker: str) -> dict[str, str]:
    """Return the data and the validation data that one worker has in place of the run's."""
    return {name: worker_settings[key] for name in WORKER_SOURCES if (key := f"{worker}.{name}") in worker_settings}


def _report_data(task: BaseTask) -> None:
    summary, warnings = data_messages(task)
    if summary:
        click.echo(f"data: {summary}", err=True)
    for text in warnings:
        click.echo(f"warning: {text}", err=True)


def absolute(source: str) -> str:
    """Make a local path or glob absolute, so that the run resumes from any folder. Hub names and URLs stay."""
    if len(sources := split_sources(source)) > 1:
        return "\n".join(map(absolute, sources))
    path = os.path.expanduser(source)
    is_local = source and (os.path.exists(path) or next(glob.iglob(path, recursive=True), None))
    return os.path.abspath(path) if is_local else source


def with_absolute_paths(config: Config) -> Config:
    """Return `config` with the task that it implies, and with absolute paths of its local files."""
    task = config.sections["task"]
    if not isinstance(task, TaskSettings):
        return config
    paths = {name: absolute(getattr(task, name)) for name in INPUT_PATHS if getattr(task, name)}
    if not task.base_model and (base := local_base_of(paths.get("model", ""))):
        paths["base_model"] = base
    run = config.sections["run"].model_copy(update={"task": task_name(config)})
    return replace(config, sections={**config.sections, "run": run, "task": task.model_copy(update=paths)})


def derived_keys(config: Config) -> set[str]:
    """Return the settings that processes derive or take from the run record, which config.toml must leave unset."""
    kind = task_kind(config)
    keys = {"sync.num_fragments", "evaluator.offload", *automatic_keys(FIXED_BY)}
    keys |= {f"evaluator.{name}" for name in FOLLOW_THE_RUN}
    if kind.is_built_in:
        keys |= {f"task.{key}" for key in TaskSettings.model_fields if kind.needs_model or key not in ALWAYS_RECORDED}
        keys.add("task.context")
        if config.section("task", TaskSettings).optimizer == "muon":
            keys.add("task.learning_rate")
    if kind.needs_model:
        keys |= {f"sync.{key}" for key in type(config.sections["sync"]).model_fields}
        if config.section("task", TaskSettings).base_model:  # found by `with_absolute_paths`
            keys.discard("task.base_model")
    return keys - config.stated.keys()
