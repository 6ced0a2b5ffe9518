"""`isles dashboard`: serve a run's web page and Prometheus metrics."""

import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

import click

from isles.ops.cli.options import Number
from isles.ops.cli.run_source import open_source, source_parameters
from isles.ops.dashboard import DEFAULT_HOST, DEFAULT_PORT, LIBRARIES
from isles.ops.processes import container_log
from isles.proto.runtime.extras import require
from isles.proto.transport.address import PORT_MAX
lazy from isles.ops.admin.run_settings import public_settings
lazy from isles.ops.dashboard.access import read_token
lazy from isles.ops.dashboard.service import Dashboard
lazy from isles.ops.dashboard.sinks import Sink, SinkWriter, TensorBoardSink, WandbSink
lazy from isles.ops.monitor.source import RunSource

WAIT_SECONDS: Final = 1.0
OUTAGE_SECONDS: Final = 30.0
"""The page shows a silent broker at once. On a busy host that is common, so only a longer silence is logged."""
ANSWERS_AGAIN: Final = "The broker answers again."
URL_VARIABLE: Final = "COMPOSE_DASHBOARD_URL"
"""Under Compose, the address at which the host reaches the page."""


def build(name: str) -> click.Command:

    @click.command(name, params=source_parameters())
    @click.option("--host", "--bind", default=DEFAULT_HOST, show_default=True, metavar="IP", help="Where to listen.")
    @click.option(
        "--port",
        type=Number(0, PORT_MAX),
        metavar="N",
        help=f"HTTP port; 0 for any.  [default: {DEFAULT_PORT} or the next free one]",
    )
    @click.option(
        "--token-file",
        type=click.Path(dir_okay=False, path_type=Path),
        metavar="FILE",
        help="Require the token in this file. Overrides the variable ISLES_DASHBOARD__TOKEN.",
    )
    @click.option(
        "--tensorboard",
        type=click.Path(file_okay=False, path_type=Path),
        metavar="DIR",
        help="Also write the curves there for TensorBoard.",
    )
    @click.option("--wandb", metavar="[ENTITY/]PROJECT", help="Also log the curves to Weights & Biases.")
    def dashboard(
        run: Path | None,
        broker: str | None,
        key: Path | None,
        host: str,
        port: int | None,
        token_file: Path | None,
        tensorboard: Path | None,
        wandb: str | None,
    ) -> int:
        """Serve a read-only web page and Prometheus metrics for a run.

        Works during and after the run, until you stop it. If you give no token, the printed link has a random
        one. On loopback, /metrics then needs none.
        """
        require(*LIBRARIES)
        token = read_token(token_file)
        with ExitStack() as stack, suppress(KeyboardInterrupt):
            stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
            source = stack.enter_context(open_source(run, broker, key))
            server = stack.enter_context(closing(Dashboard(lambda: source.view, host=host, port=port, token=token)))
            for sink in _sinks(tensorboard, wandb, source):
                stack.enter_context(closing(SinkWriter(sink, lambda: source.view, _warn)))
            if not container_log.logged("info", "dashboard.started", url=os.environ.get(URL_VARIABLE, server.url)):
                click.echo(f"Dashboard: {server.url}")
            _follow(source)
        return 0

    return dashboard


def _sinks(tensorboard: Path | None, wandb: str | None, source: RunSource) -> list[Sink]:
    def read_settings() -> Mapping[str, object]:
        return public_settings(record) if (record := source.read_record(OUTAGE_SECONDS)) else {}

    sinks: list[Sink] = []
    if tensorboard is not None:
        require("tensorboard")
        sinks.append(TensorBoardSink(tensorboard))
    if wandb is not None:
        require("wandb")
        sinks.append(WandbSink(wandb, read_settings))
    return sinks


def _follow(source: RunSource, now: Callable[[], float] = time.monotonic) -> None:
    """Report broker outages until interrupted. Raises the source's error if the run could never be read."""
    view, answered_at, is_lost = source.view, now(), False
    while (error := source.error) is None or view.status is not None:
        if view.health.verdict != "unreachable":
            if is_lost and not container_log.logged("info", "output.printed", text=ANSWERS_AGAIN):
                _warn(ANSWERS_AGAIN)
            answered_at, is_lost = now(), False
        elif not is_lost and now() - answered_at >= OUTAGE_SECONDS:
            _warn(view.health.summary)
            is_lost = True
        view = source.wait(view.revision, WAIT_SECONDS)
    raise error


def _warn(text: str) -> None:
    with suppress(OSError):  # a closed terminal must not end the server
        click.echo(f"isles: {text}", err=True)
