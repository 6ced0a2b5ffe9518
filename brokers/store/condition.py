"""The state of a shared store, as the active broker reports it."""

from typing import Final, NamedTuple

ORPHAN_SECONDS: Final = 86_400.0
"""Default delay before an object that the index does not hold is deleted: time to notice a wrong restore."""


class BucketCondition(NamedTuple):
    """The state of requests to S3. Each text is a failure with its remedy, or empty."""

    outage: str = ""
    """Why reads or writes fail."""
    deletes_refused: str = ""
    """Why deletions fail while writes succeed."""
    num_deletions_waiting: int = 0
    has_worked: bool = False
    """Whether a write has succeeded since the store was opened."""


class Standbys(NamedTuple):
    """The standby brokers of a run."""

    num_live: int
    num_expected: int
    """The most that stood by at once recently."""


class SharedCondition(NamedTuple):
    bucket: BucketCondition
    standbys: Standbys


class Survey(NamedTuple):
    """The result of one comparison of the bucket's listing with the index."""

    missing: frozenset[str]
    """Digests of indexed blobs without an object."""
    num_kept: int
    """Objects that the index does not hold, and whose delay has not passed."""
    kept_bytes: int
    num_swept: int
    """Such objects that are now being deleted."""
    swept_bytes: int
