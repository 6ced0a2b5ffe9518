"""Rebuild the `run` and `task` settings from a run record, when the run's config.toml is lost."""

from collections.abc import Mapping

from isles.ops.admin.reconfigure import SOURCE
from isles.proto.config.loader import Config, Override, resolve
from isles.proto.errors import ConfigError
from isles.proto.run.record import RunRecord, Scalar
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import CUSTOM_OWN, LOCAL, SITES_FIT_CONTEXT, WINDOW, adopt, adopt_custom
from isles.workers.trainer.training.run_task import make_task, own_task_settings, task_kind, task_name


def recorded_config(record: RunRecord, requested: Config, *, has_script: bool) -> Config:
    """Return the record's settings with the requested paths. Raises ConfigError if one is missing."""
    settings: dict[str, Scalar] = {"run.id": record.run, "run.seed": record.seed}
    if record.task and not has_script:
        is_built_in = kind_of(record.task).is_built_in and task_kind(requested).is_built_in
        if not is_built_in and task_name(requested) != record.task:
            raise ConfigError(
                f"The restored run {record.run} trains the task {record.task!r}. Pass --task {record.task!r} if you "
                "trust that code."
            )
        own = local_inputs(requested)
        settings |= task_settings(record, own)
        if missing_paths(record, settings) and not record.has_private_data:  # each site may name its own data
            make_task(record, record.task, own)  # says what to pass, unless the default corpus is the run's
    models = {name: type(section) for name, section in requested.sections.items()}
    return resolve(models, flags=as_overrides(settings))


def local_inputs(requested: Config) -> dict[str, Scalar]:
    """Return those of the given task settings that a record cannot supply, such as paths."""
    local = LOCAL if task_kind(requested).is_built_in else CUSTOM_OWN
    return {name: value for name, value in own_task_settings(requested).items() if name in local}


def task_settings(record: RunRecord, own: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Return the run's task and its settings by their dotted keys. `own` is the result of `local_inputs`."""
    recorded, kind = record.task_settings, kind_of(record.task)
    if kind.is_built_in:
        found = {name: value for name, value in recorded.items() if name not in LOCAL} | adopt(recorded, own)
        if "data" in own:  # which may name only a part of a mixture
            found["data_revision"] = own.get("data_revision")
        if WINDOW in recorded or SITES_FIT_CONTEXT in recorded:  # a given context sets the window, and accepts cuts
            del found["context"]
        if not kind.needs_model:
            found.pop("model_version", None)
        names = [name for name in TaskSettings.model_fields if name in found]
    else:
        found = adopt_custom(recorded, own)
        names = [name for name in found if name.isidentifier() and not name.startswith("meta_")]
    return {"run.task": record.task} | {f"task.{name}": found[name] for name in names if found[name] is not None}


def missing_paths(record: RunRecord, settings: Mapping[str, Scalar]) -> list[str]:
    """Return the keys of a built-in task's local model and data that `settings` lacks."""
    kind = kind_of(record.task)
    if not kind.is_built_in or record.task_settings.get("corpus") == "":
        return []
    needed = ["task.model"] if kind.needs_model else []
    needed.append("task.data" if "data" in record.task_settings else "task.corpus")
    return [key for key in needed if not settings.get(key)]


def as_overrides(settings: Mapping[str, Scalar]) -> list[Override]:
    return [Override(key, value, SOURCE, is_text=False) for key, value in settings.items()]
