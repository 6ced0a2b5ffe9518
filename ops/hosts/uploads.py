"""Choose the files to copy to a host. A file at PATH here is at `files/<this machine>/PATH` in a host's tree.

Keeping the layout lets globs, relative paths and overlapping sources mean the same on both machines.
"""

import glob
import io
import itertools
import os
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import BinaryIO, Final

from isles.proto.auth.key_files import BROKER_FILE
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.identity import host_name
from isles.workers.trainer.data.storage.cache import fingerprint

SECRET_SUFFIXES: Final = (".key", ".invite")
FOLDER_MARKS: Final = (BROKER_FILE, f"keys/{BROKER_FILE}", "pyvenv.cfg")
"""Files that identify a key folder, a run folder and a virtual environment."""
LINKS_NAMED: Final = 5
"""A folder of links may have millions that dangle."""


@dataclass(frozen=True)
class FileUpload:
    """One file. `name` is relative to the host's folder, and `stamp` changes whenever the content does."""

    name: str
    size: int
    stamp: str
    mode: int
    content: Path | bytes

    @classmethod
    def of_file(cls, path: Path) -> FileUpload:
        mode = 0o700 if os.access(path, os.X_OK) else 0o600
        return cls(remote_name(str(path)), path.stat().st_size, fingerprint([path])[:16], mode, path)

    @classmethod
    def of_wheel(cls, name: str, content: bytes) -> FileUpload:
        stamp = digest_of(content)[:16]
        return cls(f"wheels/{stamp}/{name}", len(content), stamp, 0o600, content)

    def open(self) -> BinaryIO:
        return io.BytesIO(self.content) if isinstance(self.content, bytes) else self.content.open("rb")


def remote_name(path: str) -> str:
    """Return the place of a local path or glob, relative to a tree."""
    return f"files/{host_name(socket.gethostname())}{os.path.abspath(path)}".rstrip("/")


def shared_tree(uploads: list[FileUpload]) -> str:
    """Name the host's folder for exactly these versions of these files."""
    return f"trees/{digest_of(ascii(sorted((upload.name, upload.stamp) for upload in uploads)).encode())[:16]}"


def find_uploads(patterns: list[str], within: str = "/") -> list[FileUpload]:
    """List the files that match absolute glob patterns or lie in matching folders. Raises OSError.

    Hidden files, keys, invites, run folders and virtual environments are left out unless a pattern names them exactly.
    So are links that lead out of the folder `within`.
    """
    found: dict[Path, None] = {}
    is_private = cache(_is_private)
    for pattern in patterns:
        for match in sorted(glob.glob(pattern, recursive=True)):
            path = Path(match)
            chosen = (
                ancestor
                for ancestor in (path, *path.parents)
                if not pattern.startswith(f"{glob.escape(str(ancestor))}/")
            )
            if glob.escape(match) == pattern or not any(map(is_private, chosen)):
                found |= dict.fromkeys(filter(Path.is_file, _walk(path, (), within)))
    return [FileUpload.of_file(path) for path in found]


def dangling_links(folders: Sequence[str]) -> list[Path]:
    """Return the first few links that a copy of the folders would silently lack. Raises OSError."""
    found = (path for folder in folders for path in _walk(Path(folder), (), "/"))
    return list(itertools.islice((path for path in found if path.is_symlink() and not path.exists()), LINKS_NAMED))


def _walk(path: Path, ancestors: tuple[Path, ...], within: str) -> Iterator[Path]:
    """Yield all but the folders at or below `path`, following links as the data loaders do."""
    if path.is_symlink() and not Path(os.path.realpath(path)).is_relative_to(within):
        return
    if not path.is_dir():
        yield path
    elif path.resolve() not in ancestors:
        for child in sorted(path.iterdir()):
            if not child.name.startswith(".") and child.name != "__pycache__" and not _is_private(child):
                yield from _walk(child, (*ancestors, path.resolve()), within)


def _is_private(path: Path) -> bool:
    if path.is_dir():
        return any((path / mark).is_file() for mark in FOLDER_MARKS)
    return path.suffix in SECRET_SUFFIXES
