"""The `[RUN | --broker ADDRESS --key FILE]` parameters of the commands that show a run."""

from pathlib import Path

import click

from isles.ops.monitor.client import find_endpoint, key_option
from isles.proto.transport.address import DEFAULT_BROKER
lazy from isles.ops.monitor.source import RunSource
lazy from isles.ops.settings import UpSettings


def source_parameters() -> list[click.Parameter]:
    """Build the parameters `run`, `broker` and `key`."""
    return [
        click.Argument(["run"], required=False, type=click.Path(path_type=Path)),
        click.Option(
            ["--broker"], metavar="ADDRESS", help=f"Broker address, instead of RUN.  [default: {DEFAULT_BROKER}]"
        ),
        key_option(),
    ]


def default_run() -> Path | None:
    """Return the folder of a bare `isles up`, if it exists here."""
    folder: Path = UpSettings.model_fields["run_dir"].default
    return folder if folder.is_dir() else None


def open_source(run: Path | None, broker: str | None, key: Path | None, *, wants_newest: bool = False) -> RunSource:
    """Create a source for these parameters. Start it with `with`."""
    if run is not None and broker is not None:
        raise click.UsageError("Pass either --broker or a run folder, not both.")
    return RunSource(find_endpoint(broker, key, None) if run is None else run, key, wants_newest=wants_newest)
