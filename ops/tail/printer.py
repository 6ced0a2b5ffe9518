"""Print records as one readable line each."""

from __future__ import annotations

import json
import re
import time
from typing import Final

import click

from isles.ops.format import brief, bytes_text
from isles.ops.tail.folding import VALUE_MAX, WINDOW_SECONDS, Fold, is_routine
from isles.ops.tail.records import Record

HIDDEN: Final = frozenset({"text", "settings", "incarnation", "broker_incarnation", "exception", "traceback"})
"""Fields that are not printed as key=value."""
VALUE_WIDTH_MAX: Final = 60
"""Characters of a list or a map. Text is never shortened, since it may end with the remedy."""
NAME_WIDTH: Final = 14
EVENT_WIDTH: Final = 22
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
        self._day = time.strftime("%Y-%m-%d")
        self._hosts: dict[str, str] = {}
        """The first host seen for each name. Namesakes on other hosts are printed as NAME@HOST."""

    def add(self, record: Record) -> None:
        self.pass_time(record.unix)
        if self._should_fold and is_routine(record):
            self._fold = self._fold or Fold(record.unix)
        else:
            self._print(record)
        if self._fold is not None:
            self._fold.add(record)

    def pass_time(self, unix: float) -> None:
        """Print the pending summary if its window is over."""
        if self._fold is not None and unix - self._fold.first_unix >= WINDOW_SECONDS:
            self.flush()

    def flush(self) -> None:
        fold, self._fold = self._fold, None
        if fold is not None:
            self._print(fold.summary())

    def _print(self, record: Record) -> None:
        day, clock = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(record.unix)).split()
        if day != self._day:
            self._day = day
            click.secho(f"-- {day} --", dim=True)
        name = record.name
        if record.host and self._hosts.setdefault(name, record.host) != record.host:
            name += f"@{record.host}"
        level, colour = LEVEL_STYLES[record.level]
        columns = (
            click.style(clock, dim=True),
            click.style(level.ljust(5), fg=colour),
            click.style(_escaped(name).ljust(NAME_WIDTH), fg="cyan"),
            click.style(_escaped(record.event).ljust(EVENT_WIDTH), fg=colour, dim=None if name else True),
            _escaped(_details(record)),
        )
        click.echo(" ".join(columns).rstrip())
        for line in str(record.fields.get("exception") or record.fields.get("traceback") or "").splitlines():
            click.echo(f"    {_escaped(line)}")


def _details(record: Record) -> str:
    pairs = [
        f"{key}={_value_text(key, value)}"
        for key, value in record.fields.items()
        if key not in HIDDEN and value not in (None, "") and (key, value) != ("learner", record.name)
    ]
    return "  ".join(filter(None, (" ".join(str(record.fields.get("text") or "").split()), " ".join(pairs))))


def _value_text(key: str, value: object) -> str:
    if isinstance(value, str):
        return f'"{value}"' if " " in value else value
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
