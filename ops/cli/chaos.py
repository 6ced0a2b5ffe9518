"""`isles chaos`: inject faults into a live run and report their effect."""

import json
import time
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from isles.ops.cli.chaos_options import random_options, read_plan
from isles.proto.errors import UsageError
lazy from isles.ops.audit.invariants import has_passed
lazy from isles.ops.chaos.live_run import inject_into_folder, inject_into_project
lazy from isles.ops.chaos.report import render
lazy from isles.ops.format import show

EXIT_CHECK_FAILED: Final = 1

TEXT: Final = """Inject faults into a live run, then check that no work was lost.

PLAN is a TOML file or `random`. The target is a folder of `isles up` or a local Compose project, whose processes are
named after their services (`broker`, `relay-us`, `worker-us-2`). They are signalled directly, because Docker does not
restart a container after `docker kill`. Network faults need `isles up --chaos PLAN`.

Writes `chaos.json` to the run folder. Exits with 0 if every guarantee held, otherwise with 1.
"""


def build(name: str) -> click.Command:

    @click.command(name, help=TEXT)
    @click.argument("plan", metavar="PLAN")
    @click.option("--run-dir", type=click.Path(path_type=Path), metavar="DIR", help="Folder of a running `isles up`.")
    @click.option("--compose", metavar="PROJECT", help="A running compose project.")
    @click.option("--json", "is_json", is_flag=True, help="Print the report as one JSON object instead of tables.")
    def chaos(plan: str, run_dir: Path | None, compose: str | None, is_json: bool, **options: Any) -> int:
        if (run_dir is None) == (compose is None):
            raise UsageError("name either a run folder (--run-dir DIR) or a compose project (--compose PROJECT)")
        read = partial(read_plan, plan, options)
        if run_dir is not None:
            result = inject_into_folder(run_dir, plan, read, _print_progress)
        else:
            result = inject_into_project(compose or "", plan, read, _print_progress)
        if is_json:
            click.echo(json.dumps(result.report, indent=2))
        else:
            show(render(result.faults, result.measures, result.findings))
        return 0 if has_passed(result.findings) else EXIT_CHECK_FAILED

    chaos.params += random_options("")
    return chaos


def _print_progress(text: str) -> None:
    """Print progress to standard error, keeping standard output for the report."""
    click.echo(f"{time.strftime('%H:%M:%S')}  {text}", err=True)
