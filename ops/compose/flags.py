"""Parse the variable FLAGS with the options of `isles up`, and divide it among the Compose services."""

import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import click

from isles.brokers.settings import BrokerSettings
from isles.ops.cli import up
from isles.ops.cli.main import isles
from isles.ops.cli.options import SettingOption, flag_overrides, load_config
from isles.ops.cli.services import PROCESSES
from isles.ops.cli.spellings import ALIAS, add_spellings
from isles.ops.compose.inputs import Input, inputs_of
from isles.ops.compose.share import Script, Setting, Share
from isles.ops.follow.event_command import split_command
from isles.ops.launcher.defining_site import awaits_all, defining_data, has_private_data, waiting_flags
from isles.ops.launcher.host_settings import forwarded_names
from isles.ops.launcher.run_config import (
    PER_WORKER_TASK_SETTINGS,
    WORKER_KEY,
    all_times,
    check_worker_overrides,
    parse_worker_overrides,
    with_shared_batch_size,
)
from isles.ops.launcher.script import check_reach, rank_launcher
from isles.ops.launcher.site_validation import with_site_validation
from isles.ops.settings import HOST_SETTINGS, UpSettings, section_models
from isles.proto.config.loader import Config, Override, property_schema, toml_value, variable_name
from isles.proto.config.timeouts import check_times
from isles.proto.errors import ConfigError
from isles.proto.rules.automatic import AUTO
from isles.proto.run.sites import parse_site_weights
from isles.proto.runtime.advice import variable_source
from isles.workers.learner.settings import EvaluatorSettings, WorkerSettings
from isles.workers.tracking.edits import script_digests
from isles.workers.tracking.used_files import CODE_SUFFIXES
from isles.workers.trainer.training.step_count import counts_in_epochs

SECTIONS: Final[Mapping[str, Sequence[str]]] = {
    **{one.role: (one.section, *(section for section, _ in one.others)) for one in PROCESSES.values()},
    "relay": ("broker",),
    "prepare": ("run", "sync", "task"),
    "follower": ("run", "task"),
}
"""A service's name, up to the first dash -> its sections besides `log`."""
NEW_RUN: Final = ("run", "sync", "task", "worker", "broker")
"""The sections that decide what a new run is."""
HOME_BROKER_ONLY: Final = ("broker.health_port", "broker.spare_keys", "broker.websocket")
"""Starts of the keys that a relay does not get."""
ON_EVENT: Final = "--on-event="
OWN_OPTIONS: Final = ("config_file", "assignments", "keeps_history")
"""The options of `isles up` that set settings without being one."""
REQUIREMENTS: Final = "up.requirements"
FORWARD_ENV: Final = "up.forward_env"
SCRIPT_KEYS: Final = ("worker.await_run", "worker.follow_any_run", "worker.threads", "worker.broker_timeout_seconds")
"""The worker settings that also apply to a script."""

COMPOSE_WAYS: Final[Mapping[tuple[str, ...], str]] = {
    ("up.workers",): "Set US, EU, ASIA or AU to a number of workers, or WORKERS on a region's own machine",
    ("up.outers",): "Use `docker compose up --scale outer=N`",
    ("up.has_evaluator",): "The evaluator runs unless you use `docker compose up --scale evaluator=0`",
    ("up.relays",): "Every region has a relay",
    ("up.ranks", "up.parallel", "worker.parallel"): "Each worker has one GPU; see docker-compose.gpu.yml",
    ("up.drain_seconds",): "Set stop_grace_period in docker-compose.override.yml",
    ("up.stall_seconds", "limit_seconds"): "End the run with `docker compose exec broker isles finish`",
    ("up.run_dir", ALIAS): "Volumes hold the run; `docker compose --project-name NAME` starts another",
    (REQUIREMENTS,): "Add your script after `--`, or build an image with the packages",
    (FORWARD_ENV,): "Add your script after `--`, or give the variable to the services in docker-compose.override.yml",
    ("up.hosts", *(f"up.{name}" for name in HOST_SETTINGS), "broker.bind", "broker.port"): (
        "For other machines, set BIND, add docker-compose.public.yml and use `isles invite`"
    ),
    ("broker.index", "broker.blobs"): "Add docker-compose.cluster.yml",
    ("log.file",): "Use `docker compose logs`",
    ("is_detached",): "Use `docker compose up --detach`",
    ("after",): "Use `NEXT_RUN=new-name docker compose up --detach`",
    ("is_json",): "Read results/summary.json",
    ("has_dashboard",): "The service dashboard always runs, at DASHBOARD_ADDRESS",
    ("chaos",): "Use `isles chaos --compose PROJECT` on the host",
}
"""Settings and options that only concern the processes of `isles up` -> what to do under Compose."""
WIRING: Final = frozenset(
    {"broker", "checkpoint_dir", "id", "invite", "key", "keys", "region", "relay", "save_dir", "store", "upstream"}
)
"""Names of the settings by which the compose file identifies and connects its services."""


