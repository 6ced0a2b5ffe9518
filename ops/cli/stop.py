"""`isles stop`: drain and stop a running `isles up` from another shell."""

from pathlib import Path
from typing import Final

import click

from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
lazy from isles.ops.follow.report import print_new_summary
lazy from isles.ops.launcher.stop_requests import stop_run

TEXT: Final = """Stop the `isles up` of a run folder as Ctrl-C would, and print its summary.

The workers submit their work and the model is saved before this command returns. `isles up RUN` resumes the run.
Invited workers keep running meanwhile; `isles finish` ends the run for them too.
"""


def build(name: str) -> click.Command:
    run = click.Argument(["run"], type=click.Path(path_type=Path), metavar="RUN")
    return click.Command(name, params=[run], callback=_stop, help=TEXT)


def _stop(run: Path) -> int:
    folder = RunFolder(run)
    if not folder.is_locked() or not run.is_dir():
        if not folder.config.exists():
            raise UsageError(f"{run} is not a run folder. Pass the folder of `isles up`.")
        click.echo(f"The run in {run} is not running.")
        return 0
    click.echo(f"Stopping the run in {run}: waiting for the remaining work and the model to be saved.")
    earlier = folder.read_summary()
    stop_run(folder)
    print_new_summary(folder, earlier)
    return 0
