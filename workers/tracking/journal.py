"""A journal: a file that only grows, in which each line is a JSON pair of a name and its state."""

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path


def journal_text(entries: Iterable[tuple[str, str]]) -> str:
    return "".join(json.dumps(entry) + "\n" for entry in entries)


def parse_journal(text: str) -> Iterator[tuple[str, str]]:
    """Yield the entries. A full disk may have cut a line, and a host may have sent anything."""
    for line in text.splitlines():
        with suppress(ValueError, RecursionError):
            match json.loads(line):
                case [str(name), str(state)] if name:
                    yield name, state


def append_journal(journal: Path, entries: Iterable[tuple[str, str]]) -> None:
    """Append to a journal that several processes may share."""
    if text := journal_text(entries):
        with journal.open("ab") as file:
            file.write(f"\n{text}".encode())  # the last line may lack its end


def read_journal(journal: Path) -> list[tuple[str, str]]:
    """Return the entries, oldest first. A missing journal has none."""
    with suppress(FileNotFoundError):
        return list(parse_journal(journal.read_text(encoding="ascii", errors="replace")))
    return []
