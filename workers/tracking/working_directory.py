"""A script's working directory: a writable view of a project that the script must not change."""

import filecmp
import itertools
import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from isles.proto.runtime.atomic_files import sync_path
from isles.proto.runtime.file_locks import WORKER_LOCK, open_folder, wait_for_lock
from isles.workers.tracking.file_records import RECORDS_FOLDER
from isles.workers.tracking.journal import append_journal, read_journal
from isles.workers.tracking.replaced_files import REPLACED_FOLDER

ENTRIES_MAX: Final = 1000
"""A larger folder is data. One link stands for it, so that a start does not go through its files."""
COPIED_BYTES_MAX: Final = 128 << 20
"""A script gets copies of the smallest files up to this total, and symbolic links to the rest."""
BLOCK_BYTES: Final = 4096
"""The least that a copy takes on a disk."""
UNSYNCED_BYTES_MAX: Final = 1 << 20
"""Smaller copies are not synced, since that would slow down the start of a project with many files."""
SAVE_LOCKS: Final = ".isles-*.lock"
"""The files with which the workers take turns to save. They are not the script's own."""
SOURCE_JOURNAL: Final = "files.jsonl"
"""The stamp of each of the project's files in the source, when it was last placed."""
PROJECT_JOURNAL: Final = "project.jsonl"
"""The version of each of the project's files as it was placed in the directory."""


@dataclass(frozen=True)
class WorkingDirectory:
    """The working directory of a machine's scripts. It holds the project, and the files that they write."""

    source: Path
    parent: Path
    """Holds the directory, and the journals that tell those two kinds of files apart."""
    linked: Path
    """The view of `source` to which links lead, in which those into DATA_DIR work."""

    @property
    def path(self) -> Path:
        return self.parent.resolve() / self.source.name

    def update(self) -> Path:
        """Make the directory follow its source, and return it. What scripts have written there stays."""
        with self._locked():
            self._fill()
        return self.path

    @contextmanager
    def building(self) -> Iterator[None]:
        """Update the directory, and count what the block writes, such as a package's metadata, as the project's."""
        with self._locked():
            self._fill()
            before = self.own_files().items()
            try:
                yield
            finally:
                append_journal(self.parent / PROJECT_JOURNAL, self.own_files().items() - before)

    def recognise_project(self) -> None:
        """Count files that equal the project's as its own. In a directory of 0.13.0, no journal says so."""
        for name, version in self.own_files().items():
            with suppress(OSError):
                if filecmp.cmp(self.path / name, self.source / name, shallow=False):
                    append_journal(self.parent / PROJECT_JOURNAL, [(name, version)])

    def own_files(self) -> dict[str, str]:
        """Return the version of each file that a script has made or changed, and of each link among them.

        The checkpoints of `Learner` are left out. They hold a secret, and `Learner` itself takes them to the next run.
        """
        root, known, found = self.path, dict(read_journal(self.parent / PROJECT_JOURNAL)), {}
        for folder, folders, files in os.walk(root):
            if WORKER_LOCK in files or Path(folder).name in ("__pycache__", RECORDS_FOLDER):
                folders.clear()
                continue
            for path in (Path(folder, name) for name in (*folders, *files)):
                if path.match(SAVE_LOCKS):
                    continue
                name = str(path.relative_to(root))
                if (version := version_of(path)) not in ("", known.get(name)) and _stays_inside(path, root):
                    found[name] = version
        return found

    def remove(self, names: Iterable[str]) -> None:
        """Delete files, and all empty folders. The next update brings back those of the project."""
        for name in names:
            (self.path / name).unlink(missing_ok=True)
        for folder, _, _ in os.walk(self.path, topdown=False):
            with suppress(OSError):
                os.rmdir(folder)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self.parent.mkdir(exist_ok=True)
        with open_folder(self.parent) as lock:
            wait_for_lock(lock)
            yield

    def _fill(self) -> None:
        """Place the files that are new or changed in the source, and remove those that have left it."""
        self.path.mkdir(exist_ok=True)
        journal, entries = self.parent / SOURCE_JOURNAL, dict(self._entries(Path()))
        stamps = {Path(*Path(key).parts[1:]): stamp for key, stamp in read_journal(journal)}
        placed = dict(read_journal(self.parent / PROJECT_JOURNAL))

        def record(name: Path, stamp: str) -> None:
            append_journal(journal, [(str(self.source.name / name), stamp)])

        for name in (name for name, stamp in stamps.items() if stamp and name not in entries):
            path = self.path / name
            if path.is_symlink() or placed.get(str(name)) == version_of(path):  # or else a script has written it
                path.unlink()
            record(name, "")
        copied = _smallest({name: found.st_size for name, found in entries.items()})
        for name, found in entries.items():
            stamp = f"{found.st_size} {found.st_ctime_ns}"
            if stamps.get(name) == stamp and (self.path / name).is_file():
                continue
            if name in copied and stat.S_ISREG(found.st_mode) and os.access(self.source / name, os.R_OK):
                self._copy(name, found)
            else:
                self._link(name)
            record(name, stamp)

    def _entries(self, folder: Path) -> Iterator[tuple[Path, os.stat_result]]:
        """Yield each file of the source, and each folder that stays whole. Create the other folders."""
        for name in (folder / path.name for path in (self.source / folder).iterdir()):
            if name.name in (RECORDS_FOLDER, REPLACED_FOLDER):  # of other runs, and a link would be read-only
                continue
            source, target = self.source / name, self.path / name
            is_open = not source.is_symlink() and source.is_dir() and os.access(source, os.R_OK | os.X_OK)
            if is_open and not os.path.lexists(target) and _is_small(source):
                target.mkdir(parents=True)
            if is_open and target.is_dir() and not target.is_symlink():
                yield from self._entries(name)
            else:
                yield name, source.lstat()

    def _copy(self, name: Path, found: os.stat_result) -> None:
        target, partial = self.path / name, self.parent / "partial"
        partial.unlink(missing_ok=True)
        partial.touch(found.st_mode & 0o777 | stat.S_IWUSR)
        shutil.copyfile(self.source / name, partial)
        if found.st_size > UNSYNCED_BYTES_MAX:
            sync_path(partial)
        make_room(target)
        partial.replace(target)
        append_journal(self.parent / PROJECT_JOURNAL, [(str(name), version_of(target))])

    def _link(self, name: Path) -> None:
        target = self.path / name
        if target.is_symlink():
            is_outdated = target.readlink() != self.linked / name
        else:  # a folder that the user has replaced by a link stays only for a script's files
            is_outdated = not any(files for _, _, files in os.walk(target))
        if is_outdated:
            make_room(target)
            target.unlink(missing_ok=True)
            target.symlink_to(self.linked / name)


