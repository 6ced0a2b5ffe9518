"""`isles replay`: recompute a run's versions from its history and compare them bit for bit."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click
lazy from rich.console import Console
lazy from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from isles.ops.audit.replay import replay_run
from isles.ops.cli.history import broker_endpoint, chosen_fragments, history_options
from isles.ops.cli.options import Number
from isles.proto.errors import StoreError
lazy from isles.brokers.store.places import Place
lazy from isles.ops.monitor.history_reader import open_history
lazy from isles.outer.replay import Kind, Replayed

EXIT_CODES: Final[dict[Kind, int]] = {"differs": 1, "unreadable": StoreError.exit_code, "outrun": 8}
"""Exit code per kind of difference, in order of precedence."""
MESSAGES: Final[dict[Kind, str]] = {
    "differs": "version {version} differs: {text}",
    "unreadable": "version {version} cannot be recomputed: {text}",
    "outrun": "version {version} was not reached: {text}",
}

TEXT: Final = """Recompute the versions of a run and compare them with the committed ones.

RUN is a run folder, store folder or index URL, running or stopped. Replay starts at the oldest stored checkpoint
(see broker.versions_kept and `isles up --keep-history`). Updates, parameters, momentum and residuals must match bit for
bit, which needs the build of zstd that produced the run.

Reports the first failing version. Exits with 0 if all match, 1 if one differs, 6 if stored data is missing or damaged,
and 8 if a running broker pruned it first.
"""


def build(name: str) -> click.Command:

    @click.command(name, help=TEXT)
    @click.option("--fragment", type=Number(0), default=None, metavar="N", help="Only this fragment.")
    @click.option("--to", type=Number(0), default=None, metavar="VERSION", help="Stop at this version.")
    @click.option("--json", "is_json", is_flag=True, help="Print one JSON object instead of text.")
    def replay(
        run: Place | None,
        broker: str | None,
        key: Path | None,
        timeout: float,
        fragment: int | None,
        to: int | None,
        is_json: bool,
    ) -> int:
        with open_history(run, broker_endpoint(broker, key), timeout, key) as reader:
            results = replay_run(reader, chosen_fragments(reader, fragment), to, None if is_json else _progress_bar)
        is_equal = all(one.difference is None for one in results)
        if is_json:
            found = {"run": reader.record.run, "is_bit_equal": is_equal, "fragments": [as_json(one) for one in results]}
            click.echo(json.dumps(found, indent=2))
        else:
            for one in results:
                click.echo(format_result(one))
        return exit_code(results)

    return history_options(replay)


@contextmanager
def _progress_bar(total: int) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar if standard error is a terminal."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda _fragment, _version: None
        return
    columns = (TextColumn("fragment {task.fields[fragment]}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("replay", total=total, fragment=0)
        yield lambda fragment, _version: bar.update(task, advance=1, fragment=fragment)


def format_result(result: Replayed) -> str:
    name = f"fragment {result.fragment}"
    if result.difference is not None:
        equal = f"versions {result.first}..{result.last} are bit-equal, " if result.num_versions else ""
        difference = result.difference
        if difference.kind == "unreadable" and not difference.version:
            return f"{name}: cannot be replayed: {difference.text}"
        return f"{name}: {equal}{MESSAGES[difference.kind].format(version=difference.version, text=difference.text)}"
    if not result.num_versions:
        return f"{name}: nothing to recompute after version {result.checkpoint}"
    return f"{name}: versions {result.first}..{result.last} recomputed, bit-equal"


def exit_code(results: Sequence[Replayed]) -> int:
    found = {one.difference.kind for one in results if one.difference is not None}
    return next((code for kind, code in EXIT_CODES.items() if kind in found), 0)


def as_json(result: Replayed) -> dict[str, Any]:
    difference = result.difference
    return {
        "fragment": result.fragment,
        "checkpoint": result.checkpoint,
        "last": result.last,
        "num_versions": result.num_versions,
        "difference": None if difference is None else asdict(difference),
    }
