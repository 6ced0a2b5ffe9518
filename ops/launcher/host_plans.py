"""Derive from a run's settings what each host gets: files, packages, and its worker's command and settings."""

import glob
import json
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from isles.ops.hosts.host_list import Host
from isles.ops.hosts.messages import Job
from isles.ops.hosts.provision import HostPlan, Installation
from isles.ops.hosts.requirements import HostRequirements, read_requirements
from isles.ops.hosts.uploads import FileUpload, find_uploads, remote_name, shared_tree
from isles.ops.hosts.wheel import build_wheel, installed_versions
from isles.ops.launcher.defining_site import waiting_flags
from isles.ops.launcher.host_settings import forwarded_variables, listed
from isles.ops.launcher.next_run import read_salt
from isles.ops.launcher.prepare import WORKER_SOURCES, own_sources
from isles.ops.launcher.private_code import may_be_private
from isles.ops.launcher.run_config import worker_flags
from isles.ops.launcher.script import WorkerScript
from isles.ops.processes.child_process import hash_seed_variable
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import LogSettings, UpSettings
from isles.proto.auth.key_files import client_file, read_broker_key
from isles.proto.auth.secret_files import locate_secret
from isles.proto.config.loader import Config, variable_name
from isles.proto.config.traits import Trait, names_with
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.settings import EVALUATOR_DEVICE_VARIABLE, WORKER_DEVICES_VARIABLE, WorkerSettings
from isles.workers.trainer.data.settings import split_sources
from isles.workers.trainer.data.sources import is_split_folder
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.training.run_task import task_kind
lazy from isles.workers.trainer.data.formats.label_tables import TABLE_NAMES

BROKER_TIMEOUT_SECONDS: Final = 1800.0
"""Default of `worker.broker_timeout_seconds` on a host, where no supervisor would stop a worker without a launcher."""
AGENT: Final = "isles.ops.launcher.host_agent"
PATH_SETTINGS: Final = names_with(TaskSettings, Trait.PATH)
LOCAL_KEYS: Final = frozenset(
    f"{section}.{name}"
    for section, model in (("worker", WorkerSettings), ("log", LogSettings))
    for name in names_with(model, Trait.LOCAL)
)
"""Settings whose values mean something only on this machine."""