@dataclass(frozen=True)
class Flags:
    """FLAGS, checked together with the other variables."""

    config: Config
    """Has one worker, REGION-0, for each region that has any."""
    regions: Mapping[str, int]
    """Region -> its number of workers."""
    regional: Mapping[str, str]
    """Settings of single regions, such as `eu-0.data`."""
    follower_words: Sequence[str]
    script: Script | None

    @property
    def forwarded(self) -> list[str]:
        """The names of the variables that a script gets from `.env`."""
        return forwarded_names(self.config.section("up", UpSettings))

    @property
    def script_inputs(self) -> list[Input]:
        """The files that a script needs first. An absolute path may be in an image of the user's."""
        if self.script is None:
            return []
        names = [word for word in self.script.command if word.endswith(CODE_SUFFIXES)][:1]
        return [("script", one) for one in (*names, self.script.requirements) if re.fullmatch(r"[^\s/]\S*", one)]

    def share_of(self, service: str) -> Share:
        """Return what one service gets, which is only what its process reads."""
        kind, _, region = service.partition("-")
        region = region or next(iter(self.regions))  # on a region's own machine, the names have no suffix
        sections = (*SECTIONS.get(kind, ()), "log")
        given = {key: one for key, one in self._shared().items() if key.partition(".")[0] in sections}
        share = Share(words=list(self.follower_words) if kind == "follower" else [])
        if kind == "prepare":  # which looks for the program, and must not see its arguments
            commands = (word.removeprefix(ON_EVENT) for word in self.follower_words if word.startswith(ON_EVENT))
            share.words = [shlex.join(split_command(command)[:1]) for command in commands]
            own = (self._own(f"{region}-0") for region, count in self.regions.items() if count)
            variables = ({variable_name(key): one.value for key, one in settings.items()} for settings in own)
            share.inputs = [found for one in variables for found in inputs_of(one)] + self.script_inputs
            share.patience = self.config.section("broker", BrokerSettings).early_stopping_patience
            if not any(self.regions.values()) and self.script is None:
                shared = (one for key, one in self._shared().items() if not key.startswith(HOME_BROKER_ONLY))
                share.new_run = [one for one in shared if one.key.partition(".")[0] in NEW_RUN]
        if kind == "relay":
            given = {key: one for key, one in given.items() if not key.startswith(HOME_BROKER_ONLY)}
        if kind == "worker":
            given |= self._own(f"{region}-0")
            share.defining_data = self._defining_data(f"{region}-0")
        if kind in ("worker", "evaluator"):
            share.worker_devices, share.evaluator_device = self._devices()
        if self.script is not None and kind in ("worker", "evaluator", "prepare"):  # an argument may be a secret
            hidden: dict[str, Any] = {} if kind == "worker" else {"command": [], "variables": {}}
            share.script = self.script.model_copy(update=hidden)
        share.settings = [one._replace(replaces=os.environ.get(variable_name(key), "")) for key, one in given.items()]
        return share

    def _shared(self) -> dict[str, Setting]:
        """Return the settings from FLAGS, and those that `isles up` derives."""
        config = self.config
        found = {key: Setting(key, AUTO, "FLAGS") for key in config.automatic}
        for key, one in config.stated.items():
            if one != up.HAS_KEYS and not one.source.startswith("the variable"):  # which the services have already
                found[key] = Setting(key, _as_text(one, config), one.source)
        if "worker.device" in found and "evaluator.device" not in config.stated:
            found["evaluator.device"] = found["worker.device"]._replace(key="evaluator.device")
        idle = [f"worker-{region}" for region, count in self.regions.items() if not count]
        if awaits_all(config, num_sites := len(self.regions) - len(idle), has_epochs=counts_in_epochs(config)):
            found["broker.min_sites"] = Setting("broker.min_sites", str(num_sites), "the number of regions")
        if spare := ",".join(filter(None, (config.section("broker", BrokerSettings).spare_keys, *idle))):
            found["broker.spare_keys"] = Setting("broker.spare_keys", spare, "the regions without workers")
        if (weights := found.get("broker.site_weights")) and (given := parse_site_weights(weights.value)):
            # A site has the name of its key, which here is that of its service.
            aliases = {f"worker-{region}": given[region] for region in self.regions if region in given}
            text = ",".join(f"{site}={weight}" for site, weight in (aliases | given).items())
            found[weights.key] = weights._replace(value=text)
        return found

    def _devices(self) -> tuple[list[str], str]:
        """Return the device setting of each region's workers, and that of the evaluator."""
        shared = self.config.section("worker", WorkerSettings).device
        given = self._shared().get("evaluator.device")
        evaluator = given.value if given else self.config.section("evaluator", EvaluatorSettings).device
        return [self.regional.get(f"{region}-0.device", shared) for region in self.regions], evaluator

    def _own(self, worker: str) -> dict[str, Setting]:
        found = {}
        for assigned, value in self.regional.items():
            owner, _, name = assigned.rpartition(".")
            key = f"{'task' if name in PER_WORKER_TASK_SETTINGS else 'worker'}.{name}"
            if owner == worker:
                found[key] = Setting(key, value, "--set")
        if waiting_flags(self.config, self.regional, worker):
            found["worker.await_run"] = Setting("worker.await_run", "true", "--private-data")
        return found

    def _defining_data(self, worker: str) -> str | None:
        """Cover data that an override file gives to a region. The first never waits, since all may have their own."""
        first = next(iter(self.config.section("up", UpSettings).worker_ids))
        if worker == first or not has_private_data(self.config):
            return None
        return defining_data(self.config, self.regional) or str(self.config.stated_in("task").get("data", ""))


