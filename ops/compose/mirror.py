"""A script's working directory: a writable view of the input folder, which the containers mount read-only."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from isles.ops.hosts.bootstrap import Tree, make_room
from isles.proto.runtime.file_locks import open_folder, wait_for_lock

ENTRIES_MAX: Final = 1000
"""A larger folder is data. One link stands for it, so that a start does not go through its files."""


def mirror(source: Path, parent: Path) -> Path:
    """Make or update the view of `source` in `parent`, and return it. What scripts have written there stays."""
    parent.mkdir(exist_ok=True)
    with open_folder(parent) as lock:
        wait_for_lock(lock)
        tree = _Mirror(source.parent, str(parent))
        tree.fill(list(tree.entries(Path(source.name))), is_writable=True)
    return parent / source.name


class _Mirror(Tree):
    """The tree of an SSH host, with symbolic links, since a hard link cannot leave the input's mount."""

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
        source, target = self._root / name, self._folder / name
        if is_own and not source.is_symlink() and os.path.isfile(source) and os.access(source, os.R_OK):
            return super()._place(name, is_own=True)
        if not target.is_symlink() and not target.is_dir():
            make_room(target)
            target.unlink(missing_ok=True)
            target.symlink_to(source)
        return False

    def _remove(self, path: Path) -> None:
        if path.is_symlink() or path.is_file():
            path.unlink()

    def _report(self) -> None:
        """Print nothing, since no launcher listens."""


def _is_small(folder: Path) -> bool:
    """Hidden folders and virtual environments are not looked into."""
    names = os.listdir(folder)
    return len(names) <= ENTRIES_MAX and not folder.name.startswith(".") and "pyvenv.cfg" not in names
