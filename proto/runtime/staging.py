"""Write a model's file or folder out of sight, and put it in place in one step.

The work is done in a hidden staging folder beside the destination, which is locked while its writer lives. A kill
leaves the destination whole, and the next writer in the same place removes the staging folder. Only if
the whole machine or container dies between two renames is the earlier folder missing, until that writer puts it back.
"""

import errno
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from isles.proto.runtime.atomic_files import change_mode, sync_folder, sync_path
from isles.proto.runtime.file_locks import try_lock, wait_for_lock

PREFIX: Final = ".isles-partial-"
NEW: Final = "new"
OLD: Final = "old"
"""In a staging folder: what is being written, and a folder that holds the replaced one under its own name."""
SETUP_SECONDS: Final = 60.0
"""A younger staging folder without content may belong to a writer that has yet to lock it."""
SWAP: Final = "import os, sys; _, path, old, new = sys.argv; os.rename(path, old); os.rename(new, path)"
"""Runs in a session of its own, so that a kill of the writer or its group cannot fall between the two renames."""


@contextmanager
def staged_file(path: Path, move: Callable[[Path, Path], object] = Path.replace) -> Iterator[Path]:
    """Yield an unused path, and `move` that file to `path` on success. Raises OSError."""
    if path.exists() and not path.is_file():
        raise OSError(errno.EINVAL, "the destination is not a regular file")
    with _staging(path.parent) as (new, _):
        yield new / path.name
        sync_path(new / path.name)
        move(new / path.name, path)
        sync_folder(path.parent)


@contextmanager
def staged_folder(path: Path, outdated: Collection[str]) -> Iterator[Path]:
    """Yield an empty folder, whose entries replace the `outdated` ones of `path` on success. Raises OSError.

    Other entries stay. A folder that cannot be renamed, such as a mount point, is updated one file at a time.
    """
    path = path.resolve()
    path.parent.mkdir(parents=True, exist_ok=True)
    is_fixed = path.exists() and not _can_rename(path)
    with _staging(path if is_fixed else path.parent) as (new, lock):
        yield new
        written = sorted(new.iterdir())
        for entry in (*new.rglob("*"), new):
            sync_folder(entry) if entry.is_dir() else sync_path(entry)
        if not path.exists():
            new.rename(path)
        elif is_fixed or not _swap(new, path, {*outdated, *(entry.name for entry in written)}, lock):
            _move_entries(written, path, outdated)
        sync_folder(path if is_fixed else path.parent)


def clean_staging(folder: Path) -> None:
    """Remove the staging folders of writers that were killed."""
    for staging in folder.glob(f"{PREFIX}*/"):
        with suppress(OSError):
            has_begun = (staging / NEW).exists() or (staging / OLD).exists()
            if has_begun or time.time() - staging.stat().st_mtime > SETUP_SECONDS:
                with (staging / "lock").open("ab") as lock:
                    if try_lock(lock):
                        _empty(staging)
                        shutil.rmtree(staging)


@contextmanager
def _staging(folder: Path) -> Iterator[tuple[Path, IO[bytes]]]:
    clean_staging(folder)
    staging = folder / f"{PREFIX}{secrets.token_hex(8)}"
    staging.mkdir()  # not private, so that whoever may delete the results can also delete what a kill leaves
    with (staging / "lock").open("ab") as lock:
        try:
            with suppress(OSError):  # without locks, nobody removes the folder of another
                wait_for_lock(lock)
            (staging / NEW).mkdir()
            yield staging / NEW, lock
        finally:
            _empty(staging)
            lock.close()  # NFS keeps a file that is open
            shutil.rmtree(staging, ignore_errors=True)


def _empty(staging: Path) -> None:
    """Put back a folder that was moved aside and not replaced, and delete the large files."""
    for old in (staging / OLD).glob("*"):
        if (staging / NEW).exists() and not (staging.parent / old.name).exists():
            old.rename(staging.parent / old.name)
    for name in (OLD, NEW):
        shutil.rmtree(staging / name, ignore_errors=True)


def _can_rename(folder: Path) -> bool:
    """Whether a folder can be replaced whole. This process's own directory would vanish under the user's shell."""
    is_in_use = os.path.ismount(folder) or Path.cwd().is_relative_to(folder)
    is_own = folder.stat().st_uid == os.geteuid() and os.access(folder.parent, os.W_OK)
    return is_own and not is_in_use and _is_same_mount(folder)


def _is_same_mount(folder: Path) -> bool:
    """Detect a bind mount from the same disk, which `ismount` misses: a rename fails there before it finds no file."""
    try:
        (folder / f"{PREFIX}none").rename(folder.parent / f"{PREFIX}none")
    except OSError as error:
        return error.errno != errno.EXDEV
    return True


def _swap(new: Path, path: Path, replaced: Collection[str], lock: IO[bytes]) -> bool:
    """Link the entries that stay into `new`, and put it in the place of `path`. Return False if that is impossible.

    The process that renames them shares the `lock`.
    """
    old = new.with_name(OLD) / path.name
    try:
        for entry in (entry for entry in path.iterdir() if entry.name not in replaced):
            if entry.is_dir() and not entry.is_symlink():
                shutil.copytree(entry, new / entry.name, symlinks=True, copy_function=os.link)
            else:
                os.link(entry, new / entry.name, follow_symlinks=False)
        change_mode(new, path.stat().st_mode & 0o7777)
        old.parent.mkdir()
        command = [sys.executable, "-I", "-S", "-c", SWAP, str(path), str(old), str(new)]
        subprocess.run(command, stdin=lock, capture_output=True, start_new_session=True, check=False)
    except OSError:
        return False
    if old.exists() and new.exists():
        new.rename(path)
    return not new.exists()


def _move_entries(entries: list[Path], folder: Path, outdated: Collection[str]) -> None:
    """Update a folder in place. Each file is replaced whole, and outdated ones are deleted last."""
    for entry in entries:
        if (target := folder / entry.name).is_dir():
            shutil.rmtree(target)
        entry.replace(target)
    for name in set(outdated) - {entry.name for entry in entries}:
        shutil.rmtree(folder / name) if (folder / name).is_dir() else (folder / name).unlink(missing_ok=True)