def options() -> list[click.Parameter]:
    """Return the options of FLAGS: those of `isles up`, and the others of `isles follow`."""
    own = _up_options()
    taken = {flag for option in own for flag in option.opts}
    return [*own, *(option for option in _follow_options() if taken.isdisjoint(option.opts))]


def parse_flags(text: str, regions: Mapping[str, int]) -> Flags:
    """Check FLAGS as `isles up` checks its command line, without reading the model or the data.

    Args:
        text: The value of FLAGS.
        regions: Region -> its number of workers.

    Raises:
        ConfigError: For an invalid setting, or a flag that has no meaning under Compose.
        click.UsageError: For an unknown flag, or one that lacks its value.
    """
    try:
        words = shlex.split(text.replace("\\\n", " "))
    except ValueError as error:
        raise ConfigError(f"FLAGS cannot be split into words ({error}). Check its quotes.") from error
    split = words.index("--") if "--" in words else len(words)
    words, script = words[:split], words[split + 1 :]
    command = click.Command("isles up", params=options(), add_help_option=False)
    context = command.make_context(command.name, list(words))
    raw, _, given = command.make_parser(context).parse_args(words)
    values = context.params
    if values[ALIAS] is not None:
        raise _refusal(ALIAS, f"the run folder {values[ALIAS]}")
    others = [one for one in dict.fromkeys(given) if isinstance(one, click.Option) and "__" not in str(one.name)]
    follower_words = [word for one in others if one.name not in OWN_OPTIONS for word in _for_follower(one, raw)]

    stated = [*flag_overrides(command.params, values), *([up.KEEPS_HISTORY] if values["keeps_history"] else [])]
    assignments = [one for one in values["assignments"] if not WORKER_KEY.match(one)]

    def load(workers: Iterable[str]) -> Config:
        derived = [up.HAS_KEYS, Override("up.workers", ",".join(f"{region}=1" for region in workers), "REGIONS")]
        config = load_config(
            section_models(), file=values["config_file"], stated=[*derived, *stated], assignments=assignments
        )
        of_script = (REQUIREMENTS, FORWARD_ENV) if script else ()
        _check_settings(one for one in config.stated.values() if one not in derived and one.key not in of_script)
        return config

    regional = check_worker_overrides(load(regions), _by_region(values["assignments"], regions))
    config = load([region for region, count in regions.items() if count] or regions)
    own = _script_of(script, config, values["assignments"]) if script else None
    regional = with_site_validation(config, {}, regional, None)
    check_times(all_times(config))
    return Flags(with_shared_batch_size(config, regional), regions, regional, follower_words, own)


