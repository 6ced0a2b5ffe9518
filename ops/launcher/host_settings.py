"""Check the settings of `--hosts`, and derive those that depend on it."""

import glob
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from isles.ops.hosts.errors import HostError
from isles.ops.hosts.host_list import Host, read_hosts
from isles.ops.hosts.logins import Logins
from isles.ops.hosts.requirements import read_requirements
from isles.ops.hosts.uploads import dangling_links
from isles.ops.launcher.gpus import count_gpus
from isles.ops.launcher.prepare import absolute
from isles.ops.settings import HOST_SETTINGS, UpSettings
from isles.proto.config.credentials import without_secrets
from isles.proto.config.loader import VARIABLE_PREFIX, Config, Override, resolve
from isles.proto.config.traits import Trait, names_with
from isles.proto.errors import ConfigError, UnreachableError
from isles.workers.learner.settings import WorkerSettings

TOKEN_VARIABLE: Final = "HF_TOKEN"
PATH_SETTINGS: Final = set(names_with(UpSettings, Trait.PATH))


def listed(text: str) -> list[str]:
    """Split a setting at commas, or at line ends if it has any."""
    return [part.strip() for part in text.split("\n" if "\n" in text else ",") if part.strip()]


def _joined(parts: Sequence[str]) -> str:
    """Return the text that `listed` splits into `parts`."""
    return "".join(f"{part}\n" for part in parts) if any("," in part for part in parts) else ",".join(parts)


def hosts_of(up: UpSettings) -> dict[str, Host]:
    """Return the hosts by learner ID. Raises ConfigError."""
    hosts = read_hosts(up.hosts)
    if taken := hosts.keys() & {*up.regions, *up.outer_names}:
        raise ConfigError(f"--hosts: {min(taken)} is also the name of a local process. Give the host another region.")
    return hosts


def with_hosts(config: Config, requested: Config, *, has_started: bool = False) -> Config:
    """Count the hosts as learners, keep the evaluator off a GPU that only they have, and make paths absolute."""
    up = config.section("up", UpSettings)
    if not up.hosts:
        for name in HOST_SETTINGS:
            if requested.stated_in("up").get(name):
                source = requested.stated[f"up.{name}"].source
                raise ConfigError(f"{source}: up.{name} has no effect without --hosts. Leave it out.")
        return config
    if without_secrets(up.torch_source) != up.torch_source:
        raise ConfigError(
            "--torch-source has credentials in its URL, which would be saved in the run folder and shown in the hosts' "
            "process lists. Put them in ~/.netrc on each host instead."
        )
    derived = {f"up.{name}": absolute(one) for name, one in up.model_dump(include=PATH_SETTINGS).items() if one}
    derived["up.copy_paths"] = _joined([absolute(path) for path in listed(up.copy_paths)])
    if up.hosts.startswith("@"):
        derived["up.hosts"] = f"@{absolute(up.hosts[1:])}"
    has_new_workers = not requested.stated.keys().isdisjoint({"up.hosts", "up.workers"})
    has_new_workers |= up.hosts.startswith("@") and not has_started  # the file may have changed since a failed start
    if "run.learners" not in (requested if has_new_workers else config).stated:
        derived["run.learners"] = str(max(1, len(up.worker_ids) + len(hosts_of(up))))
    wants_cuda = config.section("worker", WorkerSettings).device.startswith("cuda")
    if wants_cuda and "evaluator.device" not in requested.stated and not count_gpus():
        derived["evaluator.device"] = "auto"
    flags = [*config.stated.values(), *(Override(key, value, "--hosts") for key, value in derived.items())]
    models = {name: type(section) for name, section in config.sections.items()}
    return replace(resolve(models, flags=flags), automatic=config.automatic)


def check_hosts(config: Config, logins: Logins) -> None:
    """Check what the hosts will be sent, and log in to them. Repeating the call tries no host again.

    Raises:
        ConfigError: If a file or a variable is missing.
        UnreachableError: If there are no local workers and no host can be reached.
    """
    up = config.section("up", UpSettings)
    if not up.hosts or logins.outcomes:
        return
    _check_files(up)
    forwarded_variables(up)
    hosts = hosts_of(up)
    if not hosts and not up.worker_ids and not up.hosts.startswith("@"):
        raise ConfigError(f"--hosts {up.hosts!r} names no host. Write it as in --hosts us=gpu1,eu=me@gpu2.example.com.")
    logins.try_all(hosts, up.ssh_config, up.host_python, listed(up.forward_env))
    errors = [f"{host.worker}: {one}" for host, one in logins.outcomes.items() if isinstance(one, HostError)]
    if hosts and len(errors) == len(hosts) and not up.worker_ids:
        for text in errors if len(errors) > 1 else ():
            click.echo(f"host {text}", err=True)
        raise UnreachableError("No host can be used." if len(errors) > 1 else f"Cannot use the host {errors[0]}")


def _check_files(up: UpSettings) -> None:
    if shutil.which("ssh") is None:
        raise ConfigError("--hosts needs the program ssh, which was not found. Install the OpenSSH client.")
    for flag, path in (("--requirements", up.requirements), ("--ssh-config", up.ssh_config)):
        if path and not os.path.isfile(path):
            raise ConfigError(f"{flag} {path} is not a file. Check the path.")
    found = read_requirements(up.requirements)
    for link in dangling_links([*listed(up.copy_paths), *found.editables]):
        click.echo(
            f"warning: The link {link} leads to {link.readlink()}, which does not exist here. No host gets it.",
            err=True,
        )
    if up.torch_source and "://" not in up.torch_source and not any(Path(up.torch_source).glob("*.whl")):
        raise ConfigError(
            f"--torch-source {up.torch_source} is not a folder with wheels. Give a folder on this machine, or the URL "
            "of a package index."
        )
    if up.host_python and (up.requirements or up.torch_source):
        raise ConfigError("--host-python installs no packages, so leave out --requirements and --torch-source.")
    for path in listed(up.copy_paths):
        if not os.path.exists(path) and not glob.glob(path, recursive=True):
            raise ConfigError(f"--copy {path} does not exist: no file or folder matches it. Check the path.")


def forwarded_names(up: UpSettings) -> list[str]:
    """Return the names in `--forward-env`. Raises ConfigError for anything else, without repeating it."""
    names = listed(up.forward_env)
    if any(not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII) or name.startswith(VARIABLE_PREFIX) for name in names):
        raise ConfigError(
            f"--forward-env takes names of variables, such as {TOKEN_VARIABLE}, without values and without those "
            f"of isles. Set the variable first, and pass settings with --set."
        )
    return names


def forwarded_variables(up: UpSettings, environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the variables of `--forward-env`. Raises ConfigError for one that is not set."""
    variables = {}
    for name in forwarded_names(up):
        variables[name] = environment.get(name) or (_stored_token() if name == TOKEN_VARIABLE else "")
        if not variables[name]:
            raise ConfigError(f"--forward-env names {name}, which is not set here. Export it, or leave it out.")
    return variables


def _stored_token() -> str:
    """Return the token of `hf auth login`, or an empty string."""
    try:
        from huggingface_hub import get_token  # noqa: PLC0415
    except ImportError:
        return ""
    return get_token() or ""
