"""Merge requested settings with those stored in a run folder, and fill in its addresses and paths."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from isles.brokers.settings import BrokerSettings
from isles.ops.admin.change import BUDGET_KEYS
from isles.ops.admin.reconfigure import (
    LEARNING_RATE,
    check_budget,
    record_overrides,
)
from isles.ops.admin.recorded_config import recorded_config
from isles.ops.hosts.host_list import read_hosts
from isles.ops.launcher.demo import demo_device, is_make_demo
from isles.ops.launcher.gpus import default_workers
from isles.ops.launcher.listen import broker_address
from isles.ops.launcher.prepare import WORKER_SOURCES, absolute, with_absolute_paths
from isles.ops.launcher.relays import choose_relay_addresses
from isles.ops.monitor.client import OPERATOR_NAME
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import UpSettings, section_models
from isles.outer.settings import OuterSettings
from isles.proto.auth.key_files import client_file
from isles.proto.config.credentials import redact_sources
from isles.proto.config.loader import Config, Override, flag_name, resolve
from isles.proto.config.settings import RunSettings
from isles.proto.config.timeouts import times_of
from isles.proto.config.traits import Trait, names_with
from isles.proto.errors import ConfigError
from isles.proto.run.record import RunRecord
from isles.workers.learner.settings import EvaluatorSettings, WorkerSettings
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import CUSTOM_PER_WORKER, FORMER_DEFAULTS, PER_WORKER
from isles.workers.trainer.training.run_task import task_kind

FIXED_SECTIONS: Final = ("run", "task")
"""Sections that are fixed once the run has started, except that the budget may grow."""
SECTIONS_WITH_TIMES: Final = frozenset({"broker", "evaluator", "outer", "sync", "up", "worker"})
"""Sections with interdependent timeouts. `task` is excluded because a custom task may use any key."""
PER_WORKER_TASK_SETTINGS: Final = frozenset(names_with(TaskSettings, Trait.BY_WORKER_NAME))
"""Task settings that `--set worker.NAME.KEY=VALUE` gives to one worker."""
WORKER_KEY: Final = re.compile(r"^worker\.(?P<worker>[a-z0-9][a-z0-9._-]*)\.(?P<name>[a-z_-]+)=(?P<value>.*)$")


def merge_with_stored(
    folder: RunFolder, requested: Config, record: RunRecord | None, *, has_script: bool = False
) -> Config:
    """Apply the requested settings over the stored ones. Raises ConfigError if a fixed setting would change."""
    if folder.config.exists():
        stored = resolve(section_models(has_own_task=not kind_of(_task_of(folder)).is_built_in), file=folder.config)
    elif record is None:
        return requested
    else:  # a restored backup
        stored = recorded_config(record, requested, has_script=has_script)
    models = {name: type(section) for name, section in stored.sections.items()}
    changed_keys = dict(_fixed_setting_changes(stored, requested, record))
    if record is None:
        return _merge_unstarted(stored, requested, is_changed=bool(changed_keys))
    changed_keys.pop(LEARNING_RATE, None)
    for key, (old, new) in changed_keys.items():
        raise ConfigError(
            f"{requested.stated[key].source}: {key} is {old!r} in the run of {folder.path} and cannot become {new!r} "
            "there: leave it out to resume that run, or start another one with another --run-dir"
        )
    check_budget(record, requested)
    earlier = [one for key, one in stored.stated.items() if not key.startswith("sync.") and key not in BUDGET_KEYS]
    return resolve(models, earlier=earlier, flags=[*record_overrides(record, requested), *requested.stated.values()])


def _fixed_setting_changes(
    stored: Config, requested: Config, record: RunRecord | None
) -> Iterator[tuple[str, tuple[Any, Any]]]:
    """Yield the old and new value of each given setting that a started run cannot change."""
    for key in requested.stated:
        section, _, name = key.partition(".")
        if section not in FIXED_SECTIONS or key in BUDGET_KEYS or key == "run.learners":
            continue
        old, new = (config.sections[section].model_dump(mode="json").get(name) for config in (stored, requested))
        if section == "task" and record is not None:
            is_built_in = kind_of(record.task).is_built_in
            fixed = {"corpus"} if old else set()  # a demo may be given a copy of its Python's library
            if name in (PER_WORKER - fixed if is_built_in else CUSTOM_PER_WORKER - record.task_settings.keys()):
                continue  # model and data are compared by their digests
            old = record.task_settings.get(name, FORMER_DEFAULTS.get(name, old)) if is_built_in else old
        if old != new:
            yield key, (old, new)


def _merge_unstarted(stored: Config, requested: Config, *, is_changed: bool) -> Config:
    """Merge after a start that failed before the run began.

    A command that names what to train replaces the kept task. Any other command corrects it. Workers that were the
    default are derived again, so that they follow a corrected `--ranks` or `--device`.
    """
    is_demo = task_kind(stored).is_demo and "task.data" not in stored.stated
    dropped = set(BUDGET_KEYS) if BUDGET_KEYS & requested.stated.keys() else set()
    dropped |= requested.automatic
    if "task.model" in requested.stated:
        dropped |= {*FIXED_SECTIONS, "sync"}
    elif is_changed and (is_demo or "run.task" in requested.stated):
        dropped |= set(FIXED_SECTIONS)
    up = stored.section("up", UpSettings)
    if {"up.ranks", "worker.device"} & requested.stated.keys() and up.workers == default_workers(stored):
        is_derived = stored.section("run", RunSettings).learners == len(up.worker_ids)
        dropped |= {"up.workers", "run.learners"} if is_derived else {"up.workers"}
    earlier = [one for key, one in stored.stated.items() if dropped.isdisjoint((key, key.partition(".")[0]))]
    models = section_models(has_own_task=not task_kind(requested if "run" in dropped else stored).is_built_in)
    return resolve(models, earlier=earlier, flags=requested.stated.values())


def with_derived(requested: Config) -> Config:
    """Let `--workers`, `--hosts` and `--device` also replace what an earlier start derived from them."""
    derived = []
    if workers := requested.stated.get("up.workers"):
        derived.append(
            Override("run.learners", str(len(requested.section("up", UpSettings).worker_ids) or 1), workers.source)
        )
    elif requested.section("up", UpSettings).hosts:
        derived.append(Override("up.workers", "0", requested.stated["up.hosts"].source))
    if device := requested.stated.get("worker.device"):
        derived.append(replace(device, key="evaluator.device"))
    models = {name: type(section) for name, section in requested.sections.items()}
    return replace(resolve(models, earlier=derived, flags=requested.stated.values()), automatic=requested.automatic)


def with_default_workers(config: Config) -> Config:
    """Derive the workers from the GPUs, unless the command or the stored run sets them."""
    if "up.workers" in config.stated or (workers := default_workers(config)) == UpSettings().workers:
        return config
    models = {name: type(section) for name, section in config.sections.items()}
    if is_make_demo(config):
        return resolve(models, flags=[*config.stated.values(), Override("worker.device", demo_device(), "make demo")])
    derived = [Override(key, workers, "the number of GPUs") for key in ("up.workers", "run.learners")]
    return resolve(models, earlier=derived, flags=config.stated.values())


def with_shared_batch_size(config: Config, per_worker: Mapping[str, str]) -> Config:
    """State a new run's default batch size if a worker has its own, which would otherwise become everyone's default."""
    task = config.sections["task"]
    has_own = any(key.endswith(".batch_size") for key in per_worker)
    if not has_own or "task.batch_size" in config.stated or not isinstance(task, TaskSettings):
        return config
    default = Override("task.batch_size", task.batch_size, "the default", is_text=False)
    return replace(config, stated={**config.stated, default.key: default})


def check_local(requested: Config) -> None:
    """Raise ConfigError for a setting that points to a run outside the run folder."""
    for key, command in (("worker.invite", "worker"), ("broker.index", "broker"), ("broker.blobs", "broker")):
        if key in requested.stated and requested.stated[key].value:
            raise ConfigError(
                f"{key} is set, but `isles up` keeps its own run in its run folder. Unset it, or use `isles {command}`."
            )


def check_saving(config: Config) -> None:
    """Raise ConfigError if a flag asks to keep models without an evaluator."""
    settings = config.section("evaluator", EvaluatorSettings)
    wants_best = settings.save_best and "evaluator.save_best" in config.stated
    if (settings.save_every or wants_best) and not config.section("up", UpSettings).has_evaluator:
        flag = f"--save-every {settings.save_every}" if settings.save_every else "--save-best"
        raise ConfigError(f"{flag} needs the evaluator, which writes the models. Keep it switched on.")


def check_ranks(config: Config, requested: Config) -> None:
    """Raise ConfigError if a setting for several ranks would have no effect or cannot work."""
    up, worker = config.section("up", UpSettings), config.section("worker", WorkerSettings)
    if worker.parallel != "none":
        raise ConfigError(f"worker.parallel is for torchrun. Give `isles up` --ranks N --parallel {worker.parallel}.")
    if up.ranks == 1 and not up.hosts and "up.parallel" in requested.stated and "up.ranks" not in requested.stated:
        raise ConfigError(f"--parallel {up.parallel} has no effect on a worker with one rank. Add --ranks N.")


def _task_of(folder: RunFolder) -> str:
    models = section_models(has_own_task=True)
    return resolve(models, known=["run"], file=folder.config).section("run", RunSettings).task


def parse_worker_overrides(assignments: Sequence[str]) -> dict[str, str]:
    """Parse per-worker assignments: `worker.us-1.step_seconds=2` becomes {"us-1.step_seconds": "2"}."""
    found = [match for text in assignments if (match := WORKER_KEY.match(text))]
    return {f"{match['worker']}.{match['name'].replace('-', '_')}": match["value"].strip() for match in found}


def check_worker_overrides(config: Config, per_worker: Mapping[str, str]) -> dict[str, str]:
    """Validate per-worker settings and make their data paths absolute. Raises ConfigError."""
    up = config.section("up", UpSettings)
    workers = [*up.worker_ids, *(read_hosts(up.hosts) if per_worker else ())]
    models = {name: section_models()[name] for name in ("worker", "task")}
    for key, value in per_worker.items():
        worker, _, name = key.rpartition(".")
        source = f"--set worker.{key}={redact_sources(value)}"
        if name in WORKER_SOURCES and redact_sources(value) != value:
            flag = flag_name(f"task.{name}", "worker")
            raise ConfigError(f"{source}: the run folder would store this signed URL. Pass it as {flag} instead.")
        if worker not in workers:
            raise ConfigError(
                f"{source}: there is no worker {worker}; this run has {', '.join(workers)}. See --workers."
            )
        is_task = name in PER_WORKER_TASK_SETTINGS
        resolve(models, flags=[Override(f"{'task' if is_task else 'worker'}.{name}", value, source)])
    return {
        key: absolute(value) if key.rpartition(".")[2] in WORKER_SOURCES else value for key, value in per_worker.items()
    }


def worker_flags(per_worker: Mapping[str, str], worker: str) -> list[str]:
    """Return one worker's own settings as flags of `isles worker`."""
    pairs = ((key.rpartition("."), value) for key, value in per_worker.items())
    own = ((name, value) for (owner, _, name), value in pairs if owner == worker)
    return [word for name, value in own for word in (flag_name(f"worker.{name}", "worker"), value)]


