"""Keep a private site's logs on its host. The agent sends only what a supervised worker would forward."""

import json
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final

from isles.ops.processes.activities import START_EVENTS
from isles.proto.observability.disclosure import ERROR_CLASS, DataUse, disclosed
from isles.proto.observability.events import EVENTS
from isles.workers.tracking.journal import journal_text, parse_journal
from isles.workers.tracking.used_files import CODE_SUFFIXES

HEADER_FIELDS: Final = ("timestamp", "level", "process", "id", "event", "learner", "rank", "is_cause")
TRIAL_EVENTS: Final = frozenset({"trial.ready", "trial.measured"})
"""They are sent whole, since their report is made to leave a private site."""


class Privacy(Enum):
    SHARED = auto()
    UNDECIDED = auto()
    PRIVATE = auto()


class Declarations:
    """The file in which a host's worker declares its data. Once private, it stays so through all restarts."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "declarations"

    def privacy(self, *, may_be_private: bool) -> Privacy:
        declared = self._read()
        if DataUse.PRIVATE.name in declared:
            return Privacy.PRIVATE
        return Privacy.UNDECIDED if may_be_private and DataUse.SHARED.name not in declared else Privacy.SHARED

    def begin_start(self, *, is_private: bool = False) -> None:
        """Forget that the data was shared, since the script may have been edited. `is_private` overrules the worker."""
        if is_private:
            self.path.write_text(f"{DataUse.PRIVATE.name}\n", encoding="ascii")
        elif DataUse.PRIVATE.name not in self._read():
            self.path.unlink(missing_ok=True)

    def _read(self) -> list[str]:
        with suppress(FileNotFoundError):
            return self.path.read_text(encoding="ascii", errors="replace").split()
        return []


def forwarded_events(log: str) -> str:
    """Return the warnings, the errors and the steps of the start in a log, with only their names and error classes."""
    lines = []
    for line in log.splitlines():
        with suppress(ValueError, RecursionError, LookupError, TypeError):
            if record := _forwarded(json.loads(line)):
                lines.append(json.dumps(record) + "\n")
    return "".join(lines)


def _forwarded(record: dict[str, Any]) -> dict[str, Any] | None:
    event = record["event"]
    if event in TRIAL_EVENTS:
        return record
    header: dict[str, Any] = {key: record[key] for key in HEADER_FIELDS if key in record}
    if record["level"] not in ("warning", "error"):
        return header if event in START_EVENTS else None
    header["event"] = event if event in EVENTS else "output.printed"
    error = str(record.get("error", "")) if event == "process.failed" else ""
    if ERROR_CLASS.fullmatch(error):
        header["error"] = error
    return header | {"text": disclosed(str(record.get("text") or event), error, is_private=True, environment={})}


def code_entries(journal: str) -> str:
    """Return the lines of a script's journal that are about its code. The others may name or confirm data."""
    return journal_text((name, state) for name, state in parse_journal(journal) if name.endswith(CODE_SUFFIXES))


def output_notice(path: Path) -> str:
    """Return the line that stands for all that a worker prints."""
    return f"Its output may quote private data, so it is only in {path} on its host.\n"
