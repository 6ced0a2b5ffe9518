"""Content-addressed storage of opaque payloads, in files or in memory.

A blob appears atomically: it is written under a temporary name, verified, synced and renamed, then the folder is
synced.
"""

import re
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import IO, Final, Protocol

from isles.brokers.base.events import Bytes
from isles.brokers.store.errors import FULL_ERRORS, store_error
from isles.brokers.store.local.files import DiskFiles, Files
from isles.brokers.store.local.recycling import RecycledFiles
from isles.proto.errors import IslesError, PayloadError, StoreError
from isles.proto.messages import BlobRef
from isles.proto.runtime.digests import Digesting, begin_digest, digest_of

HASH_BYTES: Final = 1 << 20
"""Read size when verifying a digest."""
PATHS_KEPT: Final = 1024
"""Size of the path cache. Every learner reads the newest blobs, and building a path costs as much as a small read."""
OWN_FILE: Final = re.compile(r"[0-9a-f]{64}|[0-9]+\.(tmp|spare)")
"""File names that a sweep may delete. Other files are safe even if the wrong folder was configured."""


class DiskFullError(IslesError):
    """The disk is full. The write was discarded and existing data is intact."""


class MissingBlobError(IslesError):
    """The store has no blob with this digest."""


class BlobStore(Protocol):
    """Storage for blobs and partial uploads. All calls for one upload or digest come from one thread."""

    def write(self, transfer: int, offset: int, payload: Bytes, *, size_bytes: int = 0) -> None:
        """Append to a partial blob whose final size is `size_bytes` (0 if unknown).

        The first call, at offset 0, creates it. Raises DiskFullError or StoreError.
        """

    def finish(self, transfer: int, blob: BlobRef) -> None:
        """Make a partial blob durable under its digest.

        Raises:
            PayloadError: If the digest or size does not match. The partial blob is deleted.
            DiskFullError: If the disk is full. The partial blob is deleted.
            StoreError: If durability is not guaranteed. The process can no longer trust its state.
        """

    def abandon(self, transfer: int) -> None:
        """Delete a partial blob if it exists."""

    def read(self, blob: BlobRef, offset: int, num_bytes: int) -> bytes:
        """Read part of a blob. A read at offset 0 verifies the whole blob if it changed since the last check.

        Raises MissingBlobError, or PayloadError if the blob is damaged.
        """

    def mark_suspect(self, digest: str) -> None:
        """Force the next read at offset 0 to verify the blob, since bit rot does not change the modification time."""

    def delete(self, digest: str) -> None:
        """Delete a blob if it exists."""

    def sweep(self, known: set[str]) -> tuple[int, int]:
        """Delete partial blobs and blobs not in `known`, and return their count and bytes. Call at start-up.

        Files that no broker wrote are left alone.
        """

    def free_bytes(self) -> int:
        """Return the available disk space, including recycled files. Raises StoreError if the query fails."""

    def close(self) -> None:
        """Delete all partial blobs. Idempotent."""


@dataclass
class _Partial:
    file: IO[bytes]
    path: Path
    is_recycled: bool
    """Whether the file is recycled, and so may need truncating."""
    digest: Digesting = field(default_factory=begin_digest)
    size_bytes: int = 0


