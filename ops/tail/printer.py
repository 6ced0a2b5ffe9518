"""Print records as one readable line each."""

import json
import math
import re
import time
from typing import Final

import click

from isles.ops.format import brief, bytes_text
from isles.ops.tail.folding import VALUE_MAX, WINDOW_SECONDS, Fold, RepeatedWarnings, is_routine
from isles.ops.tail.records import Record
from isles.proto.observability.events import EVENTS

HIDDEN: Final = frozenset({"text", "settings", "incarnation", "broker_incarnation", "exception", "traceback"})
"""Fields that are not printed as key=value."""
VALUE_WIDTH_MAX: Final = 60
"""Characters of a list or a map. Text is never shortened, since it may end with the remedy."""
NAME_WIDTH: Final = 16
"""A longer name loses its middle."""
EVENT_WIDTH: Final = max(map(len, EVENTS))
GENERATED_OUTER: Final = re.compile(r"outer-.+-([0-9a-f]{6})")
"""The default name of an outer, which is unique without the host in it."""
LEVEL_STYLES: Final = {
    "debug": ("debug", None),
    "info": ("", None),
    "warning": ("WARN", "yellow"),
    "error": ("ERROR", "red"),
}
UNPRINTABLE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Characters with which logged text could control the terminal or forge a line."""


class Printer:
    """Writes to standard output, in colour on a terminal."""

    def __init__(self, *, should_fold: bool) -> None:
        self._should_fold = should_fold
        self._fold: Fold | None = None
        self._warnings: RepeatedWarnings | None = None
        self._day = time.strftime("%Y-%m-%d")
        self._hosts: dict[str, str] = {}
        """The first host seen for each name. Namesakes on other hosts are printed as NAME@HOST."""

    def add(self, record: Record) -> None:
        self.pass_time(record.unix)
        if self._should_fold and is_routine(record):
            self._fold = self._fold or Fold(record.unix)
        elif self._should_fold and record.level in ("warning", "error"):
            self._warnings = self._warnings or RepeatedWarnings(record.unix)
            if not self._warnings.fold(record):
                self._print(record)
        else:
            self._print(record)
        if self._fold is not None:
            self._fold.add(record)

    def pass_time(self, unix: float) -> None:
        """Print the pending summaries whose time is over."""
        if self._fold is not None and unix - self._fold.first_unix >= WINDOW_SECONDS:
            self._print(self._fold.summary())
            self._fold = None
        if self._warnings is not None and unix >= self._warnings.end_unix:
            for record in self._warnings.summaries():
                self._print(record)
            self._warnings = None

    def flush(self) -> None:
        self.pass_time(math.inf)

    def conclude(self, lines: list[str]) -> None:
        """Print how the run has ended."""
        self.flush()
        click.echo()
        for number, line in enumerate(lines):
            click.secho(_escaped(" ".join(line.splitlines())), bold=number == 0)

    def _print(self, record: Record) -> None:
        day, clock = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(record.unix)).split()
        if day != self._day:
            self._day = day
            click.secho(f"-- {day} --", dim=True)
        name = _short(record.name)
        if record.host and self._hosts.setdefault(name, record.host) != record.host:
            name += f"@{record.host}"
        if len(name := _escaped(name)) > NAME_WIDTH:
            name = f"{name[: NAME_WIDTH // 2 - 1]}~{name[-NAME_WIDTH // 2 :]}"
        level, colour = LEVEL_STYLES[record.level]
        columns = (
            click.style(clock, dim=True),
            click.style(level.ljust(5), fg=colour),
            click.style(name.ljust(NAME_WIDTH), fg="cyan"),
            click.style(_escaped(record.event).ljust(EVENT_WIDTH), fg=colour, dim=None if name else True),
            _escaped(details(record, name)),
        )
        click.echo(" ".join(columns).rstrip())
        for line in str(record.fields.get("exception") or record.fields.get("traceback") or "").splitlines():
            click.echo(f"    {_escaped(line)}")


def _short(name: str) -> str:
    return f"outer-{found[1]}" if (found := GENERATED_OUTER.fullmatch(name)) else name


def details(record: Record, writer: str) -> str:
    """Format the text and the fields of a record."""
    pairs = [
        f"{key}={_value_text(key, value)}"
        for key, value in record.fields.items()
        if key not in HIDDEN and value not in (None, "") and (key, value) != ("learner", writer.partition("@")[0])
    ]
    return "  ".join(filter(None, (" ".join(str(record.fields.get("text") or "").split()), " ".join(pairs))))


def _value_text(key: str, value: object) -> str:
    if isinstance(value, str):
        return f'"{value}"' if " " in value else _short(value) if key in ("id", "outer") else value
    if isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < VALUE_MAX:
        if key.endswith("bytes"):
            return bytes_text(value).replace(" ", "")
        if key.endswith("seconds"):
            return brief(value).replace(" ", "")
        return f"{value:,.0f}" if key == "tokens" else f"{value:.5g}" if isinstance(value, float) else str(value)
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, default=str)
    return text if len(text) <= VALUE_WIDTH_MAX else text[: VALUE_WIDTH_MAX - 3] + "..."


def _escaped(text: str) -> str:
    return UNPRINTABLE.sub(lambda found: ascii(found[0])[1:-1], text)
