"""Enumerate a store's post-crash disk states by recording its operations and replaying any prefix.

`RecordingFiles` and `RecordingIndex` work on a real folder and record each operation; `crash` replays them. A process
crash preserves every operation. A power failure preserves the synced ones, any subset of the unsynced folder changes
and any prefix of a file's unsynced bytes.

Each index commit counts as one operation, since SQLite guarantees its atomicity.
"""

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Final, Literal

from isles.brokers.base.events import Bytes
from isles.brokers.store.local.files import DiskFiles
from isles.brokers.store.sqlite.index import SqliteIndex
from isles.proto.runtime.digests import digest_of

CrashMode = Literal["process crash", "power failure"] | int
"""A process crash, a worst-case power failure, or the seed of a random state in between."""

ZEROS_PROBABILITY: Final = 0.3
"""Probability that a file keeps its length but not its unsynced bytes, as with delayed allocation."""


@dataclass(frozen=True, slots=True)
class Created:
    """File `number` was created as `name`."""

    name: str
    number: int


@dataclass(frozen=True, slots=True)
class Reopened:
    """File `name` was opened for overwriting and is now identified by `number`."""

    name: str
    number: int


@dataclass(frozen=True, slots=True)
class Truncated:
    """A file was truncated after the last byte written."""

    number: int


@dataclass(frozen=True, slots=True)
class Wrote:
    """Bytes were written at a file's current position."""

    number: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Synced:
    """The bytes of a file are durable."""

    number: int


@dataclass(frozen=True, slots=True)
class Renamed:
    name: str
    new_name: str


@dataclass(frozen=True, slots=True)
class Deleted:
    name: str


@dataclass(frozen=True, slots=True)
class FolderSynced:
    """The names in the folder are durable."""


@dataclass(frozen=True, slots=True)
class Committed:
    """The index was committed. `image` is the serialised database."""

    image: bytes


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """An acknowledgement that must survive a crash. The test defines its content."""

    what: object


Operation = (
    Created | Reopened | Wrote | Truncated | Synced | Renamed | Deleted | FolderSynced | Committed | Acknowledged
)


class RecordingFiles(DiskFiles):
    """Records the file operations in one blob folder."""

    def __init__(self, operations: list[Operation]) -> None:
        super().__init__()
        self._trace = operations
        self._numbers: dict[int, int] = {}

    def create(self, path: Path) -> IO[bytes]:
        file = super().create(path)
        number = self._numbers[id(file)] = len(self._trace)
        self._trace.append(Created(path.name, number))
        return file

    def reopen(self, path: Path) -> IO[bytes]:
        file = super().reopen(path)
        number = self._numbers[id(file)] = len(self._trace)
        self._trace.append(Reopened(path.name, number))
        return file

    def write(self, file: IO[bytes], payload: Bytes) -> None:
        super().write(file, payload)
        self._trace.append(Wrote(self._numbers[id(file)], bytes(payload)))

    def end(self, file: IO[bytes]) -> None:
        super().end(file)
        self._trace.append(Truncated(self._numbers[id(file)]))

    def sync(self, file: IO[bytes]) -> None:
        super().sync(file)
        self._trace.append(Synced(self._numbers[id(file)]))

    def rename(self, path: Path, new_path: Path) -> None:
        super().rename(path, new_path)
        self._trace.append(Renamed(path.name, new_path.name))

    def sync_folder(self, folder: Path) -> None:
        super().sync_folder(folder)
        self._trace.append(FolderSynced())

    def delete(self, path: Path) -> None:
        super().delete(path)
        self._trace.append(Deleted(path.name))


class RecordingIndex(SqliteIndex):
    """Records every commit that changes the database."""

    def __init__(self, path: Path, operations: list[Operation]) -> None:
        self._trace: list[Operation] | None = None
        super().__init__(path)
        self._trace = operations
        self._record_commit()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        with super().transaction():
            yield
        if self._transactions.depth == 0:
            self._record_commit()

    def _record_commit(self) -> None:
        if self._trace is not None:
            image = self._db.serialize()
            if image != self._last_image():
                self._trace.append(Committed(image))

    def _last_image(self) -> bytes | None:
        found = (operation.image for operation in reversed(self._trace or []) if isinstance(operation, Committed))
        return next(found, None)


