"""Store failures that callers treat differently, whatever the back end."""

import errno
import os
import sqlite3
from pathlib import Path
from typing import Final

from isles.proto.errors import ConfigError, StoreError, StoreFullError, UsageError
from isles.proto.runtime.advice import advised

FULL_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
SQLITE_FREE_BYTES_MIN: Final = 1 << 20
"""Below this much free space SQLite fails with other error codes, for example when creating its shared memory."""


class StoreUnavailableError(StoreError):
    """PostgreSQL or S3 does not answer. A transaction in progress may or may not have been committed."""


class BucketUnavailableError(StoreUnavailableError):
    """S3 does not answer, or fails."""

    cause = ""


class BucketRefusedError(ConfigError):
    """S3 refuses a request, or is not the server of this store."""

    cause = ""


BUCKET_ERRORS: Final = (BucketUnavailableError, BucketRefusedError)


class IndexMismatchError(StoreError):
    """The index cannot be shown to be the current one for its bucket."""


class IndexBehindError(IndexMismatchError):
    """The bucket holds later work than the index."""


class StoreFencedError(StoreError):
    """Another process has taken the broker lease, so this one can no longer use the store."""


class SnapshotLostError(StoreError):
    """A closed index has changed while it was read. A new snapshot will work."""


class StoreIntegrityError(StoreError):
    """The index refused a statement. Only the innermost transaction is rolled back."""


def incomplete_copy(place: object) -> UsageError:
    return UsageError(f"{place} is an incomplete copy. Wait for {advised('store', 'copy')} to finish, or run it again.")


def store_error(text: str, cause: OSError | sqlite3.Error, folder: Path) -> StoreError:
    """Return the fatal error to raise: StoreFullError if the disk is full, or else StoreError with `text`."""
    if is_full(cause, folder):
        return StoreFullError(
            f"The disk under {folder} is full ({cause}). No acknowledged data was lost. Free disk space, then "
            "restart the broker."
        )
    return StoreError(text)


def is_full(cause: OSError | sqlite3.Error, folder: Path) -> bool:
    """Return whether the failure was caused by lack of disk space."""
    if isinstance(cause, OSError) and cause.errno in FULL_ERRORS:
        return True
    if isinstance(cause, sqlite3.Error) and getattr(cause, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
        return True
    try:
        found = os.statvfs(folder)
    except OSError:
        return False
    return found.f_bavail * found.f_frsize < SQLITE_FREE_BYTES_MIN
