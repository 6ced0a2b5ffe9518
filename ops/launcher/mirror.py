"""A script's working directory: a writable view of the input folder, which the containers mount read-only."""

import filecmp
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from isles.ops.hosts.bootstrap import Tree, append_journal, make_room, read_journal
from isles.proto.runtime.file_locks import open_folder, wait_for_lock
from isles.workers.learner.identity import LOCK_NAME

ENTRIES_MAX: Final = 1000
"""A larger folder is data. One link stands for it, so that a start does not go through its files."""
SAVE_LOCKS: Final = ".isles-*.lock"
"""The files with which the workers take turns to save. They are not the script's own."""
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
                for name, version in self.own_files().items() - before:
                    append_journal(self.parent / PROJECT_JOURNAL, name, version)

    def recognise_project(self) -> None:
        """Count files that equal the project's as its own. In a directory of 0.13.0, no journal says so."""
        for name, version in self.own_files().items():
            with suppress(OSError):
                if filecmp.cmp(self.path / name, self.source / name, shallow=False):
                    append_journal(self.parent / PROJECT_JOURNAL, name, version)

    def own_files(self) -> dict[str, str]:
        """Return the version of each file that a script has made or changed, and of each link among them.

        The checkpoints of `Learner` are left out. They hold a secret, and `Learner` itself takes them to the next run.
        """
        root, known, found = self.path, read_journal(self.parent / PROJECT_JOURNAL), {}
        for folder, folders, files in os.walk(root):
            if LOCK_NAME in files or Path(folder).name == "__pycache__":
                folders.clear()
                continue
            for path in (Path(folder, name) for name in (*folders, *files)):
                if path.match(".isles-*.lock"):  # with which the workers take turns to save
                    continue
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
        self.path.mkdir(exist_ok=True)
        tree = _Mirror(self)
        tree.fill(list(tree.entries(Path(self.source.name))), is_writable=True)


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


class _Mirror(Tree):
    """The tree of an SSH host, with symbolic links, since a hard link cannot leave the input's mount."""

    def __init__(self, work: WorkingDirectory) -> None:
        super().__init__(work.source.parent, str(work.parent))
        self._work, self._linked = work, work.linked

    def entries(self, folder: Path) -> Iterator[list[Any]]:
        """Yield what `fill` needs of each file, and of each folder that stays whole."""
        for name in (folder / path.name for path in (self._root / folder).iterdir()):
            source, target = self._root / name, self._folder / name
            is_open = not source.is_symlink() and source.is_dir() and os.access(source, os.R_OK | os.X_OK)
            if is_open and not os.path.lexists(target) and _is_small(source):
                target.mkdir(parents=True)
            if is_open and target.is_dir() and not target.is_symlink():
                yield from self.entries(name)
            else:
                found = source.lstat()
                yield [str(name), found.st_size, f"{found.st_size} {found.st_ctime_ns}", 0]

    def _place(self, name: str, *, is_own: bool) -> bool:
        source, target, relative = self._root / name, self._folder / name, Path(*Path(name).parts[1:])
        if is_own and not source.is_symlink() and os.path.isfile(source) and os.access(source, os.R_OK):
            super()._place(name, is_own=True)
            append_journal(self._folder / PROJECT_JOURNAL, str(relative), version_of(target))
            return False
        if target.is_symlink():
            is_outdated = target.readlink() != self._linked / relative
        else:  # a folder that the user has replaced by a link stays only for a script's files
            is_outdated = not any(files for _, _, files in os.walk(target))
        if is_outdated:
            make_room(target)
            target.unlink(missing_ok=True)
            target.symlink_to(self._linked / relative)
        return False

    @cached_property
    def _placed(self) -> dict[str, str]:
        return read_journal(self._folder / PROJECT_JOURNAL)

    def _remove(self, path: Path) -> None:
        """Delete a file that has left the project, unless a script has written its own in that place."""
        name = os.path.relpath(path, self._folder / self._work.source.name)
        if path.is_symlink() or self._placed.get(name) == version_of(path):
            path.unlink()

    def _report(self) -> None:
        """Print nothing, since no launcher listens."""


def is_of_tools(folder: Path) -> bool:
    """Return whether a folder is hidden or a virtual environment, and so is not looked into."""
    return folder.name.startswith(".") or os.path.exists(folder / "pyvenv.cfg")


def _is_small(folder: Path) -> bool:
    return not is_of_tools(folder) and len(os.listdir(folder)) <= ENTRIES_MAX
