"""Run the commands whose containers have the host's result folder, such as `follow`, `wait` and `export`."""

import itertools
import os
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import click

from isles.ops.cli.main import RESULT_VARIABLE, run
from isles.ops.compose import mounts
from isles.ops.compose.failures import logging_errors
from isles.ops.compose.inputs import PATH_SETTINGS
from isles.ops.compose.owner import project_name
from isles.ops.compose.results import SHARED_UMASK, ComposeHints
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.run_dir import RunFolder
from isles.proto.config.loader import variable_name
lazy from isles.ops.compose.script_worker import script_files
lazy from isles.ops.follow.waiting import wait_for_scripts
lazy from isles.ops.monitor.status_poller import poll_broker


def run_with_results(arguments: Sequence[str]) -> int:
    """Run a command in a container that has the host's result folder."""
    os.umask(SHARED_UMASK)
    host_folder, project = Path(os.environ[RESULT_VARIABLE]), project_name()
    endpoints: list[BrokerEndpoint] = []

    def hints(endpoint: BrokerEndpoint) -> ComposeHints:
        endpoints.append(endpoint)
        return ComposeHints(
            endpoint, mount=mounts.RESULT_DIR, host_folder=host_folder, models=mounts.MODELS_DIR, project=project
        )

    code = run(arguments, hints)
    if code == 0 and arguments[0] == "wait" and {"-h", "--help"}.isdisjoint(arguments):
        return logging_errors("wait", lambda _: _await_files(host_folder, endpoints[0]))
    return code


def use_earlier_inputs(arguments: Sequence[str]) -> None:
    """If a command reads an earlier run, replace the inputs from FLAGS by those in that run's summary."""
    os.umask(SHARED_UMASK)
    for before, word in itertools.pairwise(arguments):
        path = Path(word.removeprefix("--run-dir="))
        if before != "--output" and path.parent in (mounts.STORE_DIR / "runs", mounts.RESULT_DIR / "runs"):
            settings = (RunFolder(mounts.RESULT_DIR / "runs" / path.name).read_summary() or {}).get("settings", {})
            for name in PATH_SETTINGS if settings else ():
                os.environ[variable_name(f"task.{name}")] = settings.get(f"task.{name}", "")


def _await_files(host_folder: Path, endpoint: BrokerEndpoint) -> None:
    """Wait for what the scripts save after their run has finished, so that `docker compose down` is then safe."""
    if (files := script_files()).is_running:
        click.echo("Waiting for the script to end.", err=True)
        with closing(poll_broker(endpoint)) as poller:
            if not wait_for_scripts(poller, lambda: files.is_running):
                click.echo(
                    "warning: A worker's container does not respond. Its script's files may be missing.", err=True
                )
    if folder := files.copy():
        click.echo(f"The script's own files are in {host_folder / folder.name}.")