@dataclass
class _File:
    data: bytearray = field(default_factory=bytearray)
    num_written: int = 0
    """Bytes written since the file was opened."""
    num_synced: int = 0

    def write(self, data: bytes) -> None:
        begin, self.num_written = self.num_written, self.num_written + len(data)
        self.data[begin : self.num_written] = data
        self.num_synced = min(self.num_synced, begin)


@dataclass
class CrashedDisk:
    """The disk state after a crash."""

    files: dict[str, bytes]
    """Contents of the blob folder, by file name."""
    image: bytes | None
    """The serialised index; None if it was not created yet."""
    acknowledgements: list[object]
    """Acknowledgements sent before the crash."""

    @property
    def digest(self) -> str:
        """Digest of the disk state and the number of acknowledgements."""
        parts = [f"{name} {digest_of(data)}" for name, data in sorted(self.files.items())]
        parts += [digest_of(self.image or b""), str(len(self.acknowledgements))]
        return digest_of("\n".join(parts).encode())

    def write_to(self, index: Path, blobs: Path) -> None:
        """Write this state as a blob folder and an index file."""
        blobs.mkdir(parents=True)
        for name, data in self.files.items():
            (blobs / name).write_bytes(data)
        if self.image is not None:
            index.write_bytes(self.image)


def crash(operations: Sequence[Operation], mode: CrashMode) -> CrashedDisk:
    """Return the disk state after a crash that follows the last recorded operation."""
    files: dict[int, _File] = {}
    names: dict[str, int] = {}
    durable: dict[str, int] = {}
    changes: list[_Change] = []
    image: bytes | None = None
    for operation in operations:
        match operation:
            case Created(_, number):
                files[number] = _File()
            case Reopened(name, number):
                files[number] = files[names[name]]
                files[number].num_written = 0
            case Wrote(number, data):
                files[number].write(data)
            case Truncated(number):
                del files[number].data[files[number].num_written :]
            case Synced(number):
                files[number].num_synced = len(files[number].data)
            case FolderSynced():
                durable, changes = dict(names), []
            case Committed(image):
                pass
        if (change := _change_of(operation, names)) is not None:
            change.apply(names)
            changes.append(change)
    rng = random.Random(mode)
    for change in changes:
        if mode == "process crash" or (mode != "power failure" and rng.random() < 0.5):
            change.apply(durable)
    found = {name: _surviving_bytes(files[number], mode, rng) for name, number in durable.items()}
    return CrashedDisk(
        found, image, [operation.what for operation in operations if isinstance(operation, Acknowledged)]
    )


@dataclass(frozen=True, slots=True)
class _Change:
    """A change to the folder's entries."""

    removed: str | None
    name: str | None = None
    number: int = 0

    def apply(self, names: dict[str, int]) -> None:
        if self.removed is not None:
            names.pop(self.removed, None)
        if self.name is not None:
            names[self.name] = self.number


def _change_of(operation: Operation, names: dict[str, int]) -> _Change | None:
    match operation:
        case Created(name, number):
            return _Change(None, name, number)
        case Renamed(name, new_name):
            return _Change(name, new_name, names[name])
        case Deleted(name):
            return _Change(name)
    return None


def _surviving_bytes(file: _File, mode: CrashMode, rng: random.Random) -> bytes:
    """Return a file's contents after a crash."""
    if mode == "process crash":
        return bytes(file.data)
    if mode == "power failure":
        return bytes(file.data[: file.num_synced])
    length = rng.randint(file.num_synced, len(file.data))
    if rng.random() < ZEROS_PROBABILITY:
        return bytes(file.data[: file.num_synced]).ljust(length, b"\0")
    return bytes(file.data[:length])
