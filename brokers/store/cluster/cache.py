"""Disposable local files for S3 blobs: uploads in progress, and the most recently used blobs."""

import math
import shutil
import tempfile
import threading
from collections import OrderedDict
from pathlib import Path
from typing import IO, Final

from isles.brokers.store.blobs import FolderBlobs
from isles.brokers.store.local.files import DiskFiles
from isles.proto.messages import BlobRef

PREFIX: Final = "isles-cache-"
DISK_SHARE: Final = 0.25
"""Share of the available disk space for cached blobs. Uploads in progress need the rest."""
TEMPORARY_BLOBS_MAX: Final = 8
"""Blobs in a command's cache: one for each thread that copies. A command reads most blobs once."""


class _UnsyncedFiles(DiskFiles):
    """Files that are never read after a crash, and so need no fsync."""

    def _sync_ahead(self, file: IO[bytes]) -> None:
        """Do nothing."""

    def sync(self, file: IO[bytes]) -> None:
        """Do nothing."""

    def sync_folder(self, folder: Path) -> None:
        """Do nothing."""


class BlobCache(FolderBlobs):
    """A new folder of blobs. Only blobs passed to `touch` are evicted."""

    def __init__(self, parent: Path | None) -> None:
        """Replace earlier caches in the locked folder `parent`. With None, use a temporary folder."""
        for old in parent.glob(f"{PREFIX}*") if parent else ():
            shutil.rmtree(old, ignore_errors=True)
        self.folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
        super().__init__(self.folder, _UnsyncedFiles())
        self._num_max = math.inf if parent else TEMPORARY_BLOBS_MAX
        self._lock = threading.Lock()
        self._sizes: OrderedDict[str, int] = OrderedDict()
        self._num_bytes = 0

    def touch(self, blob: BlobRef) -> None:
        """Mark a blob as the most recently used, and evict others if the cache is too large."""
        with self._lock:
            self._num_bytes += blob.size_bytes - self._sizes.pop(blob.digest, 0)
            self._sizes[blob.digest] = blob.size_bytes
            bytes_max = DISK_SHARE * (self.free_bytes() + self._num_bytes)
            while len(self._sizes) > (1 if self._num_bytes > bytes_max else self._num_max):
                digest, size_bytes = self._sizes.popitem(last=False)
                self._num_bytes -= size_bytes
                super().delete(digest)

    def delete(self, digest: str) -> None:
        with self._lock:
            self._num_bytes -= self._sizes.pop(digest, 0)
        super().delete(digest)

    def remove(self) -> None:
        """Delete the folder. Idempotent."""
        self.close()
        shutil.rmtree(self.folder, ignore_errors=True)
