"""Cache of prepared data under `HF_HOME/isles`, safe for processes that start together or are killed."""

import json
import os
import shutil
import sys
import uuid
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

from isles.proto.errors import UsageError
from isles.proto.runtime.atomic_files import sync_descriptor
from isles.proto.runtime.digests import begin_digest, digest_of
from isles.proto.runtime.file_locks import NO_LOCKS, try_lock, wait_for_lock
from isles.proto.runtime.private_folders import make_private

FORMAT_VERSION: Final = 2
"""Increase this when the same input would produce a different entry."""
CHECKPOINT_NAME: Final = "checkpoint.json"
"""An unfinished entry that has this file is kept, and given to the next build."""


def cache_root() -> Path:
    """Return the cache folder. The default of `HF_HOME` is that of huggingface_hub, which is optional here."""
    default = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "huggingface")
    return cache_in(Path(os.environ.get("HF_HOME") or default).expanduser())


def cache_in(hf_home: Path) -> Path:
    root = hf_home / "isles"
    with suppress(OSError):
        if root.stat().st_uid != os.geteuid():  # users may share HF_HOME, but not their rows
            return root.with_name(f"isles-{os.geteuid()}")
    return root


def fingerprint(files: Iterable[Path]) -> str:
    """Return a key that changes when a file changes, without reading the files."""
    digest = begin_digest()
    for path in files:
        stat = path.stat()
        digest.update(ascii((str(path.absolute()), stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)).encode())
    return digest.hexdigest()


def cached(key: object, build: Callable[[Path], dict[str, Any]]) -> tuple[Path, dict[str, Any]]:
    """Return the folder and metadata of an entry, building it if it is missing or incomplete.

    Args:
        key: Everything that the entry depends on, as JSON values.
        build: Writes the entry's files into the given folder and returns its metadata, as JSON values. The folder
            is empty, unless an interrupted build left `CHECKPOINT_NAME` in it.
    """
    folder = cache_root() / digest_of(json.dumps([FORMAT_VERSION, key]).encode())[:32]
    try:
        make_private(folder.parent)
        if (metadata := _read(folder)) is not None:
            return folder, metadata
        with folder.with_suffix(".lock").open("a") as lock:
            is_locked = _lock_entry(lock)
            return folder, _read(folder) or _write(folder, build, is_locked=is_locked)
    except OSError as error:
        raise UsageError(
            f"Cannot write to the cache {folder.parent}: {error}. Set HF_HOME to a writable folder with free space."
        ) from error


def _lock_entry(lock: IO[str]) -> bool:
    """Wait for the entry's lock. Return False on a file system without locks."""
    try:
        if not try_lock(lock):
            sys.stderr.write("Waiting for another process that is preparing the same data.\n")
            wait_for_lock(lock)
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise
        return False
    return True


def _sizes(folder: Path) -> dict[str, int]:
    paths = (path for path in folder.iterdir() if not path.name.startswith(("entry.json", CHECKPOINT_NAME)))
    return {path.name: path.stat().st_size for path in paths}


def _read(folder: Path) -> dict[str, Any] | None:
    try:
        entry = json.loads((folder / "entry.json").read_bytes())
        return dict(entry["metadata"]) if entry["sizes"] == _sizes(folder) else None
    except OSError, ValueError, KeyError:
        return None


def _write(folder: Path, build: Callable[[Path], dict[str, Any]], *, is_locked: bool) -> dict[str, Any]:
    """Build the entry. Without the lock, each process builds its own copy, and the first complete one is kept."""
    partial = folder.with_suffix(".partial" if is_locked else f".{uuid.uuid4().hex}.partial")
    for stale in [folder] if (partial / CHECKPOINT_NAME).exists() else [folder, partial]:
        shutil.rmtree(stale, ignore_errors=True)
    partial.mkdir(exist_ok=True)
    is_resumable = False
    try:
        metadata = build(partial)
        (partial / "entry.json").write_text(json.dumps({"metadata": metadata, "sizes": _sizes(partial)}))
        for path in partial.iterdir():
            with path.open("r+b") as file:
                sync_descriptor(file.fileno())
        try:
            partial.rename(folder)
        except OSError:
            if _read(folder) is None:
                raise
        (folder / CHECKPOINT_NAME).unlink(missing_ok=True)
    except BaseException as error:
        # Repairing bad data changes the key, so no later build would use this one. A failed read may be repeated.
        is_bad_data = isinstance(error, UsageError) and getattr(error.__cause__, "errno", None) is None
        is_resumable = is_locked and not is_bad_data and (partial / CHECKPOINT_NAME).exists()
        raise
    finally:
        if not is_resumable:
            shutil.rmtree(partial, ignore_errors=True)
    return metadata
