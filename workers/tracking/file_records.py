"""Record which process has written each of a script's files, for all workers that share a working directory.

Each file has a record of its own, which is replaced whole. No lock is needed, so a frozen process holds nobody up.
"""

import hashlib
import json
import os
import secrets
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

RECORDS_FOLDER: Final = ".isles-files"
STALE_SECONDS: Final = 3600.0
"""A younger record without a file may be that of a write which has only begun."""


@dataclass(frozen=True)
class FileRecord:
    name: str
    """The file's path, relative to the working directory."""
    run: str
    """The name of the run's store. It is empty until the writer has joined."""
    writers: list[str]
    """The processes that have last begun the file anew, the latest last."""
    is_shared: bool = False
    """Whether another process has added to it since."""
    is_rewritten: bool = False
    """Whether a process has begun it twice, unlike a file that is named after its step or epoch."""
    ranks: dict[str, Any] = field(default_factory=dict)
    """For a best or final model: what the loop has noted, by the fingerprint of the content."""

    def is_of(self, run: str) -> bool:
        """Return whether the file may belong to a run. An empty name stands for any."""
        return not (run and self.run) or run == self.run


class FileRecords:
    """The records of the present working directory, or of the temporary folder if that cannot be written."""

    def __init__(self) -> None:
        self.root = Path.cwd() if os.access(".", os.W_OK) else Path(tempfile.gettempdir())
        self._folder = self.root / RECORDS_FOLDER

    def name_of(self, path: Path) -> str:
        return os.path.relpath(path, self.root)

    def read(self, name: str) -> FileRecord | None:
        return _read(self._place(name))

    def write(self, record: FileRecord) -> None:
        """Raises OSError."""
        make_ignored_folder(self._folder)
        partial = self._folder / f"{secrets.token_hex(8)}.tmp"
        partial.write_text(json.dumps(asdict(record)))
        partial.replace(self._place(record.name))

    def forget(self, name: str) -> None:
        self._place(name).unlink(missing_ok=True)

    def forget_deleted(self) -> None:
        for place, record in self._all():
            with suppress(OSError):
                is_stale = time.time() - place.stat().st_mtime > STALE_SECONDS
                if is_stale and not (record and (self.root / record.name).exists()):
                    place.unlink()

    def _all(self) -> Iterator[tuple[Path, FileRecord | None]]:
        return ((place, _read(place)) for place in self._folder.glob("[!.]*"))

    def _place(self, name: str) -> Path:
        return self._folder / hashlib.sha256(os.fsencode(name)).hexdigest()[:32]


def make_ignored_folder(folder: Path) -> None:
    """Create a folder that git ignores. Raises OSError."""
    if not (folder / ".gitignore").exists():
        folder.mkdir(exist_ok=True)
        (folder / ".gitignore").write_text("*\n")


def _read(place: Path) -> FileRecord | None:
    with suppress(OSError, TypeError, ValueError):
        return FileRecord(**json.loads(place.read_bytes()))
    return None
