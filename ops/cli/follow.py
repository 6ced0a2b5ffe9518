"""`isles follow` and `isles wait`: see a run through to its model and summary, however it was started."""

import os
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import click

from isles.ops.cli import export
from isles.ops.cli.options import Timeout
from isles.ops.cli.services import stop_on_signals
from isles.ops.follow.event_command import parse_command
from isles.ops.follow.hints import BrokerHints, Hints
from isles.ops.follow.live import make_display
from isles.ops.follow.log_display import LogDisplay
from isles.ops.follow.report import RunFailedError, print_summary
from isles.ops.follow.result_folder import ResultFolder
from isles.ops.follow.standalone import FollowRequest, StandaloneFollower
from isles.ops.follow.waiting import wait_for_end
from isles.ops.format import make_console
from isles.ops.monitor.client import BrokerEndpoint, key_option
from isles.ops.monitor.status_poller import poll_broker
from isles.proto.config.loader import variable_name
from isles.proto.observability.logs import SilentLogger, make_logger
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import DEFAULT_BROKER
from isles.workers.trainer.tasks.base import BUILT_IN
from isles.workers.trainer.tasks.kinds import kind_of

EXPORT_OPTIONS: Final = ("model", "base_model", "chat_template", "trust_remote_code", "task", "data")
"""The options of `isles export` that say where this machine has the run's files."""

FOLLOW_TEXT: Final = """Write the final model and summary of a run that was started without `isles up`.

Run one follower beside the run; Compose and the Helm chart do that for you. Until the end, it shows the progress and
alerts. It exits with 0 if the run has finished, and with 1 if its workers or its outer were given up. Stopping it does
not stop the run, and after a restart it repeats no event.
"""
WAIT_TEXT: Final = """Block a script until `isles follow` has written the results, then print the summary.

It writes no results itself, so give it the follower's --output folder. It exits with 0 if the run has finished, and
with 1 if it has failed. It keeps waiting while the broker or the follower restarts, and while the run has no workers,
unless they were given up.
"""


def build(name: str) -> click.Command:
    shared = [
        click.Option(
            ["--broker"], default=DEFAULT_BROKER, show_default=True, metavar="ADDRESS", help="Broker address."
        ),
        key_option(),
        click.Option(
            ["--output"],
            required=True,
            type=click.Path(file_okay=False, path_type=Path),
            metavar="DIR",
            help="Folder for the model and summary.json.",
        ),
    ]
    if name == "wait":
        timeout = click.Option(
            ["--timeout"],
            default=120.0,
            type=Timeout(),
            show_default=True,
            metavar="SECONDS",
            help="Longest wait for the broker's first answer, and for a follower once the run has ended.",
        )
        return click.Command(name, callback=_wait, params=[*shared, timeout], help=WAIT_TEXT)
    own = [
        click.Option(
            ["--on-event"],
            metavar="COMMAND",
            help="Run this command for each alert and saved model, and at the end, with the event as JSON on its "
            "standard input.",
        ),
        click.Option(["--stay"], is_flag=True, help="Go on after the end, in case the run is extended or rolled back."),
    ]
    exports = [option for option in export.build("export").params if option.name in EXPORT_OPTIONS]
    return click.Command(name, callback=_follow, params=[*shared, *own, *exports], help=FOLLOW_TEXT)


def _follow(*, broker: str, key: Path | None, output: Path, on_event: str | None, stay: bool, **files: Any) -> int:
    endpoint, folder = BrokerEndpoint(broker, key), ResultFolder(output)
    if not files["task"] and not kind_of(task := os.environ.get(variable_name("run.task")) or BUILT_IN).is_built_in:
        files |= {"task": task, "data": files["data"] or os.environ.get(variable_name("task.data"))}
    flags = [f"--{name.replace('_', '-')}" + ("" if one is True else f"={one}") for name, one in files.items() if one]
    words = parse_command(on_event) if on_event else []
    request = FollowRequest(endpoint, folder, _hints(endpoint), words, flags, stays=stay)
    has_terminal = sys.stdout.isatty()
    logger = SilentLogger() if has_terminal else make_logger("follower", "follower")
    should_stop = stop_on_signals()
    with closing(poll_broker(endpoint)) as poller, folder.following():
        display = make_display(make_console(), is_silent=False) if has_terminal else LogDisplay(logger)
        follower = StandaloneFollower(request, poller, display, logger=logger, clock=SystemClock())
        return follower.run(should_stop.is_set)


def _wait(*, broker: str, key: Path | None, output: Path, timeout: float) -> int:
    endpoint, folder = BrokerEndpoint(broker, key), ResultFolder(output)
    with closing(poll_broker(endpoint)) as poller:
        poller.wait(timeout, address=broker)
        summary = wait_for_end(
            folder, poller, broker, hints=_hints(endpoint), absent_seconds=timeout, clock=SystemClock()
        )
        run_state = poller.status.run_state if poller.status else None
    print_summary(folder, summary, run_state.budget if run_state else None, _hints(endpoint))
    if summary.status == "failed":
        raise RunFailedError(summary.text)
    return 0


def _hints(endpoint: BrokerEndpoint) -> Hints:
    make: Callable[[BrokerEndpoint], Hints] = click.get_current_context().obj or BrokerHints
    return make(endpoint)
