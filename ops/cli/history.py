"""`isles history`: list a run's versions, their inputs and the rejected contributions."""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, date, datetime
from itertools import groupby, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from isles.ops.cli.options import Number, Timeout
from isles.ops.cli.store_options import PLACE
from isles.ops.format import amount, printable, seconds_text, show
from isles.ops.monitor.client import BrokerEndpoint, key_option
from isles.proto.automatic import AUTO_INTERVAL, FIXED_BY

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table

    from isles.brokers.store.places import Place
    from isles.ops.monitor.history_reader import HistoryReader
    from isles.proto.messages import MergeRecord, VersionInfo
    from isles.proto.run_record import RunRecord

LAST_SHOWN: Final = 10
PAGE_VERSIONS: Final = 64
REJECTIONS_SHOWN: Final = 10
NAMES_SHOWN: Final = 64
"""Most participant names in one list; a large fleet has thousands."""
TIMEOUT_SECONDS: Final = 30.0

TEXT: Final = """List the newest versions of each fragment, and rejected contributions.

RUN is a run folder, store folder or index URL, running or stopped. `waited` is the time from the first contribution
to the merge. `stale` is the mean age of the contributions' base, in versions. `kept` is `inputs` if `isles replay` can
recompute the version, and `checkpoint` if its full state is stored.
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
        from isles.ops.monitor.history_reader import open_history
        from isles.ops.monitor.rejections import find_rejections

        with open_history(run, broker_endpoint(broker, key), timeout, key) as reader:
            shown = chosen_fragments(reader, fragment)
            versions = {one: newest(reader, one, last if last or is_json else LAST_SHOWN) for one in shown}
            num_rejected, rejections = (
                reader.num_rejected,
                find_rejections(reader, run if isinstance(run, Path) else None),
            )
        described = {one: [describe(reader.record, info) for info in infos] for one, infos in versions.items()}
        found = as_json(reader.record, described, num_rejected, rejections)
        if is_json:
            click.echo(json.dumps(found, indent=2))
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


def newest(reader: HistoryReader, fragment: int, num_max: int | None) -> list[VersionInfo]:
    """Return a fragment's newest `num_max` versions (all for None), oldest first."""
    head = next(head.version for head in reader.heads() if head.fragment == fragment)
    first = 0 if num_max is None else max(0, head - num_max + 1)
    return list(deque(pages(reader, fragment, first), num_max))


def pages(reader: HistoryReader, fragment: int, first: int) -> Iterator[VersionInfo]:
    """Yield a fragment's versions from `first` on, fetching them in pages."""
    while page := reader.versions(fragment, first, PAGE_VERSIONS):
        yield from page
        first += len(page)


def describe(record: RunRecord, info: VersionInfo) -> dict[str, Any]:
    """Convert a version to JSON values, with times in seconds."""
    recipe = info.recipe
    inputs = recipe.ingredients if recipe is not None else ()
    is_buffers = info.fragment >= record.sync.num_fragments
    behind = [max(0, info.version - 1 - one.base_version) for one in inputs]
    return {
        "fragment": info.fragment,
        "version": info.version,
        "committed_unix": info.committed_unix,
        "participants": [one.id.learner for one in inputs],
        "clipped": {one.id.learner: one.clip for one in inputs if one.clip < 1},
        "tokens": sum(one.tokens for one in inputs),
        "tokens_total": info.tokens_total,
        "fraction": None if recipe is None else recipe.fraction,
        "waited_seconds": None if recipe is None else recipe.waited_seconds,
        "grace_seconds": None if recipe is None else recipe.grace_seconds,
        "staleness": sum(behind) / len(behind) if behind else None,
        "is_checkpoint": info.parameters is not None,
        "is_on_tape": info.update is not None or info.version == 0,
        "settings_epoch": None if recipe is None else record.settings_epoch_of(recipe.settings_digest),
        "merge_rule": None if recipe is None else recipe.merge_rule,
        "learning_rate": None if recipe is None else _outer_rate(record, recipe),
        "momentum": None if recipe is None or is_buffers else _momentum(record, recipe),
        "interval_steps": None if recipe is None else _interval_steps(record, recipe),
        "interval_limit": None if recipe is None else recipe.interval_limit,
        "codec": None if recipe is None else recipe.codec,
        "automatic": [] if recipe is None else [one for one in recipe.features if one in FIXED_BY],
        "epoch": info.epoch,
        "parameters_digest": info.parameters_digest,
        "optimizer_digest": info.optimizer_digest,
    }


