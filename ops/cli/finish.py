"""`isles finish`: end a run before its budget is spent."""

import subprocess
import time
from contextlib import closing, suppress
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
from isles.proto.messages import LowerBudget
from isles.proto.runtime.advice import advised
lazy from isles.ops.follow.report import print_new_summary

TIMEOUT_SECONDS: Final = 60.0
TEXT: Final = """End a run on all of its machines, now or after a cooldown. The workers submit their work and stop.

With RUN, the folder of `isles up`, this returns once the model and the summary are written. With --broker it returns at
once, and `isles wait` waits for them.

Without --cooldown, the rest of the learning rate's decay is skipped, which usually leaves a worse model.
The command prints how to train on.
"""
COOLDOWN_HELP: Final = "First train on for this part of the work done so far, such as 10%, while the rate falls."
SCRIPT_NOTE: Final = (
    "Under a callback, the rate falls linearly. Code that sets the rate at every step goes through the rest of its "
    "schedule instead, with any warm-up, so a constant rate does not fall there."
)


def build(name: str) -> click.Command:
    cooldown = click.Option(["--cooldown"], type=_fraction, metavar="PERCENT", help=COOLDOWN_HELP)
    return click.Command(name, params=[*source_parameters(), cooldown], callback=_finish, help=TEXT)


def _fraction(text: str) -> float:
    """Parse `10%` or `0.1`. A bare 1 could mean either, and is refused."""
    with suppress(ValueError):
        is_percent = text.endswith("%")
        fraction = float(text[:-1]) / 100 if is_percent else float(text)
        if 0 < fraction < 1 or (is_percent and fraction == 1):
            return fraction
    raise click.BadParameter(f"{text!r:.80} is not a percentage above 0% and up to 100%. Write it like 10%.")


def _finish(run: Path | None, broker: str | None, key: Path | None, cooldown: float | None) -> int:
    if run is None or broker is not None:
        endpoint = find_endpoint(broker, key, run)
        source = f"--broker {quote(str(endpoint.address))}" + (f" --key {quote(str(key))}" if key else "")
        _request_end(endpoint, source, cooldown)
        return 0
    folder = RunFolder(run)
    was_running, earlier = folder.is_locked(), folder.read_summary()
    with broker_of(run, TIMEOUT_SECONDS) as endpoint:
        _request_end(endpoint, quote(str(run)), cooldown)
    if was_running:
        while folder.is_locked():  # the launcher limits each of its remaining waits
            time.sleep(POLL_SECONDS)
        print_new_summary(folder, earlier)
    elif folder.read_state().has_script:
        click.echo(f"To tell the workers and write the results: isles up {quote(str(run))} -- {folder.read_command()}")
    else:  # the workers of other machines learn of the end only from a broker at the run's own address
        return subprocess.call(isles_command("up", f"--run-dir={run}"))
    return 0


def _request_end(endpoint: BrokerEndpoint, source: str, cooldown: float | None) -> None:
    """End the run. `source` names it on a command line."""
    with closing(endpoint.connect("finish")) as connection:
        broker = RunningBroker(connection, endpoint.address, TIMEOUT_SECONDS)
        if cooldown is not None:
            _cool_down(broker, source, cooldown)
            return
        broker.finish()
    click.echo(f"Run {broker.record.run} has ended. Its workers submit their remaining work and stop.")
    budget = broker.record.budget
    advice = (
        "Any remaining decay of the learning rate is skipped. "
        f"To train on, use {advised('change', source, f'--{budget.unit}', budget.amount)}. "
        f"To add only a decay, use {advised('finish', source, '--cooldown', '10%')}. "
        "After either, start again the processes that have exited."
    )
    click.echo(advice)


def _cool_down(broker: RunningBroker, source: str, fraction: float) -> None:
    broker.lower_budget(LowerBudget(cooldown=fraction))
    record, cut = broker.record, broker.run_state().budget_cuts[-1]
    click.echo(f"Run {record.run} cools down from {cut.start:,} {record.budget.unit}, and ends at {cut.after:,}.")
    if not record.task:
        click.echo(SCRIPT_NOTE)
    earlier = max(cut.before, cut.after + 1)  # any raise ends the cooldown
    click.echo(f"To train on instead, use {advised('change', source, f'--{record.budget.unit}', earlier)}.")
