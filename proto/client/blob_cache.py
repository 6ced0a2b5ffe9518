"""Keep finished downloads on disk, so that a process that is restarted while joining does not repeat them."""

import shutil
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.messages import BlobRef
from isles.proto.runtime.digests import digest_of

BLOB_BYTES_MIN: Final = 1 << 20
"""Smaller blobs are cheap to download again."""
FREE_BYTES_MIN: Final = 1 << 30
"""Disk space that the cache leaves free."""


class BlobCache:
    """A thread-safe folder of blobs. A file that is damaged or cannot be written only costs a download."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._is_deleted = False

    def get(self, blob: BlobRef) -> bytearray | None:
        """Return the verified blob, or None. The caller has already bounded its size."""
        with suppress(OSError), (self._folder / blob.digest).open("rb") as file:
            data = bytearray(blob.size_bytes)
            file.readinto(data)
            if digest_of(data) == blob.digest:
                return data
        return None

    def put(self, blob: BlobRef, data: bytearray) -> None:
        with self._lock, suppress(OSError):
            if self._is_deleted or len(data) < BLOB_BYTES_MIN:
                return
            self._folder.mkdir(parents=True, exist_ok=True)
            if shutil.disk_usage(self._folder).free - len(data) >= FREE_BYTES_MIN:
                (self._folder / blob.digest).write_bytes(data)

    def delete(self) -> None:
        """Remove the folder, and store nothing further."""
        with self._lock:
            self._is_deleted = True
            shutil.rmtree(self._folder, ignore_errors=True)
