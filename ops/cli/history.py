"""`isles history`: list a run's versions, their inputs and the rejected contributions."""

import shutil
import sys
from functools import partial
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Final

import click

from isles.ops.cli.options import Number, Timeout
from isles.ops.cli.store_options import PLACE
from isles.ops.format import show
from isles.ops.monitor.client import BrokerEndpoint, key_option
from isles.ops.monitor.history import as_json, describe, json_pieces, newest
lazy from isles.brokers.store.places import Place
lazy from isles.ops.monitor.history_reader import HistoryReader, open_history
lazy from isles.ops.monitor.rejections import find_rejections
lazy from isles.ops.terminal.history import render

LAST_SHOWN: Final = 10
TIMEOUT_SECONDS: Final = 30.0
JSON_BYTES_IN_MEMORY: Final = 1 << 20
"""Longer JSON waits in a temporary file, so that an error prints none of it and a slow pipe keeps no store locked."""

TEXT: Final = """List the newest versions of each fragment, and rejected contributions.

RUN is a run folder, store folder or index URL, running or stopped. `waited` is the time from the first contribution
to the merge. `stale` is the mean age of the contributions' base, in versions. `kept` is `inputs` if `isles replay` can
recompute the version, and `checkpoint` if its full state is stored. `lr` is the outer rate. A `brake` or `boost`
after it is the factor by which measurements have changed the step.
"""


def history_options(command: click.Command) -> click.Command:
    """Add RUN, --broker, --key and --timeout to a command that reads the version history."""
    parameters: list[click.Parameter] = [
        click.Argument(["run"], required=False, type=PLACE, metavar="[RUN]"),
        click.Option(["--broker"], metavar="ADDRESS", help="Read from this broker instead of a folder."),
        key_option(),
        click.Option(
            ["--timeout"],
            default=TIMEOUT_SECONDS,
            type=Timeout(),
            show_default=True,
            metavar="SECONDS",
            help="Time to wait for each broker reply.",
        ),
    ]
    command.params = [*parameters, *command.params]
    return command


def broker_endpoint(broker: str | None, key: Path | None) -> BrokerEndpoint | None:
    return None if broker is None else BrokerEndpoint(broker, key)


def build(name: str) -> click.Command:

    @click.command(name, help=TEXT)
    @click.option("--fragment", type=Number(0), default=None, metavar="N", help="Only this fragment.")
    @click.option(
        "--last",
        type=Number(1),
        default=None,
        metavar="N",
        help=f"Only the newest N versions of each fragment.  [default: {LAST_SHOWN}; with --json all]",
    )
    @click.option("--json", "is_json", is_flag=True, help="Print one JSON object instead of tables.")
    def history(
        run: Place | None,
        broker: str | None,
        key: Path | None,
        timeout: float,
        fragment: int | None,
        last: int | None,
        is_json: bool,
    ) -> int:
        with SpooledTemporaryFile(JSON_BYTES_IN_MEMORY, "w+", encoding="utf-8") as text:
            with open_history(run, broker_endpoint(broker, key), timeout, key) as reader:
                num_max = last if last or is_json else LAST_SHOWN
                versions = {
                    number: map(partial(describe, reader.record), newest(reader, number, num_max))
                    for number in chosen_fragments(reader, fragment)
                }
                listed = {number: [] if is_json else list(described) for number, described in versions.items()}
                folder = run if isinstance(run, Path) else None
                found = as_json(reader.record, listed, reader.num_rejected, find_rejections(reader, folder))
                for piece in json_pieces(found, versions.values()) if is_json else ():
                    text.write(piece)
            if is_json:
                text.seek(0)
                shutil.copyfileobj(text, sys.stdout)
                sys.stdout.flush()
            else:
                show(render(found, reader.place))
        return 0

    return history_options(history)


def chosen_fragments(reader: HistoryReader, fragment: int | None) -> list[int]:
    """Return the requested fragment, or all for None. Raises UsageError if it does not exist."""
    known = [head.fragment for head in reader.heads()]
    if fragment is not None and fragment not in known:
        raise click.UsageError(f"there is no fragment {fragment}: the run {reader.record.run} has 0..{len(known) - 1}")
    return known if fragment is None else [fragment]
