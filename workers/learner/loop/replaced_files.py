"""Keep the model files that the workers of a run replace in a folder that they share.

A script that tracks its best score in a variable saves the best model of its own process. The run's best is then the
last save of one of its processes, so that one file is kept for each. A ledger says who has saved which file.
"""

import filecmp
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from pydantic import BaseModel

from isles.proto.observability.logs import Logger
from isles.proto.runtime.file_locks import wait_for_lock

FOLDER_NAME: Final = ".isles-replaced"
FILES_MAX: Final = 16
DISK_SHARE_MAX: Final = 0.1
"""Limits for the kept files of all runs. The share is of the space that would be free without them."""
ENTRIES_MAX: Final = 256
"""Files in a ledger, which each save rewrites."""
STEPS_SHARE_MIN: Final = 0.5
"""With the same weights, a worker with less than this share of another's steps has the worse optimizer and average."""


class Save(BaseModel):
    """A file, by the process that has saved it."""

    writer: str
    num_steps: int
    final: str
    """The versions of the run's final weights, if the model held them."""
    modified_ns: int = 0
    is_rewritten: bool = False
    """Whether a process has saved it twice, unlike a file that is named after its step or epoch."""


class _Ledger(BaseModel):
    saves: dict[str, Save] = {}
    is_announced: bool = False


class ReplacedFiles:
    """One process's part. Call it in a save turn. An error of the file system never fails the script's save."""

    def __init__(self, folder: Path, store: str, log: Logger) -> None:
        self.is_keeping = True
        self._root, self._folder, self._log = folder, folder / FOLDER_NAME / store, log
        self._writes: dict[Path, tuple[Save, Path | None, bool]] = {}
        """The files being written, each with the one that it replaces, and whether that one is to return."""
        self._kept: Path | None = None

    def before_write(self, path: Path, save: Save, *, is_in_place: bool) -> None:
        """Set another process's file aside. One that is not written in place stays until it is replaced."""
        if path in self._writes:
            return
        self._writes[path] = save, None, False
        with suppress(OSError):
            if not is_model_file(path):
                return
            with self._ledger() as ledger:
                if (old := ledger.saves.get(self._name(path))) is None or old.writer == save.writer:
                    return
                is_same = bool(old.final) and (old.final, old.modified_ns) == (save.final, path.stat().st_mtime_ns)
                is_better = is_same and save.num_steps < STEPS_SHARE_MIN * old.num_steps
                if is_better or self.is_keeping:
                    _link(path, kept := self._place(path, old))
                    self._writes[path] = save, kept, is_better
                    if is_in_place:
                        path.unlink()
                    if not is_better:
                        self._prune(ledger)

    def record(self, path: Path) -> None:
        """End a write: note its writer, or bring the old file back."""
        save, kept, is_better = self._writes.pop(path, (None, None, False))
        with suppress(OSError):
            if kept is not None and (is_better or not path.exists()):
                shutil.move(kept, path)
            elif save is not None and is_model_file(path):
                with self._ledger() as ledger:
                    old, own = ledger.saves.pop(self._name(path), None), self._place(path, save)
                    is_rewritten = old is not None and (old.is_rewritten or old.writer == save.writer or own.exists())
                    update = {"modified_ns": path.stat().st_mtime_ns, "is_rewritten": is_rewritten}
                    ledger.saves[self._name(path)] = save.model_copy(update=update)
                    own.unlink(missing_ok=True)
                if kept is not None and filecmp.cmp(kept, path, shallow=False):
                    kept.unlink()
                elif kept is not None:
                    self._kept = kept

    def after_writes(self) -> None:
        """End all writes. Say once in a run that files are kept, unless the script has turned out to need none."""
        for path in list(self._writes):
            self.record(path)
        kept, self._kept = self._kept, None
        if kept is None:
            return
        with suppress(OSError), self._ledger() as ledger:
            if self.is_keeping and not ledger.is_announced:
                text = (
                    "A worker has replaced a model file that another worker, or an earlier start, had saved. Each "
                    f"one's last file is kept in {self._folder}, up to {FILES_MAX} in all. If the script saves its "
                    "best model by a variable such as best_loss, a kept file may be better: that variable covers "
                    "only one process. Write `if learner.is_best(loss):` instead."
                )
                self._log.warning("file.kept", text=text)
            ledger.is_announced = True

    def _name(self, path: Path) -> str:
        return quote(os.path.relpath(path, self._root), safe="")

    def _place(self, path: Path, save: Save) -> Path:
        return self._folder / self._name(path) / quote(save.writer + path.suffix, safe="")

    @contextmanager
    def _ledger(self) -> Iterator[_Ledger]:
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder.parent / ".gitignore").write_text("*\n")
        with (self._folder / ".saves.json").open("a+b") as file:
            with suppress(OSError):  # a file system without locks
                wait_for_lock(file)
            file.seek(0)
            ledger = _Ledger()
            with suppress(ValueError):
                ledger = _Ledger.model_validate_json(file.read())
            yield ledger
            ledger.saves = dict(sorted(ledger.saves.items(), key=lambda one: one[1].is_rewritten)[-ENTRIES_MAX:])
            file.truncate(0)
            file.write(ledger.model_dump_json().encode())

    def _prune(self, ledger: _Ledger) -> None:
        """Keep to the limits. The first and last files of a name go last: a run either overfits or improves."""

        def expendability(folder: Path) -> tuple[bool, bool, int, float]:
            is_rewritten = folder.name in ledger.saves and ledger.saves[folder.name].is_rewritten
            return folder.parent != self._folder, not is_rewritten, len(os.listdir(folder)), folder.stat().st_mtime

        while files := list(self._folder.parent.glob("*/*/*")):
            size = sum(one.stat().st_size for one in files)
            if len(files) <= FILES_MAX and size <= DISK_SHARE_MAX * (size + shutil.disk_usage(self._folder).free):
                return
            folder = max({one.parent for one in files}, key=expendability)
            versions = sorted(folder.iterdir(), key=os.path.getmtime)
            versions[len(versions) // 2].unlink()
            if len(versions) == 1:
                folder.rmdir()


def is_model_file(path: Path) -> bool:
    """Return whether a file begins as those of `torch.save` or of safetensors do."""
    if os.path.isfile(path):
        with suppress(OSError), path.open("rb") as file:
            start = file.read(9)
            return start.startswith(b"PK\3\4") or start[4:] == b"\0\0\0\0{"
    return False


def _link(path: Path, kept: Path) -> None:
    kept.parent.mkdir(exist_ok=True)
    kept.unlink(missing_ok=True)
    try:
        kept.hardlink_to(path)
    except OSError:  # another file system, or one without links
        shutil.copy2(path, kept)