class FolderBlobs:
    """Blobs in a folder."""

    def __init__(self, folder: Path, files: Files | None = None, *, spare_bytes_max: int = 0) -> None:
        """Create the folder if it is missing. Nothing is deleted.

        Up to `spare_bytes_max` of deleted blob files are recycled for later writes. Enable this only if deletions are
        recorded durably: after a power failure, a recycled file may reappear under its old name with other contents.
        """
        self._folder = folder
        self._path = lru_cache(PATHS_KEPT)(folder.joinpath)
        self._files = files or DiskFiles()
        self._recycled = RecycledFiles(folder, self._files, spare_bytes_max)
        self._partials: dict[int, _Partial] = {}
        self._checked: dict[str, tuple[int, int]] = {}
        """Digest -> modification time and size of the file when it was verified."""
        self._files.make_folder(folder)

    def write(self, transfer: int, offset: int, payload: Bytes, *, size_bytes: int = 0) -> None:
        try:
            partial = self._partials.get(transfer)
            if partial is None:
                if offset:
                    raise DiskFullError(f"upload {transfer} was abandoned before byte {offset}")
                path = self._path(f"{transfer}.tmp")
                spare = self._recycled.take(path, size_bytes)
                partial = _Partial(spare or self._files.create(path), path, is_recycled=spare is not None)
                self._partials[transfer] = partial
            assert offset == partial.size_bytes, f"upload {transfer} writes at {offset}, has {partial.size_bytes}"
            self._files.write(partial.file, payload)
        except OSError as error:
            self.abandon(transfer)
            raise _disk_error(error, "write", self._folder) from error
        partial.digest.update(payload)
        partial.size_bytes += len(payload)

    def finish(self, transfer: int, blob: BlobRef) -> None:
        partial = self._partials.get(transfer)
        found = "nothing" if partial is None else partial.digest.hexdigest()
        if partial is None or found != blob.digest or partial.size_bytes != blob.size_bytes:
            size = 0 if partial is None else partial.size_bytes
            self.abandon(transfer)
            raise PayloadError(
                f"Payload damaged in transit: received {size} bytes with digest {found[:12]}, expected "
                f"{blob.size_bytes} with {blob.digest[:12]}. Send it again."
            )
        path = self._path(blob.digest)
        del self._partials[transfer]
        try:
            with partial.file:
                if partial.is_recycled:
                    self._files.end(partial.file)
                self._files.sync(partial.file)
            self._files.rename(partial.path, path)
            self._files.sync_folder(self._folder)
            self._checked[blob.digest] = self._files.stamp(path)
        except OSError as error:
            text = (
                f"The disk under {self._folder} could not make a blob durable ({error}), so the broker is stopping. "
                "Check the disk, then restart the broker."
            )
            raise store_error(text, error, self._folder) from error

    def abandon(self, transfer: int) -> None:
        partial = self._partials.pop(transfer, None)
        if partial is not None:
            partial.file.close()
            self._files.delete(partial.path)

    def read(self, blob: BlobRef, offset: int, num_bytes: int) -> bytes:
        path = self._path(blob.digest)
        try:
            with self._files.open(path) as file:
                if offset == 0:
                    self._check(file, blob, path)
                file.seek(offset)
                data = file.read(num_bytes)
        except FileNotFoundError as error:
            raise MissingBlobError(f"blob {blob.digest[:12]} is not in the store") from error
        except OSError as error:
            raise PayloadError(f"blob {blob.digest[:12]} cannot be read from {path} ({error.strerror})") from error
        if len(data) != num_bytes:
            raise PayloadError(f"blob {blob.digest[:12]} in {path} ends before byte {offset + num_bytes}")
        return data

    def _check(self, file: IO[bytes], blob: BlobRef, path: Path) -> None:
        stamp = self._files.stamp(path)
        if self._checked.get(blob.digest) == stamp:
            return
        digest = begin_digest()
        while piece := file.read(HASH_BYTES):
            digest.update(piece)
        if digest.hexdigest() != blob.digest:
            raise PayloadError(
                f"blob {blob.digest[:12]} in {self._folder} is damaged: its bytes have digest {digest.hexdigest()[:12]}"
            )
        self._checked[blob.digest] = stamp

    def mark_suspect(self, digest: str) -> None:
        self._checked.pop(digest, None)

    def delete(self, digest: str) -> None:
        self._checked.pop(digest, None)
        path = self._path(digest)
        if not self._recycled.keep(path):
            self._files.delete(path)

    def sweep(self, known: set[str]) -> tuple[int, int]:
        self.close()
        num_blobs = num_bytes = 0
        for name in self._files.names(self._folder):
            if name not in known and OWN_FILE.fullmatch(name):
                path = self._path(name)
                num_blobs += 1
                num_bytes += self._files.stamp(path)[1]
                self._files.delete(path)
        return num_blobs, num_bytes

    def free_bytes(self) -> int:
        try:
            free_bytes = self._files.free_bytes(self._folder)
            if self._recycled.give_up(free_bytes):
                free_bytes = self._files.free_bytes(self._folder)
            return free_bytes + self._recycled.num_bytes
        except OSError as error:
            raise StoreError(
                f"The folder {self._folder} cannot be found any more ({error.strerror}). Restore it or remount its "
                "disk, then restart the broker."
            ) from error

    def close(self) -> None:
        for transfer in list(self._partials):
            self.abandon(transfer)
        self._recycled.give_up(free_bytes=0)


def _disk_error(error: OSError, handler: str, folder: Path) -> IslesError:
    if error.errno in FULL_ERRORS:
        return DiskFullError(f"the broker's disk is full ({error.strerror})")
    return StoreError(f"the disk under {folder} refused a {handler} ({error}): check it, then start this broker again")


class MemoryBlobs:
    """In-memory blobs for tests and simulations. `free_bytes` returns `free`."""

    def __init__(self, free: int = 2**50) -> None:
        self.blobs: dict[str, bytes] = {}
        self.free = free
        self._partials: dict[int, bytearray] = {}

    def write(self, transfer: int, offset: int, payload: Bytes, *, size_bytes: int = 0) -> None:
        partial = self._partials.setdefault(transfer, bytearray())
        assert offset == len(partial), f"upload {transfer} writes at {offset}, has {len(partial)}"
        partial += payload

    def finish(self, transfer: int, blob: BlobRef) -> None:
        data = bytes(self._partials.pop(transfer, b""))
        if len(data) != blob.size_bytes or digest_of(data) != blob.digest:
            raise PayloadError(f"{len(data)} bytes arrived that are not blob {blob.digest[:12]}. Send it again.")
        self.blobs[blob.digest] = data

    def abandon(self, transfer: int) -> None:
        self._partials.pop(transfer, None)

    def read(self, blob: BlobRef, offset: int, num_bytes: int) -> bytes:
        data = self.blobs.get(blob.digest)
        if data is None:
            raise MissingBlobError(f"blob {blob.digest[:12]} is not in the store")
        if offset == 0 and digest_of(data) != blob.digest:
            raise PayloadError(f"blob {blob.digest[:12]} in memory is damaged")
        return data[offset : offset + num_bytes]

    def mark_suspect(self, digest: str) -> None:
        """Do nothing, since every read at offset 0 verifies the blob."""

    def delete(self, digest: str) -> None:
        self.blobs.pop(digest, None)

    def sweep(self, known: set[str]) -> tuple[int, int]:
        unknown = [self.blobs.pop(digest) for digest in list(self.blobs) if digest not in known]
        self.close()
        return len(unknown), sum(map(len, unknown))

    def free_bytes(self) -> int:
        return self.free

    def close(self) -> None:
        self._partials.clear()