def _script_of(command: list[str], config: Config, assignments: Sequence[str]) -> Script:
    if launcher := rank_launcher(command):
        raise ConfigError(f"Cannot run `{launcher}` under Compose, where each worker has one GPU. Use `python`.")
    device = config.stated.get("worker.device")
    from_gpu_file = ["worker.device"] if device and device.source == variable_source(variable_name(device.key)) else []
    regional = [f"--set {one}" for one in assignments if WORKER_KEY.match(one)]
    check_reach(config, regional, [*SCRIPT_KEYS, *from_gpu_file])
    requirements = config.section("up", UpSettings).requirements
    return Script(command=command, requirements=requirements, digests=script_digests(command))


@cache
def _up_options() -> list[click.Parameter]:
    return add_spellings(up.build("up")).params


@cache
def _follow_options() -> list[click.Parameter]:
    command = isles.get_command(click.Context(isles), "follow")
    assert command is not None
    return [
        option
        for option in command.params
        if isinstance(option, click.Option)
        and not isinstance(option, SettingOption)
        and option.expose_value
        and not option.required
        and option.name not in (*WIRING, "stay")
    ]


def _for_follower(option: click.Option, raw: Mapping[str, Any]) -> list[str]:
    """Return an option as words of `isles follow`. Raises ConfigError if that command does not have it."""
    flag, value = option.opts[0], raw[str(option.name)]
    if not any(flag in one.opts for one in _follow_options()):
        raise _refusal("chaos" if flag.startswith("--chaos") else str(option.name), f"the flag {flag}")
    if option.is_flag:
        return [option.secondary_opts[0] if value is False and option.secondary_opts else flag]
    return [f"{flag}={one}" for one in (value if option.multiple else [value])]


def _check_settings(stated: Iterable[Override]) -> None:
    for one in stated:
        section, _, name = one.key.partition(".")
        is_wiring = section not in ("run", "sync", "task") and name in WIRING
        if is_wiring or section == "up" or any(one.key in names for names in COMPOSE_WAYS):
            raise _refusal(one.key, one.source)
        if one.key != one.key.lower():
            raise ConfigError(f"{one.source}: under Compose, a custom task's settings need lower-case names.")


def _refusal(name: str, source: str) -> ConfigError:
    way = next((way for names, way in COMPOSE_WAYS.items() if name in names), "Use docker-compose.override.yml")
    return ConfigError(f"{source} is for the processes of `isles up`, and Compose starts its own. {way}.")


def _by_region(assignments: Sequence[str], regions: Mapping[str, int]) -> dict[str, str]:
    """Return `--set worker.eu.KEY=VALUE` as the settings of the worker eu-0, which stands for all replicas."""
    names = {name: region for region in regions for name in (region, f"worker-{region}")}
    names |= {f"{region}-0": region for region, count in regions.items() if count <= 1}
    found = {}
    for key, value in parse_worker_overrides(assignments).items():
        worker, _, name = key.rpartition(".")
        if worker not in names:
            raise ConfigError(
                f"--set worker.{key}: under Compose, the workers of a region share their settings. Write "
                f"worker.REGION.{name}, with one of {', '.join(regions)}."
            )
        _check_settings([Override(f"worker.{name}", value, f"--set worker.{key}")])
        found[f"{names[worker]}-0.{name}"] = value
    return found


def _as_text(one: Override, config: Config) -> str:
    """Write a value from a settings file as a variable has it."""
    section, _, name = one.key.partition(".")
    model = type(config.sections[section])
    if one.is_text or (isinstance(one.value, str) and name in model.model_fields):
        return str(one.value)
    if separator := isinstance(one.value, list) and property_schema(model, name).get("separator"):
        return str(separator).join(map(str, one.value))
    if isinstance(one.value, str | int | float):
        return toml_value(one.value)
    raise ConfigError(f"{one.source}: under Compose, {one.key} must be a text, a number or a boolean.")
