"""In-memory file system that simulates power failures and bit rot.

A power failure loses a random part of the unsynced file data and directory changes. Bit rot also affects synced files.
"""

import io
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Final, Literal, cast

from isles.brokers.base.events import Bytes

FOLDER: Final = Path("blobs")
"""The file system's only directory."""
FREE_BYTES: Final = 1 << 40
ZEROS_CHANCE: Final = 0.3
"""Probability that a torn file's unsynced part reads as zeros, as with delayed allocation."""


Corruption = Literal["flip", "truncation", "loss"]
"""Corruption type: a bit flip that leaves the modification time unchanged, a truncated file or a missing file."""
CORRUPTIONS: Final[tuple[Corruption, ...]] = ("flip", "truncation", "loss")


class PowerLostError(Exception):
    """The host lost power during a disk operation."""


@dataclass(eq=False)
class _File:
    data: bytearray = field(default_factory=bytearray)
    num_synced: int = 0
    changed_at: int = 0


class _Handle(io.BytesIO):
    def __init__(self, file: _File, data: bytes = b"") -> None:
        super().__init__(data)
        self.file = file
        self.num_written = 0


@dataclass
class SimulatedFiles:
    """Implementation of `isles.brokers.store.local.files.Files` for one host, with a single directory."""

    rng: random.Random
    free: int = FREE_BYTES
    operations_left: int | None = None
    """Number of operations that succeed before the power fails. None if no failure is scheduled."""
    num_lost: int = 0
    """Number of files torn by power failures."""
    _names: dict[str, _File] = field(default_factory=dict)
    _durable: dict[str, _File] = field(default_factory=dict)
    _changes: list[tuple[str | None, str | None, _File | None]] = field(default_factory=list)
    """Unsynced directory changes, as (removed name, added name, file)."""
    _num_changes: int = 0
    _healthy: dict[str, bytes] = field(default_factory=dict)
    """File name -> contents before its first corruption."""

    def corrupt(self, name: str) -> Corruption:
        """Silently corrupt an existing file and return the corruption type."""
        file = self._names[name]
        self._healthy.setdefault(name, bytes(file.data))
        how = self.rng.choice(CORRUPTIONS)
        match how:
            case "flip":
                file.data[self.rng.randrange(len(file.data))] ^= 1 << self.rng.randrange(8)
            case "truncation":
                del file.data[self.rng.randrange(len(file.data)) :]
                file.num_synced = min(file.num_synced, len(file.data))
            case "loss":
                self._names.pop(name)
                self._durable.pop(name, None)
        return how

    def is_corrupt(self, name: str) -> bool:
        """Return whether a file is still corrupt. Rewriting its original contents repairs it."""
        if name not in self._healthy:
            return False
        file = self._names.get(name)
        return file is None or file.data != self._healthy[name]

    def restore(self, name: str) -> None:
        """Durably restore the original contents of a corrupt file."""
        data = bytearray(self._healthy[name])
        self._num_changes += 1
        self._names[name] = self._durable[name] = _File(data, len(data), self._num_changes)

    def copy_all(self) -> dict[str, bytes]:
        """Return the contents of all files by name."""
        return {name: bytes(file.data) for name, file in self._names.items()}

    def put_all(self, files: dict[str, bytes]) -> None:
        """Durably replace the entire file system with `files`."""
        self._num_changes += 1
        made = {name: _File(bytearray(data), len(data), self._num_changes) for name, data in files.items()}
        self._names, self._durable = made, dict(made)
        self._changes.clear()
        self.operations_left = None

    def fail_power(self) -> None:
        """Simulate a power failure: keep the synced state and a random part of the rest."""
        for change in self._changes:
            if self.rng.random() < 0.5:
                _apply(change, self._durable)
        self._names = dict(self._durable)
        self._changes.clear()
        self.operations_left = None
        for file in self._names.values():
            if len(file.data) > file.num_synced:
                self._tear(file)

    def _tear(self, file: _File) -> None:
        self.num_lost += 1
        length = self.rng.randint(file.num_synced, len(file.data))
        if self.rng.random() < ZEROS_CHANCE:
            file.data[file.num_synced :] = bytes(length - file.num_synced)
        del file.data[length:]
        file.num_synced = length

    def _count(self) -> None:
        if self.operations_left is not None:
            if self.operations_left == 0:
                raise PowerLostError
            self.operations_left -= 1

    def _change(self, gone: str | None, name: str | None = None, file: _File | None = None) -> None:
        change = gone, name, file
        _apply(change, self._names)
        self._changes.append(change)

    # -------------------------------------------------------------------------------------------------- Files interface

    def make_folder(self, folder: Path) -> None:
        """Do nothing: the only directory always exists."""

    def create(self, path: Path) -> IO[bytes]:
        self._count()
        file = _File()
        self._change(None, path.name, file)
        return _Handle(file)

    def reopen(self, path: Path) -> IO[bytes]:
        return _Handle(self._file(path))

    def write(self, file: IO[bytes], payload: Bytes) -> None:
        self._count()
        self._num_changes += 1
        handle = cast(_Handle, file)
        begin, end = handle.num_written, handle.num_written + len(payload)
        handle.file.data[begin:end] = payload
        handle.file.num_synced = min(handle.file.num_synced, begin)
        handle.file.changed_at = self._num_changes
        handle.num_written = end

    def end(self, file: IO[bytes]) -> None:
        self._count()
        handle = cast(_Handle, file)
        del handle.file.data[handle.num_written :]

    def sync(self, file: IO[bytes]) -> None:
        self._count()
        synced = cast(_Handle, file).file
        synced.num_synced = len(synced.data)

    def rename(self, path: Path, new_path: Path) -> None:
        self._count()
        self._change(path.name, new_path.name, self._names[path.name])

    def sync_folder(self, folder: Path) -> None:
        self._count()
        self._durable = dict(self._names)
        self._changes.clear()

    def delete(self, path: Path) -> None:
        self._count()
        if path.name in self._names:
            self._change(path.name)

    def open(self, path: Path) -> IO[bytes]:
        file = self._file(path)
        return _Handle(file, bytes(file.data))

    def stamp(self, path: Path) -> tuple[int, int]:
        file = self._file(path)
        return file.changed_at, len(file.data)

    def names(self, folder: Path) -> list[str]:
        return list(self._names)

    def free_bytes(self, folder: Path) -> int:
        return self.free

    def _file(self, path: Path) -> _File:
        found = self._names.get(path.name)
        if found is None:
            raise FileNotFoundError(path)
        return found


def _apply(change: tuple[str | None, str | None, _File | None], names: dict[str, _File]) -> None:
    gone, name, file = change
    if gone is not None:
        names.pop(gone, None)
    if name is not None and file is not None:
        names[name] = file
