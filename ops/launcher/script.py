"""`isles up -- COMMAND`: check the settings for a user's training script, and pass them on as variables."""

import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from isles.ops.launcher.gpus import GPU_VARIABLE, visible_gpus
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import UpSettings
from isles.proto.auth.key_files import client_file
from isles.proto.config.loader import Config, variable_name
from isles.proto.errors import ConfigError
from isles.proto.rules.automatic import automatic_keys
from isles.proto.run.record import RunRecord
from isles.workers.tracking.used_files import journal_in, observing_variables
from isles.workers.trainer.training.run_task import RECORD_KEYS

RUN_KEYS: Final = ("run.id", "run.seed", "run.tokens", "run.rounds")
"""The `run` settings that `Learner` reads from the environment. It also reads all of `sync`."""
BUILT_IN_SECTIONS: Final = ("run", "task", "worker", "evaluator")
"""Sections whose other settings configure only the built-in worker and evaluator."""
RANK_LAUNCHERS: Final = (
    "torchrun",
    "torch.distributed.run",
    "torch.distributed.launch",
    "accelerate launch",
    "accelerate-launch",
    "accelerate.commands.launch",
)
"""Their copies would compete for one port, and they hide the exit codes of their ranks."""


@dataclass(frozen=True)
class WorkerScript:
    """The command that runs in place of `isles worker`."""

    command: Sequence[str]
    variables: Mapping[str, Mapping[str, str]]
    """Worker -> its environment variables."""
    settings: Mapping[str, Any]
    """The shared settings among them, by dotted key."""

    def conflict(self, record: RunRecord) -> str:
        """Describe a setting that cannot hold in the run that the script created; empty if there is none."""
        difference = record.first_difference({RECORD_KEYS.get(key, key): value for key, value in self.settings.items()})
        return f"the script's arguments to Learner override a setting of `isles up`: {difference}" if difference else ""


def default_run_dir(command: Sequence[str]) -> Path:
    """Name the run folder after the script, the module of `-m`, or else the program."""
    for before, word in zip(("", *command), command, strict=False):
        if before == "-m" or word.endswith((".py", ".sh")):
            return Path("runs", word if before == "-m" else Path(word).stem)
    return Path("runs", Path(command[0]).name)


def check_script(command: Sequence[str], requested: Config, other_flags: Sequence[str]) -> None:
    """Raise ConfigError if the command cannot be used, or if a setting or any of `other_flags` cannot reach it."""
    if launcher := rank_launcher(command):
        raise ConfigError(
            f"Cannot run `{launcher}` under `isles up`, which starts the ranks itself. Use "
            "`isles up --ranks N -- python train.py`."
        )
    if shutil.which(command[0]) is None:
        raise ConfigError(f"Cannot run {command[0]!r}: no such program. Write it as in `isles up -- python train.py`.")
    on_hosts = ["worker.broker_timeout_seconds"] if requested.section("up", UpSettings).hosts else []
    check_reach(requested, other_flags, on_hosts)


def rank_launcher(command: Sequence[str]) -> str:
    """Return the one of `RANK_LAUNCHERS` that a command runs, or an empty string."""
    program = " ".join(Path(word).name for word in takewhile(lambda word: not word.endswith((".py", ".sh")), command))
    return next((launcher for launcher in RANK_LAUNCHERS if f" {launcher} " in f" {program} "), "")


def check_reach(requested: Config, other_flags: Sequence[str], passed_keys: Sequence[str]) -> None:
    """Raise ConfigError for `other_flags`, or a setting that a script would ignore and that is not in `passed_keys`."""
    if private := requested.stated.get("task.private_data"):  # which must not simply be left out
        raise ConfigError(f"{private.source} does not reach a script. Pass `private_data=True` to `Learner` instead.")
    unused = list(other_flags)
    for key, override in requested.stated.items():
        is_built_in = key.partition(".")[0] in BUILT_IN_SECTIONS and key not in (*RUN_KEYS, *passed_keys)
        wants_evaluator = key == "up.has_evaluator" and requested.section("up", UpSettings).has_evaluator
        if is_built_in or wants_evaluator or key == "up.parallel":
            unused.append(f"{override.source}: {key}")
    if unused:
        raise ConfigError(
            f"{unused[0]} applies only to the built-in worker and evaluator, which a script replaces. Leave it out; "
            "the script's own arguments go after its name."
        )


def check_resume(
    command: Sequence[str], folder: RunFolder, state: State, record: RunRecord | None, requested: Config
) -> None:
    """Raise ConfigError if a run would switch between a script and the built-in worker, or change its seed or name."""
    if record is None:
        return
    has_script = state.has_script
    if not folder.config.exists():  # a restored backup, whose record names a task unless a script has started it
        has_script = bool(command or (not record.task and requested.section("up", UpSettings).worker_ids))
    if has_script and not command:
        raise ConfigError(f"The run in {folder.path} was trained by a script. Add its command again, after `--`.")
    if command and record.task and not has_script:
        raise ConfigError(f"The run in {folder.path} trains the task {record.task}. Give the script another --run-dir.")
    fixed = {
        RECORD_KEYS[key]: value for key, value in _shared_settings(requested).items() if key in ("run.id", "run.seed")
    }
    if command and (difference := record.first_difference(fixed)):
        raise ConfigError(f"Cannot resume the run in {folder.path}: {difference}")


def unset_keys(config: Config) -> set[str]:
    """Return the settings that are left to the script, which config.toml must not fix at their defaults."""
    keys = {f"{name}.{key}" for name in ("run", "sync", "task") for key in type(config.sections[name]).model_fields}
    return keys - config.stated.keys()


def plan_script(
    command: Sequence[str], folder: RunFolder, state: State, config: Config, record: RunRecord | None
) -> WorkerScript:
    """Build each worker's environment. GPUs are dealt to the ranks in order, and shared if there are too few."""
    up, shared, gpus = config.section("up", UpSettings), _shared_settings(config), visible_gpus()
    if record is not None:
        shared = {key: value for key, value in shared.items() if key not in automatic_keys(record.features)}
        shared |= {"run.id": record.run, "run.seed": record.seed}
    variables = {}
    for number, (worker, region) in enumerate(up.worker_ids.items()):
        own = {
            "worker.broker": state.address,
            "worker.relay": state.relays[up.relay_names[region]] if up.relays else None,
            "worker.key": client_file(folder.keys.resolve(), worker),
            "worker.id": worker,
            "worker.region": region,
            "run.learners": len(up.worker_ids),
            "worker.checkpoint_dir": folder.workers.resolve(),
            "log.file": folder.log(worker).resolve(),
            "worker.follow_any_run": "true",  # for a script with a checkpoint folder of its own
        }
        variables[worker] = {
            variable_name(key): str(value) for key, value in (shared | own).items() if value is not None
        }
        variables[worker] |= {"PYTHONUNBUFFERED": "1", **observing_variables(journal_in(folder.logs), os.environ)}
        if gpus:
            places = (number * up.ranks + rank for rank in range(min(up.ranks, len(gpus))))
            variables[worker][GPU_VARIABLE] = ",".join(gpus[place % len(gpus)] for place in places)
    return WorkerScript(command, variables, shared)


def _shared_settings(config: Config) -> dict[str, Any]:
    given = {f"{name}.{key}": value for name in ("run", "sync") for key, value in config.stated_in(name).items()}
    return {key: value for key, value in given.items() if key in RUN_KEYS or key.startswith("sync.")}
