"""The journal of the files that a run's scripts have used, with the state of each.

A path is relative to the folder in which the script was started. Its state is a digest, `OUTPUT` or `FORGOTTEN`.
"""

import hashlib
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.workers.tracking import startup
from isles.workers.tracking.journal import append_journal, read_journal

JOURNAL_VARIABLE: Final = "SCRIPT_JOURNAL"
"""The package `isles` looks for it when it is imported."""
DIRECTORY_VARIABLE: Final = "SCRIPT_DIRECTORY"
OUTPUT: Final = "output"
"""A script has written the file. No later line changes that."""
FORGOTTEN: Final = ""
"""The file has changed, and the run has gone on."""
CODE_SUFFIXES: Final = (".py", ".sh")
CONFIG_SUFFIXES: Final = (".yaml", ".yml", ".toml", ".json", ".ini", ".cfg", ".gin")
FILE_BYTES_MAX: Final = 1 << 24
"""Larger files are data or weights, which would take long to read."""


def journal_in(logs: Path) -> Path:
    """Return the journal among the logs of a run folder."""
    return logs / "script-files"


def observing_variables(journal: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to add to `environment`, so that a script in the present folder writes to `journal`."""
    folders = filter(None, (os.path.dirname(startup.__file__), environment.get("PYTHONPATH")))
    return {
        JOURNAL_VARIABLE: os.path.abspath(journal),
        DIRECTORY_VARIABLE: os.getcwd(),
        "PYTHONPATH": os.pathsep.join(folders),
    }


def file_digest(path: Path | str) -> str | None:
    """Return the digest of a file, or None if it is missing, unreadable or too large."""
    with suppress(OSError, ValueError):  # a word of a command may be anything
        if os.path.isfile(path) and os.path.getsize(path) <= FILE_BYTES_MAX:
            return hashlib.sha256(Path(path).read_bytes()).hexdigest()
    return None


def record_states(journal: Path, entries: Iterable[tuple[str, str]]) -> None:
    """Append to the journal. A failure must not stop the training."""
    with suppress(OSError):
        append_journal(journal, entries)


def read_states(journal: Path) -> dict[str, str]:
    """Return the last state of each file."""
    states: dict[str, str] = {}
    with suppress(OSError):
        for name, state in read_journal(journal):
            if states.get(name) != OUTPUT:
                states[name] = state
    return states
