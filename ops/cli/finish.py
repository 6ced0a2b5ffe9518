"""`isles finish`: end a run before its budget is spent."""

from __future__ import annotations

import subprocess
import time
from contextlib import closing
from pathlib import Path
from shlex import quote
from typing import Final

import click

from isles.ops.admin.reconfigure import RunningBroker
from isles.ops.cli.run_source import source_parameters
from isles.ops.launcher.temporary_broker import POLL_SECONDS, broker_of
from isles.ops.monitor.client import BrokerEndpoint, find_endpoint
from isles.ops.processes.child_process import isles_command
from isles.ops.run_dir import RunFolder

TIMEOUT_SECONDS: Final = 60.0
TEXT: Final = """End a run now, on all of its machines. The workers submit their work and stop.

With RUN, the folder of `isles up`, this returns once the model and the summary are written. With --broker it returns at
once, and `isles wait` waits for them.

The rest of the learning rate's decay is skipped, so the model may be worse than that of a run with a smaller budget.
The command prints how to train on.
"""


def build(name: str) -> click.Command:
    return click.Command(name, params=source_parameters(), callback=_finish, help=TEXT)


def _finish(run: Path | None, broker: str | None, key: Path | None) -> int:
    from isles.ops.follow.report import print_new_summary

    if run is None or broker is not None:
        endpoint = find_endpoint(broker, key, run)
        _request_end(
            endpoint, f"--broker {quote(str(endpoint.address))}" + (f" --key {quote(str(key))}" if key else "")
        )
        return 0
    folder = RunFolder(run)
    was_running, earlier = folder.is_locked(), folder.read_summary()
    with broker_of(run, TIMEOUT_SECONDS) as endpoint:
        _request_end(endpoint, quote(str(run)))
    if was_running:
        while folder.is_locked():  # the launcher limits each of its remaining waits
            time.sleep(POLL_SECONDS)
        print_new_summary(folder, earlier)
    elif folder.read_state().has_script:
        click.echo(f"To tell the workers and write the results: isles up {quote(str(run))} -- COMMAND")
    else:  # the workers of other machines learn of the end only from a broker at the run's own address
        return subprocess.call(isles_command("up", f"--run-dir={run}"))
    return 0


def _request_end(endpoint: BrokerEndpoint, source: str) -> None:
    """End the run. `source` names it on a command line."""
    with closing(endpoint.connect("finish")) as connection:
        broker = RunningBroker(connection, endpoint.address, TIMEOUT_SECONDS)
        outdated = broker.finish().outdated
    click.echo(f"Run {broker.record.run} has ended. Its workers submit their remaining work and stop.")
    budget = broker.record.budget
    click.echo(
        "Any remaining decay of the learning rate is skipped. To train on, use "
        f"`isles change {source} --{budget.unit} {budget.amount}`, and start again the processes that have exited."
    )
    if outdated:
        click.echo(f"warning: these run an older isles, and must be stopped by hand: {', '.join(outdated)}", err=True)