def make_room(target: Path) -> None:
    """Prepare for a file at `target`, where there may be a folder, or a file in place of a parent."""
    for parent in target.parents if not target.parent.is_dir() else ():
        if parent.is_file():
            parent.unlink()
    if target.is_dir() and not target.is_symlink():
        shutil.rmtree(target)
    target.parent.mkdir(parents=True, exist_ok=True)


def version_of(path: Path) -> str:
    """Return a text that changes with a file or a link. It is empty for anything else."""
    with suppress(FileNotFoundError, NotADirectoryError):
        if stat.S_ISREG((found := path.lstat()).st_mode) or stat.S_ISLNK(found.st_mode):
            return f"{found.st_size} {found.st_mtime_ns}"
    return ""


def _stays_inside(path: Path, root: Path) -> bool:
    with suppress(OSError):  # for a file that is no link
        return Path(os.path.normpath(path.parent / path.readlink())).is_relative_to(root)
    return True


def _smallest(sizes: dict[Path, int]) -> set[Path]:
    names = sorted(sizes, key=lambda name: (sizes[name], str(name)))
    totals = itertools.accumulate(max(sizes[name], BLOCK_BYTES) for name in names)
    return {name for name, total in zip(names, totals, strict=True) if total <= COPIED_BYTES_MAX}


def is_of_tools(folder: Path) -> bool:
    """Return whether a folder is hidden or a virtual environment, and so is not looked into."""
    return folder.name.startswith(".") or os.path.exists(folder / "pyvenv.cfg")


def _is_small(folder: Path) -> bool:
    return not is_of_tools(folder) and len(os.listdir(folder)) <= ENTRIES_MAX
