"""The folder with the content that a run's processes have replaced: the last of each process, for each file.

A script that tracks its best score in a variable saves the best model of its own process. The run's best is then the
last save of one of its processes, so it is among these files.
"""

import os
import shutil
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from isles.workers.tracking.file_records import FileRecords, make_ignored_folder

REPLACED_FOLDER: Final = ".isles-replaced"
TEXT_FILES_MAX: Final = 256
OTHER_FILES_MAX: Final = 16
DISK_SHARE_MAX: Final = 0.1
"""Limits for the kept files of all runs. The share is of the space that would be free without them."""
NAME_CHARACTERS_MAX: Final = 200
"""The end of a path that is in a kept file's name. File systems allow 255 bytes."""
PROBE_BYTES: Final = 4096
"""The start of a file that shows whether it is text."""
BLOCK_BYTES: Final = 1 << 20


class ReplacedFiles:
    """Holds `RUN/WRITER.NAME` for each kept file, and exists only while it has one. The methods raise OSError."""

    def __init__(self, records: FileRecords) -> None:
        self._records, self.folder = records, records.root / REPLACED_FOLDER

    def keep(self, path: Path, name: str, run: str, writer: str, *, is_copied: bool) -> Path | None:
        """Keep the content at `path` as a writer's version of the file `name`. Return None if there is no room."""
        kept = self.folder / (run or "unknown") / f"{writer}.{quote(os.fsencode(name), safe='')[-NAME_CHARACTERS_MAX:]}"
        if path.stat().st_size > self._bytes_max(sum(self._sizes().values())):
            return None
        make_ignored_folder(self.folder)
        kept.parent.mkdir(exist_ok=True)
        kept.unlink(missing_ok=True)
        if not is_copied:
            with suppress(OSError):  # another file system, or one without links
                kept.hardlink_to(path)
        if not kept.exists():
            kept.touch(0o600)
            shutil.copy2(path, kept)
        return kept

    def discard(self, kept: Path) -> None:
        kept.unlink(missing_ok=True)
        with suppress(OSError):  # other files are left
            kept.parent.rmdir()
            if os.listdir(self.folder) == [".gitignore"]:
                (self.folder / ".gitignore").unlink()
                self.folder.rmdir()

    def prune(self, run: str) -> None:
        """Keep to the limits. Text goes last."""
        sizes = self._sizes()
        texts = {path for path in sizes if is_text(path)}
        others, bytes_max = sizes.keys() - texts, self._bytes_max(sum(sizes.values()))
        for files, num_max in ((others, OTHER_FILES_MAX), (texts, TEXT_FILES_MAX)):
            while files and (len(files) > num_max or sum(sizes.values()) > bytes_max):
                files.remove(path := self._most_expendable(files, run))
                del sizes[path]
                self.discard(path)

    def _most_expendable(self, files: set[Path], run: str) -> Path:
        """Choose a file. The first and last versions of a name go last: a run either overfits or improves."""
        versions = defaultdict[tuple[str, str], list[Path]](list)
        for path in sorted(files, key=os.path.getmtime):
            versions[path.parent.name, unquote(path.name.partition(".")[2])].append(path)

        def expendability(key: tuple[str, str]) -> tuple[bool, bool, int, float]:
            record = self._records.read(key[1])
            is_rewritten = record is not None and record.is_rewritten
            return key[0] != run, not is_rewritten, len(versions[key]), os.path.getmtime(versions[key][-1])

        chosen = versions[max(versions, key=expendability)]
        return chosen[len(chosen) // 2]

    def _sizes(self) -> dict[Path, int]:
        sizes = {}
        for path in self.folder.glob("*/*"):
            with suppress(FileNotFoundError):  # another process has discarded it
                sizes[path] = path.stat().st_size
        return sizes

    def _bytes_max(self, kept_bytes: int) -> float:
        return DISK_SHARE_MAX * (kept_bytes + shutil.disk_usage(self._records.root).free)


def is_text(path: Path) -> bool:
    """Return whether a file has no null byte near its start. Raises OSError."""
    with path.open("rb") as file:
        return b"\0" not in file.read(PROBE_BYTES)


def continues(new: Path, old: Path) -> bool:
    """Return whether a file begins with all the content of another. Raises OSError."""
    with new.open("rb") as new_file, old.open("rb") as old_file:
        while block := old_file.read(BLOCK_BYTES):
            if new_file.read(len(block)) != block:
                return False
    return True