def _outer_rate(record: RunRecord, recipe: MergeRecord) -> float | None:
    """Return a version's outer learning rate. The merge record omits it when it is constant."""
    if recipe.learning_rate is not None:
        return recipe.learning_rate
    sync = record.sync_of(recipe.settings_digest)
    return None if sync is None else sync.outer_learning_rate


def _momentum(record: RunRecord, recipe: MergeRecord) -> float | None:
    if recipe.momentum is not None:
        return recipe.momentum
    sync = record.sync_of(recipe.settings_digest)
    return None if sync is None else sync.outer_momentum


def _interval_steps(record: RunRecord, recipe: MergeRecord) -> int | None:
    """Return the H after a version. An automatic run chooses none with the versions of its buffers."""
    if AUTO_INTERVAL in recipe.features:
        return recipe.interval_steps or None
    sync = record.sync_of(recipe.settings_digest)
    return None if sync is None else sync.interval_steps


def as_json(
    record: RunRecord,
    versions: Mapping[int, list[dict[str, Any]]],
    num_rejected: int,
    rejections: list[dict[str, Any]],
) -> dict[str, Any]:
    return {
        "run": record.run,
        "settings": [sync.model_dump(mode="json") for sync in record.every_sync],
        "automatic": [one for one in record.features if one in FIXED_BY],
        "bandwidth_mbit": record.bandwidth_mbit,
        "fragments": [{"fragment": fragment, "versions": infos} for fragment, infos in versions.items()],
        "num_rejected": num_rejected,
        "rejections": rejections,
    }


def render(found: Mapping[str, Any], place: str) -> list[RenderableType]:
    """Render the history for a terminal of at least 80 columns."""
    from rich.text import Text

    parts: list[RenderableType] = [Text.assemble((f"run {found['run']}", "bold"), f" at {place}")]
    times = [_local(one["committed_unix"]) for fragment in found["fragments"] for one in fragment["versions"]]
    known = [time for time in times if time is not None]
    parts += [Text(line) for line in time_lines(known)]
    has_days = len({time.date() for time in known}) > 1
    has_changed = len(found["settings"]) > 1
    parts += [Text(line) for line in settings_lines(found["settings"])]
    if found["automatic"]:
        names = ", ".join(one.removeprefix("auto-").replace("-", " ") for one in found["automatic"])
        cap = f"; cap {found['bandwidth_mbit']:g} Mbit/s" if found["bandwidth_mbit"] else ""
        parts.append(Text(f"automatic: {names}{cap}"))
    all_learners = {
        one for fragment in found["fragments"] for info in fragment["versions"] for one in info["participants"]
    }
    if len(all_learners) > 1:
        parts.append(Text(f"{len(all_learners)} participants: {_names(sorted(all_learners))}"))
    for fragment in found["fragments"]:
        versions = fragment["versions"]
        parts += [
            Text(),
            Text(f"fragment {fragment['fragment']}", style="bold"),
            _table(versions, all_learners, has_changed, has_days),
            *map(Text, sync_lines(versions)),
        ]
    parts += [Text(line) for line in clip_lines(found["fragments"])]
    parts += [Text(line) for line in rejection_lines(found["num_rejected"], found["rejections"])]
    return parts


def time_lines(times: Sequence[datetime]) -> Iterator[str]:
    """Yield the date range and time zone. With several days, the tables also show dates."""
    if not times:
        return
    zones = " and ".join(sorted({time.tzname() or "" for time in times}))
    days = sorted({time.date() for time in times})
    when = f"on {days[0]}" if len(days) == 1 else f"from {days[0]} to {days[-1]}"
    yield f"{when}, times in {zones}"


def settings_lines(settings: list[dict[str, Any]]) -> Iterator[str]:
    """Yield one line per settings change."""
    for epoch, (old, new) in enumerate(pairwise(settings), start=1):
        changes = [f"{name} {old.get(name)} -> {value}" for name, value in new.items() if old.get(name) != value]
        yield f"settings epoch {epoch}: {', '.join(changes)}"


def sync_lines(versions: Iterable[dict[str, Any]]) -> Iterator[str]:
    """Yield the interval and outer step, in one line for consecutive versions that share them."""
    for text, group in groupby(versions, _sync_text):
        first, *rest = (one["version"] for one in group)
        if text:
            yield f" versions {first}-{rest[-1]}: {text}" if rest else f" version {first}: {text}"


