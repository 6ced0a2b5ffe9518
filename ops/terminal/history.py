"""Draw the version history in the terminal."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, date, datetime
from itertools import groupby, pairwise
from typing import Any, Final

lazy from rich import box
lazy from rich.console import RenderableType
lazy from rich.table import Table
lazy from rich.text import Text

from isles.ops.format import amount, printable, seconds_text
from isles.ops.monitor.sync_text import LIMITS

REJECTIONS_SHOWN: Final = 10
NAMES_SHOWN: Final = 64
"""Most participant names in one list; a large fleet has thousands."""


def render(found: Mapping[str, Any], place: str) -> list[RenderableType]:
    """Render the history for a terminal of at least 80 columns."""
    parts: list[RenderableType] = [Text.assemble((f"run {found['run']}", "bold"), f" at {place}")]
    times = [_local(one["committed_unix"]) for fragment in found["fragments"] for one in fragment["versions"]]
    known = [time for time in times if time is not None]
    parts += [Text(line) for line in time_lines(known)]
    has_days = len({time.date() for time in known}) > 1
    has_changed = len(found["settings"]) > 1
    parts += [Text(line) for line in settings_lines(found["settings"])]
    for rollback in found.get("rollbacks", ()):
        parts.append(Text(f"round {rollback['at_round']}: rolled back to round {rollback['to_round']}"))
    rate = found.get("first_learning_rate") or "unset"
    for change in found.get("rate_changes", ()):
        when = datetime.fromtimestamp(change["unix"], UTC).astimezone()
        parts.append(Text(printable(f"{when:%Y-%m-%d %H:%M:%S}: learning rate {rate} -> {change['learning_rate']}")))
        rate = change["learning_rate"]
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
            _table(versions, all_learners, has_changed, has_days, found["token_unit"]),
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
    if None in (one["interval_steps"], one["learning_rate"], one["momentum"]):
        return ""
    limit = f" ({LIMITS.get(name, name)})" if (name := one["interval_limit"]) else ""
    factors = ", ".join(f"{name} {one[name]:.3g}" for name in ("brake", "boost") if one[name] != 1)
    rate = f"{one['learning_rate']:.3g}" + (f" ({factors})" if factors else "")
    step = f"{one['merge_rule']}, lr {rate}, momentum {one['momentum']:.3g}"
    return printable(f"H {one['interval_steps']}{limit}, {step}" + (f", {one['codec']}" if one.get("codec") else ""))


def _table(
    versions: Iterable[dict[str, Any]], all_learners: set[str], has_changed: bool, has_days: bool, unit: str
) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, padding=0, expand=True)
    table.add_column("version", justify="right", no_wrap=True)
    table.add_column("time", no_wrap=True)
    table.add_column("participants", overflow="fold", ratio=1)
    for name in (unit, "fraction", "waited", "grace", "stale"):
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
        origin = f"[yellow]rollback to {one['restored_from']}[/]" if one["version"] else "[dim]beginning[/]"
        origin = f"constraints, by {one['constrained_by']}" if one["constrained_by"] else origin
        return (str(one["version"]), clock, origin, "", "", "", "", "", kept)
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
    noun = "contribution was" if num_rejected == 1 else "contributions were"
    if len(shown) == num_rejected:
        yield f"{num_rejected} {noun} rejected:"
    elif shown:
        yield f"{num_rejected} {noun} rejected; the last ones that are known:"
    else:
        yield f"{num_rejected} {noun} rejected; the broker only counts them, its log has the reasons."
    for one in shown:
        yield f"  {one['learner']}, fragment {one['fragment']}, number {one['number']}: {one['reason']}"
