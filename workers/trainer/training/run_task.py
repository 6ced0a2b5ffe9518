"""Build a run's task from its run record and this process's settings.

The first worker writes the record, and later processes build the same model from it. A custom task's name is never
taken from it, because that would select code to run. Nor is the corpus path; the corpus is compared by digest,
unless the record says that it is the default one.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError
from isles.proto.run.local_tensors import missing_tensors
from isles.proto.run.record import RunRecord, Scalar
from isles.workers.trainer.data.settings import split_sources
from isles.workers.trainer.tasks.base import BUILT_IN, PRETRAINED, BaseTask
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.kinds import TaskKind, kind_of
from isles.workers.trainer.tasks.settings import TaskSettings, parse_settings
from isles.workers.trainer.tasks.sharing import (
    ALWAYS_RECORDED,
    CUSTOM_OWN,
    PER_WORKER,
    SPLIT_SKETCH,
    adopt,
    adopt_custom,
    refuse_secrets,
)
lazy from isles.workers.trainer.data.site_flags import as_flags, inherited_flags
lazy from isles.workers.trainer.tasks.configured import DataTask
lazy from isles.workers.trainer.tasks.custom import CustomTask

LOCAL_TASK_SETTINGS: Final = frozenset({"corpus"})
"""Task settings that are local paths."""

COMPARED: Final = ALWAYS_RECORDED - PER_WORKER
"""Settings of the built-in tasks that the broker compares; `adopt` compares the rest."""

RECORD_KEYS: Final[Mapping[str, str]] = {
    "run.id": "run",
    "run.seed": "seed",
    "run.task": "task",
    "run.tokens": "budget.tokens",
    "run.rounds": "budget.rounds",
}
"""Setting -> its key in the run record. The `sync` keys are the same in both."""


def task_name(config: Config) -> str:
    """Return the task that this process was told to train; `--model` implies `hf`."""
    name = config.section("run", RunSettings).task
    model: str = getattr(config.sections.get("task"), "model", "")
    return PRETRAINED if name == BUILT_IN and model else name


def task_kind(config: Config) -> TaskKind:
    """Return what is known about this process's task without loading it."""
    return kind_of(task_name(config))


def own_task_settings(config: Config) -> dict[str, Scalar]:
    """Return the task settings that were given explicitly. The defaults of the others depend on the task."""
    return dict(config.sections["task"].model_dump(exclude_unset=True))


def explicit_settings(config: Config) -> dict[str, Scalar]:
    """Return the explicit settings that the broker compares with the run record, under the record's keys."""
    is_built_in = isinstance(config.sections.get("task"), TaskSettings)
    stated: dict[str, Scalar] = {}
    for section in ("run", "sync", "task"):
        for name, value in config.stated_in(section).items() if section in config.sections else ():
            key = f"{section}.{name}"
            if section == "sync" or key in RECORD_KEYS:
                stated[RECORD_KEYS.get(key, key)] = task_name(config) if key == "run.task" else value
            elif section == "task" and (name in COMPARED if is_built_in else name not in CUSTOM_OWN):
                stated[f"task_settings.{name}"] = value
    return stated


def shared_task_settings(task: BaseTask) -> dict[str, Scalar]:
    """Return a task's settings for the run record: without those that hold on one machine only."""
    return {key: value for key, value in task.shared_settings.items() if key not in LOCAL_TASK_SETTINGS or value == ""}


def founding_task_settings(task: BaseTask) -> dict[str, Scalar]:
    """Add to `shared_task_settings` what only the process that starts a run states. Reads some of the data."""
    return shared_task_settings(task) | ({SPLIT_SKETCH: task.split_sketch} if isinstance(task, CustomTask) else {})


def check_split(record: RunRecord, task: BaseTask) -> None:
    """Raise SplitError if a custom task would train on the rows that its run validates on."""
    if isinstance(task, CustomTask):
        task.check_split(str(record.task_settings.get(SPLIT_SKETCH, "")))


def data_messages(task: BaseTask) -> tuple[str, Sequence[str]]:
    """Load the task's data; return a summary, which may be empty, and warnings about what was skipped or cut."""
    return task.data_summary, task.data_warnings