def bind_to_folder(folder: RunFolder, state: State, config: Config, *, has_port: bool) -> Config:
    """Fill in the folder's addresses and paths, so that manually started workers can use the configuration too.

    `has_port` means that the broker port was set for this start. Otherwise the previous port or a free one is used. The
    chosen addresses are also recorded in `state`.
    """
    address = broker_address(config.section("broker", BrokerSettings), state.address, has_port=has_port)
    state.address = str(address)
    choose_relay_addresses(state, config.section("up", UpSettings), address.host)
    keys = folder.keys.resolve()
    updates: dict[str, dict[str, Any]] = {
        "broker": {"port": address.control_port, "store": folder.store.resolve(), "keys": keys},
        "worker": {"checkpoint_dir": folder.workers.resolve()},
        "outer": {"id": config.section("outer", OuterSettings).id or "outer"},
        "evaluator": {"save_dir": folder.intermediate_models.resolve()},
        "operator": {"key": client_file(keys, OPERATOR_NAME)},
    }
    for client in ("worker", "outer", "evaluator"):
        updates[client] |= {"broker": state.address, "key": client_file(keys, client)}
    if "worker.device" in config.stated and "evaluator.device" not in config.stated:
        updates["evaluator"]["device"] = config.section("worker", WorkerSettings).device
    sections = {name: section.model_copy(update=updates.get(name, {})) for name, section in config.sections.items()}
    return with_absolute_paths(replace(config, sections=sections))


def all_times(config: Config, *, has_script: bool = False) -> dict[str, float]:
    """Collect all durations, in seconds, by dotted key. A script replaces the worker and the evaluator."""
    return {
        name: seconds
        for section, settings in config.sections.items()
        if section in SECTIONS_WITH_TIMES and not (has_script and section in ("worker", "evaluator"))
        for name, seconds in times_of(section, settings).items()
    }