def _sync_text(one: Mapping[str, Any]) -> str:
    from isles.ops.monitor.sync_text import LIMITS

    if None in (one["interval_steps"], one["learning_rate"], one["momentum"]):
        return ""
    limit = f" ({LIMITS.get(name, name)})" if (name := one["interval_limit"]) else ""
    step = f"{one['merge_rule']}, lr {one['learning_rate']:.3g}, momentum {one['momentum']:.3g}"
    return printable(f"H {one['interval_steps']}{limit}, {step}" + (f", {one['codec']}" if one.get("codec") else ""))


def _table(versions: Iterable[dict[str, Any]], all_learners: set[str], has_changed: bool, has_days: bool) -> Table:
    from rich import box
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, padding=0, expand=True)
    table.add_column("version", justify="right", no_wrap=True)
    table.add_column("time", no_wrap=True)
    table.add_column("participants", overflow="fold", ratio=1)
    for name in ("tokens", "fraction", "waited", "grace", "stale"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("kept", no_wrap=True)
    shown_epoch: int | None = None
    shown_day: date | None = None
    for one in versions:
        time = _local(one["committed_unix"])
        if has_days and time is not None and time.date() != shown_day:
            shown_day = time.date()
            table.add_row("", "", f"[cyan]{shown_day}[/]")
        epoch = one["settings_epoch"]
        if has_changed and epoch is not None and epoch != shown_epoch:
            shown_epoch = epoch
            table.add_row("", "", f"[yellow]settings {epoch}[/]")
        table.add_row(*_cells(one, all_learners))
    return table


def _cells(one: Mapping[str, Any], all_learners: set[str]) -> tuple[str, ...]:
    kept = "[green]checkpoint[/]" if one["is_checkpoint"] else "inputs" if one["is_on_tape"] else ""
    time = _local(one["committed_unix"])
    clock = "" if time is None else f"{time:%H:%M:%S}"
    if one["fraction"] is None:
        return (str(one["version"]), clock, "[dim]beginning[/]", "", "", "", "", "", kept)
    return (
        str(one["version"]),
        clock,
        participants_text(one["participants"], all_learners),
        amount(one["tokens"]),
        f"{one['fraction']:.2f}",
        seconds_text(one["waited_seconds"]),
        seconds_text(one["grace_seconds"]),
        f"{one['staleness']:.1f}",
        kept,
    )


def participants_text(learners: Sequence[str], all_learners: set[str]) -> str:
    """Describe a version's participants, listing the absent learners instead if that is shorter."""
    if len(learners) == 1:
        return learners[0]
    missing = sorted(all_learners - set(learners))
    if not missing:
        return f"all {len(learners)}"
    names = _names(learners) if len(learners) <= len(missing) else f"all but {_names(missing)}"
    return f"{len(learners)}: {names}"


def _names(learners: Sequence[str]) -> str:
    num_others = len(learners) - NAMES_SHOWN
    return " ".join(learners[:NAMES_SHOWN]) + (f" and {num_others} more" if num_others > 0 else "")


def _local(unix: float) -> datetime | None:
    """Convert to local time, or None if the time is unknown."""
    return datetime.fromtimestamp(unix, UTC).astimezone() if unix else None


def clip_lines(fragments: Iterable[dict[str, Any]]) -> Iterator[str]:
    """Yield the number of clipped contributions per learner in the versions shown."""
    clipped = Counter(
        learner for fragment in fragments for version in fragment["versions"] for learner in version["clipped"]
    )
    if clipped:
        yield ""
        times = ", ".join(f"{learner} {count}" for learner, count in sorted(clipped.items()))
        yield f"Contributions clipped for an unusually large norm: {times}"


def rejection_lines(num_rejected: int, rejections: list[dict[str, Any]]) -> Iterator[str]:
    """Yield the number of rejections and the latest known reasons."""
    yield ""
    if not num_rejected:
        yield "No contribution was rejected."
        return
    shown = rejections[-REJECTIONS_SHOWN:]
    what = "contribution was" if num_rejected == 1 else "contributions were"
    if len(shown) == num_rejected:
        yield f"{num_rejected} {what} rejected:"
    elif shown:
        yield f"{num_rejected} {what} rejected; the last ones that are known:"
    else:
        yield f"{num_rejected} {what} rejected; the broker only counts them, its log has the reasons."
    for one in shown:
        yield f"  {one['learner']}, fragment {one['fragment']}, number {one['number']}: {one['reason']}"