def make_task(
    record: RunRecord | None,
    name: str,
    own: Mapping[str, Scalar],
    before_weights: Callable[[BaseTask], object] = lambda _: None,
) -> BaseTask:
    """Build the run's task, or the locally configured one if there is no record.

    `name` and `own` are this process's task name and settings. `before_weights` is called with the task before any
    weights are downloaded. Raises ConfigError if the run has another task, corpus or model, and any error of
    `load_task`.
    """
    if record is not None and (missing := missing_tensors(record.task_settings)):
        raise ConfigError(
            f"The global parameters of run {record.run} lack {missing}, so a worker or evaluator cannot build its "
            "model. Train and validate it in the sites' own scripts."
        )
    task = _load(record, name, own)
    before_weights(task)
    if record is not None:
        task.check_model()
    elif not kind_of(name).is_built_in:
        refuse_secrets(shared_task_settings(task))
    return task


def joining_task(founder: BaseTask, name: str, own: Mapping[str, Scalar]) -> BaseTask:
    """Build the task that a worker with these settings will have in the run that `founder` starts."""
    shared = shared_task_settings(founder)
    if kind_of(name).is_built_in:
        return _load_built_in(name, shared, adopt(shared, own))
    return load_task(name, adopt_custom(shared, own))


def _load(record: RunRecord | None, name: str, own: Mapping[str, Scalar]) -> BaseTask:
    if record is None:
        return load_task(name, own)
    if not record.task:
        raise ConfigError(
            f"Run {record.run} was started by a custom training loop, not by `isles worker`, so only that loop can "
            "join it. For a new run, start a broker with another --store."
        )
    is_built_in = kind_of(record.task).is_built_in
    if record.task != name and not (is_built_in and kind_of(name).is_built_in):
        raise ConfigError(
            f"Run {record.run} trains the task {record.task!r}, but this process has {name!r}. A task is code, so it "
            f"is never taken from the network. Pass --task {record.task!r} if you trust it."
        )
    if not is_built_in:
        return _check_data(record, _adopt_custom(record, name, own))
    task = _adopt_built_in(record, own)
    # The demo learns the standard library of any Python. Files are held out by name, so all agree on which.
    is_demo = record.task_settings.get("corpus") == "" and task.shared_settings.get("corpus") == ""
    return task if is_demo else _check_data(record, task)


def _adopt_custom(record: RunRecord, name: str, own: Mapping[str, Scalar]) -> BaseTask:
    task = load_task(name, adopt_custom(record.task_settings, own))
    if isinstance(task, CustomTask):
        task.has_random_validation = record.has_random_validation
        task.has_checked_split = SPLIT_SKETCH in record.task_settings
    check_split(record, task)
    return task


def _adopt_built_in(record: RunRecord, own: Mapping[str, Scalar]) -> BaseTask:
    settings = adopt(record.task_settings, own)
    if "data" in record.task_settings and not settings.get("data"):
        which = "this site's data" if settings.get("private_data") else "a copy of it"
        if settings.get("streaming") or len(split_sources(record.task_settings["data"])) > 1:
            raise ConfigError(
                f"Run {record.run} trains on paths or URLs, which are never taken from a run. Pass --data for each of "
                "its sources that is not on the Hub, in the run's order."
            )
        raise ConfigError(f"Run {record.run} trains on local data. Pass --data with the path of {which}.")
    return _load_built_in(record.task, record.task_settings, settings)


def _load_built_in(name: str, shared: Mapping[str, Scalar], settings: dict[str, Scalar]) -> BaseTask:
    """Load a task with adopted settings. A private site also takes those of the run's data flags that fit its files."""
    if not (shared.get("private_data") and settings.get("data")):
        return load_task(name, settings)
    site = parse_settings({key: settings[key] for key in TaskSettings.data_fields() & settings.keys()})
    flags, warnings = inherited_flags(shared, site)
    task = load_task(name, settings | flags)
    assert isinstance(task, DataTask)
    task.inherited_flags, task.flag_warnings = as_flags(flags), warnings
    return task


def _check_data(record: RunRecord, task: BaseTask) -> BaseTask:
    if record.corpus_digest and task.corpus_digest != record.corpus_digest:
        raise ConfigError(task.explain_other_data(record.run, record.corpus_digest))
    return task