@dataclass(frozen=True)
class HostPlanner:
    """Plans each host of one start. The hosts' keys must exist."""

    folder: RunFolder
    state: State
    config: Config
    unset: set[str]
    """Settings that a worker derives or takes from the run."""
    script: WorkerScript | None
    settings_epoch: int

    @property
    def up(self) -> UpSettings:
        return self.config.section("up", UpSettings)

    @property
    def broker_timeout_seconds(self) -> float:
        return self.config.section("worker", WorkerSettings).broker_timeout_seconds or BROKER_TIMEOUT_SECONDS

    def plan(self, host: Host) -> HostPlan:
        key = locate_secret(client_file(self.folder.keys, host.worker)).read_text(encoding="utf-8")
        run = digest_of(read_broker_key(self.folder.keys).public.encode() + read_salt(self.folder))[:12]
        sources = self._sources(host)
        patterns = [pattern for name, source in sources.items() for pattern in self._patterns(name, source)]
        fixed = self._settings(host, "", ("task", "worker", "log"))  # the other sections are written anew on a resume
        signature = [fixed, self._command(host, "", 1), self.up.ranks, self.up.parallel, key, self.settings_epoch]
        return HostPlan(
            folder=self.up.host_dir,
            wheel=self._wheel,
            installation=self._installation,
            patterns=[*patterns, *self._named_patterns],
            directory=os.getcwd(),
            gpus=host.gpus,
            wants_gpus=self._device(host) != "cpu",
            agent=AGENT,
            worker_folder=f"runs/{run}/{host.worker}",
            signature=json.dumps([*signature, self.up.forward_env]),
            make_job=partial(self._job, host, key),
            source_patterns=self._installation_patterns,
            has_own_code=bool(self.script or task_kind(self.config).modules or self._requirements.editables),
        )

    # ---------------------------------------------------------------------------------------------------------- the job

    def _job(self, host: Host, key: str, root: str, num_gpus: int) -> Job:
        device, num_ranks = self._device(host), self.up.ranks
        if num_gpus and not self.script:  # only the user knows whether a script can run as several ranks
            num_ranks = 1 if ":" in device else num_gpus
        if self.script:
            own = {"worker.id": host.worker, "worker.region": host.region, **self.script.settings}
            own["worker.broker_timeout_seconds"] = self.broker_timeout_seconds
            variables = {variable_name(name): str(value) for name, value in own.items() if value is not None}
            variables["PYTHONUNBUFFERED"] = "1"
        else:
            variables = {WORKER_DEVICES_VARIABLE: ",".join([device] * num_ranks), EVALUATOR_DEVICE_VARIABLE: ""}
            variables |= self._config_on(host, root, ("task",)).secret_variables()
        own_timeout = self.state.worker_settings.get(f"{host.worker}.broker_timeout_seconds")
        return Job(
            name=host.worker,
            command=self._command(host, root, num_ranks),
            is_script=self.script is not None,
            config="" if self.script else self._settings(host, root, ("run", "sync", "task", "worker", "log")),
            key=key,
            variables=variables | self._forwarded | hash_seed_variable(),
            directory=_on_host(root, os.getcwd()),
            num_ranks=num_ranks,
            orphan_seconds=float(own_timeout or self.broker_timeout_seconds),
            may_be_private=self._may_be_private,
            has_own_data=self._has_own_data(host),
        )

    def _has_own_data(self, host: Host) -> bool:
        """Return whether `--set` gives a host a source that is not copied to it from this machine."""
        own = own_sources(self.state.worker_settings, host.worker)
        sources = [(name, source) for name, value in own.items() for source in split_sources(value) if source]
        return not all(self._patterns(name, source) or self._is_named(source) for name, source in sources)

    @cached_property
    def _may_be_private(self) -> bool:
        if getattr(self.config.sections["task"], "private_data", False):
            return True
        if not (self.script or task_kind(self.config).modules):
            return False
        files = (one.content for one in find_uploads(self._named_patterns) if isinstance(one.content, Path))
        return may_be_private(files, self.script.command if self.script else ())

    @cached_property
    def _forwarded(self) -> dict[str, str]:
        return forwarded_variables(self.up)

    def _device(self, host: Host) -> str:
        shared = self.config.section("worker", WorkerSettings).device
        return self.state.worker_settings.get(f"{host.worker}.device", shared).strip().lower()

    def _command(self, host: Host, root: str, num_ranks: int) -> list[str]:
        if self.script:
            return [self._script_word(word, root) for word in self.script.command]
        # The settings file names the copies of its sources. An empty one stays a flag, to override the run's.
        copied = {f"{host.worker}.{name}" for name in WORKER_SOURCES}
        own = {key: value for key, value in self.state.worker_settings.items() if not (value and key in copied)}
        parallel = ["--parallel", self.up.parallel] if num_ranks > 1 else []
        flags = [*waiting_flags(self.config, self.state.worker_settings, host.worker), *worker_flags(own, host.worker)]
        return ["worker", "--id", host.worker, "--region", host.region, *parallel, *flags]

    def _script_word(self, word: str, root: str) -> str:
        """Point an absolute path of a copied file, also in `--flag=PATH`, to the copy."""
        flag, equals, path = word.partition("=") if word.startswith("-") else ("", "", word)
        return f"{flag}{equals}{_on_host(root, path)}" if self._is_named(path) else word

    def _is_named(self, path: str) -> bool:
        """Return whether `path` is an absolute path or glob that `--copy` or the script's command covers."""
        copied = (match for pattern in self._named_patterns for match in glob.iglob(pattern, recursive=True))
        is_inside = (Path(os.path.abspath(path)).is_relative_to(root) for root in copied)
        return os.path.isabs(path) and (path in self._named_patterns or any(is_inside))

    def _settings(self, host: Host, root: str, names: Sequence[str]) -> str:
        """Write a settings file in which paths name the copies."""
        unset = (self.unset | LOCAL_KEYS) - {f"task.{name}" for name in self._sources(host)}
        return self._config_on(host, root, names).to_toml(unset)

    def _config_on(self, host: Host, root: str, names: Sequence[str]) -> Config:
        def place(name: str, source: str) -> str:
            return _on_host(root, source) if self._patterns(name, source) or self._is_named(source) else source

        paths = {
            name: "\n".join(place(name, source) for source in split_sources(value))
            for name, value in self._sources(host).items()
        }
        updates: dict[str, dict[str, Any]] = {"task": paths}
        updates["worker"] = {"broker_timeout_seconds": self.broker_timeout_seconds}
        sections = {name: self.config.sections[name].model_copy(update=updates.get(name)) for name in names}
        return Config(sections, {})

    # ------------------------------------------------------------------------------------------------------------ files

    def _sources(self, host: Host) -> dict[str, str]:
        """Return the task settings that name files or Hub repositories."""
        if self.script:
            return {}
        task = self.config.sections["task"].model_dump(include=set(PATH_SETTINGS))
        task |= own_sources(self.state.worker_settings, host.worker)
        task |= task_kind(self.config).default_sources(task)
        return {name: value for name, value in task.items() if value and isinstance(value, str)}

    def _patterns(self, setting: str, source: str) -> list[str]:
        """Return glob patterns for the files of a source; none if it is not on this machine or is streamed."""
        if len(sources := split_sources(source)) > 1:
            return [pattern for source in sources for pattern in self._patterns(setting, source)]
        if "://" in source:
            return []
        known = task_kind(self.config).local_files(setting, source, self.config.sections["task"].model_dump())
        if known is not None:
            return known
        folder = source.rpartition(":")[0]  # FOLDER:CONFIG selects one config of a dataset
        patterns = _local_patterns(source) or (_local_patterns(folder) if os.path.isdir(folder) else [])
        if is_split_folder(Path(source)):
            patterns += [glob.escape(str(Path(source).absolute().with_name(name))) for name in TABLE_NAMES]
        return patterns

    @cached_property
    def _named_patterns(self) -> list[str]:
        """Patterns for `--copy`, for editable packages, and for the script or the custom task's module."""
        command, modules = self.script.command if self.script else (), []
        paths = [*listed(self.up.copy_paths), *self._requirements.editables]
        has_started = False  # after the script or module, `-m` is a flag of the user's own
        for before, word in zip(("", *command), command, strict=False):
            is_program = not before and "/" in word and not Path(word).name.startswith("python")
            if before == "-m" and not has_started and word.partition(".")[0].isidentifier():
                modules.append(word)
                has_started = True
            elif word.endswith((".py", ".sh")) or (is_program and Path(word).absolute().is_relative_to(Path.cwd())):
                paths.append(word)
                has_started = True
        if not self.script:
            modules += task_kind(self.config).modules
        patterns = [pattern for path in paths for pattern in _local_patterns(path)]
        for module in modules:
            top = glob.escape(os.path.abspath(module.partition(".")[0]))
            patterns += [f"{top}.py", f"{top}/**/*.py"]
        return patterns

    # --------------------------------------------------------------------------------------------------------- packages

    @cached_property
    def _wheel(self) -> FileUpload:
        return FileUpload.of_wheel(*build_wheel())

    @cached_property
    def _local_wheels(self) -> list[Path]:
        source = self.up.torch_source
        return sorted(Path(source).glob("*.whl")) if source and "://" not in source else []

    @cached_property
    def _requirements(self) -> HostRequirements:
        return read_requirements(self.up.requirements)

    @property
    def _installation_patterns(self) -> list[str]:
        return [glob.escape(str(path)) for path in (*self._local_wheels, *self._requirements.paths)]

    @cached_property
    def _installation(self) -> Installation:
        up, python = self.up, f"{sys.version_info.major}.{sys.version_info.minor}"
        if up.host_python:
            return Installation(self._wheel.name, "", python, interpreter=up.host_python)
        # A newer release in the index must not win over the build that the user has put into the folder.
        builds = {path.name.split("-")[1] for path in self._local_wheels if path.name.startswith("torch-")}
        sources = shared_tree(find_uploads(self._installation_patterns))
        return Installation(
            wheel=self._wheel.name,
            extras=self._extras,
            python=python,
            preferences=installed_versions(),
            requirements=[f"torch=={builds.pop()}"] if len(builds) == 1 else [],
            lines=self._requirements.lines,
            torch_source=f"{sources}/{remote_name(up.torch_source)}" if self._local_wheels else up.torch_source,
            sources=sources,
            editables=self._requirements.editables_digest,
        )

    @property
    def _extras(self) -> str:
        extras = task_kind(self.config).extras(self.config.sections["task"].model_dump())
        return ",".join(dict.fromkeys([*extras, *self._requirements.extras]))


def _on_host(root: str, path: str) -> str:
    return f"{root}/{remote_name(os.path.expanduser(path))}"


def _local_patterns(source: str) -> list[str]:
    path = os.path.abspath(os.path.expanduser(source))
    if os.path.exists(path):
        return [glob.escape(path)]
    return [path] if next(glob.iglob(path, recursive=True), None) else []
