"""`docker compose run --rm plan`: `isles plan` for the run that `.env` describes. It uses no volume of a run."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import click

from isles.ops.cli.main import run
from isles.ops.compose import mounts
from isles.ops.compose.flags import SCRIPT_KEYS, Flags
from isles.ops.compose.requirements import install
from isles.ops.compose.share import Share
from isles.ops.launcher.sandbox import EVERYWHERE, FLAG
from isles.ops.processes import landlock
from isles.ops.processes.child_process import THREAD_VARIABLES
from isles.proto.config.loader import variable_name
from isles.proto.errors import ConfigError
from isles.proto.observability.logs import Logger, SilentLogger
from isles.proto.observability.printed_errors import ERROR_PREFIX
from isles.workers.tracking.working_directory import WorkingDirectory


class TextLogger(SilentLogger):
    """Prints the text of each event as `isles plan` prints its own, since a person reads this service's output."""

    def info(self, event: str, **fields: Any) -> None:
        click.echo(fields.get("text", event), err=True)

    def warning(self, event: str, **fields: Any) -> None:
        click.echo(f"warning: {fields.get('text', event)}", err=True)

    def error(self, event: str, **fields: Any) -> None:
        click.echo(f"{ERROR_PREFIX}{fields.get('text', event)}", err=True)


def share_of_plan(flags: Flags) -> Share:
    """Return what all workers get, with the flags of `isles up` that give the regions their workers and settings."""
    share = flags.share_of("worker-of-any-region")
    share.defining_data = None
    share.settings = [one for one in share.settings if one.key != "worker.await_run"]
    share.words = ["--workers=" + ",".join(f"{region}={count}" for region, count in flags.regions.items())]
    for key, value in flags.regional.items():
        worker, _, name = key.rpartition(".")
        region = worker.removesuffix("-0")
        share.words += [f"--set=worker.{region}-{n}.{name}={value}" for n in range(flags.regions[region])]
    return share


def run_plan(given: Sequence[str], logger: Logger) -> NoReturn:
    """Run `isles plan` with the share that `keys` has written, and with the user's own flags."""
    if (share := Share.read(mounts.KEYS_DIR)).refusal:
        raise ConfigError(share.refusal)
    if mounts.DATA_DIR.is_dir():
        os.environ["DATA_DIR"] = str(mounts.DATA_DIR)
    work = WorkingDirectory(mounts.INPUT_DIR, mounts.ROOT / "tmp/plan", mounts.input_folder())
    sys.exit(run(enter_plan(share, given, work, logger)))


def enter_plan(share: Share, given: Sequence[str], work: WorkingDirectory, logger: Logger) -> list[str]:
    """Set this process up as a worker's container would be, and return the arguments of `isles plan`.

    Args:
        share: The result of `share_of_plan`.
        given: The user's own flags.
        work: A scratch directory for a script's requirements.
        logger: Is told of their installation.
    """
    share.apply(os.environ)
    has_sites = any(word.partition("=")[0] == "--sites" for word in given)
    # The user's folders are mounted read-only, so the container protects them even without Landlock.
    writable = work.parent.parent if landlock.is_available() and landlock.allows_moves() else EVERYWHERE
    arguments = ["plan", f"{FLAG}={writable}", *([] if has_sites else share.words), *given]
    if (script := share.script) is None:
        return arguments
    if threads := os.environ.get(variable_name("worker.threads")):
        os.environ.update(dict.fromkeys(THREAD_VARIABLES, threads))
    for key in (*SCRIPT_KEYS, "worker.device"):  # which `isles up` refuses for a script
        os.environ.pop(variable_name(key), None)
    work.parent.mkdir(parents=True, exist_ok=True)
    if script.requirements:
        programs = install(script.requirements, Path(work.parent, "_environments"), work, logger) / "bin"
        os.environ["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
    os.chdir(work.update())
    os.environ.update(script.variables)
    return [*arguments, "--", *script.command]
