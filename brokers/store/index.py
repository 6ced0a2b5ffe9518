"""The index interface and its record types. It only reads and writes tables; the rules are in `brokers.core`."""

from collections.abc import Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final, Protocol

from isles.proto.errors import StoreError
from isles.proto.messages import COUNT_MAX, BlobRef, Contribution, ReportInfo, Row, RowState, VersionInfo
from isles.proto.run.ids import ContributionId

ALLOW_LIST: Final = "allow_list"
"""Key of the value that holds the allow-list of a shared store."""
RUN_RECORD: Final = "run_record"
FORMAT_KEY: Final = "format"
FORMAT: Final = 17
"""The store format. Use a new number whenever an earlier release would drop or misread what this one stores."""
OLDEST_FORMAT: Final = 5
"""All formats since have the same tables. `brokers.core.migration` brings their content up to date."""


class DamagedEntryError(StoreError):
    """An index entry is corrupt. The message names it; other entries remain readable."""


@dataclass(frozen=True, slots=True)
class StoredRow:
    """The latest contribution and its state for one (learner, fragment). Never deleted."""

    contribution: Contribution
    state: RowState = "pending"
    settled_in: int | None = None
    reason: str = ""

    @property
    def id(self) -> ContributionId:
        return self.contribution.id

    def shown(self) -> Row:
        """Return the contribution status to send to the learner."""
        return Row(
            id=self.contribution.id,
            state=self.state,
            settled_in=self.settled_in,
            reason=self.reason,
            cursor=self.contribution.cursor,
            tokens=self.contribution.tokens,
        )


@dataclass(frozen=True, slots=True)
class StoredLease:
    """A fragment's lease. Its expiry time exists only in the broker's memory."""

    holder: str
    incarnation: str
    epoch: int
    is_released: bool = False


@dataclass(frozen=True, slots=True)
class StoredLearner:
    """A learner's record. `tokens` and `steps` are totals over all its incarnations."""

    learner: str
    region: str
    incarnation: str
    is_live: bool
    last_seen_unix: float
    tokens_per_second: float = 0.0
    step_seconds: float = 0.0
    tokens: int = 0
    steps: int = 0
    key_name: str = ""
    """Key name that first used, and so owns, the ID; empty if none has."""
    rejoin_digest: str = ""
    """Digest of the rejoin token; empty if the ID was not assigned by a broker."""
    has_rejoin: bool = False
    """Whether the learner is known to have received that token."""
    dormant_tokens: int | None = None
    """Tokens counted in the totals while archived; None while the learner is active and counted in memory."""


@dataclass(frozen=True, slots=True)
class QuarantineState:
    """A learner's rejection streak and quarantine deadline."""

    num_rejected: int = 0
    """Consecutive rejections."""
    reason: str = ""
    """Reason for the last rejection."""
    until_unix: float = 0.0
    """End of the quarantine in Unix seconds; 0 if never quarantined, or released by an operator."""
    incarnation: str = ""
    """Incarnation of the last counted rejection."""
    number: int = 0
    """Highest contribution number that this incarnation had submitted by then."""


@dataclass(frozen=True, slots=True)
class CommitStats:
    """Statistics of one commit, which are added to the run totals."""

    commit_id: str
    tokens: int
    num_participants: int
    fraction: float
    staleness: int
    """Summed over the participants, in versions."""


@dataclass(frozen=True, slots=True)
class RunTotals:
    """Totals over all committed versions after version 0."""

    rounds: int
    participants: int
    fraction: float
    staleness: int
    tokens: int
    update_bytes: int


class Index(Protocol):
    """The broker's metadata tables. Writes are durable once the outermost `transaction` ends.

    Each read may cost a network round trip, so never read in a loop over learners.
    """

    def transaction(self) -> AbstractContextManager[None]:
        """Open an atomic transaction. Nested transactions roll back independently."""

    def close(self) -> None:
        """Close the index. Idempotent."""

    # small values

    def value(self, key: str) -> bytes | None: ...
    def put_value(self, key: str, value: bytes) -> None: ...
    def delete_value(self, key: str) -> None: ...
    def counter(self, name: str) -> int: ...
    def add_to_counter(self, name: str, amount: int) -> None: ...

    # incarnations: one of a (role, id) is current, all others that were ever seen are retired

    def current_incarnation(self, role: str, name: str) -> str | None: ...
    def is_retired(self, role: str, name: str, incarnation: str) -> bool: ...
    def put_current_incarnation(self, role: str, name: str, incarnation: str) -> None:
        """Make this incarnation current and retire the previous one."""

    # rows

    def row(self, learner: str, fragment: int) -> StoredRow | None: ...
    def rows_of(self, learner: str) -> list[StoredRow]: ...
    def pending(self, fragment: int) -> list[StoredRow]: ...
    def rows(self, learners: Collection[str], fragment: int) -> dict[str, StoredRow]: ...
    def rejected_rows(self, learners: Collection[str]) -> list[StoredRow]: ...
    def put_row(self, *rows: StoredRow) -> None: ...
    def put_merged(self, learners: Collection[str], fragment: int, version: int) -> None: ...
    def num_pending(self) -> dict[int, int]: ...
    def pending_learners(self) -> set[str]:
        """Return the learners with a pending contribution to any fragment."""

    def add_accepted(self, learner: str, fragment: int, tokens: int) -> None:
        """Count the tokens of an accepted contribution."""

    def tokens_accepted(self, learners: Collection[str]) -> dict[str, int]:
        """Return the accepted tokens of the learners that have any, as the maximum over fragments."""

    def answered(self, learner: str, fragment: int) -> tuple[str, int] | None:
        """Return the incarnation and number of the last answered contribution."""

    def put_answered(self, learner: str, fragment: int, incarnation: str, number: int) -> None: ...
    def highest_answered(self, learner: str, incarnation: str) -> int:
        """Return an incarnation's highest answered contribution number, or 0."""

    # versions: only `versions` loads the merge inputs, which can be large

    def head(self, fragment: int) -> VersionInfo | None: ...
    def head_version(self, fragment: int) -> int | None: ...
    def heads(self) -> list[VersionInfo]:
        """Return the newest version of every fragment, in order."""

    def version(self, fragment: int, version: int) -> VersionInfo | None: ...
    def versions(self, fragment: int, first: int, num_max: int, bytes_max: int) -> list[VersionInfo]:
        """Return versions in order with their merge inputs, up to `bytes_max` packed bytes but at least one."""

    def updates(self, fragment: int, first: int, last: int) -> list[BlobRef]:
        """Return the updates of versions first..last in order, omitting pruned ones."""

    def checkpoints(self, fragment: int, last: int) -> list[VersionInfo]:
        """Return the retained checkpoints up to version `last`, newest first."""

    def version_of_commit(self, commit_id: str) -> tuple[int, int] | None:
        """Return the fragment and version that a commit created."""

    def put_version(self, info: VersionInfo, stats: CommitStats) -> None:
        """Write a new version. It is a checkpoint if it has parameters."""

    def put_checkpoint(self, info: VersionInfo) -> None:
        """Replace a version's record, except its merge inputs, and mark it as a checkpoint."""

    def retained(self, fragment: int, last: int) -> list[int]:
        """Return the versions in 1..last that still have their blobs."""

    def put_not_retained(self, fragment: int, version: int) -> None: ...
    def sums(self) -> RunTotals:
        """Return the run totals, which `put_version` maintains to avoid scanning all versions."""

    # blobs and references

    def blob(self, digest: str) -> BlobRef | None: ...
    def put_blob(self, blob: BlobRef, stored_unix: float) -> None:
        """Register a blob. A time of 0 marks it as previously used, so it is deleted without a grace period."""

    def add_reference(self, digest: str, owner: str) -> None: ...
    def move_references(self, owners: list[str], new_owner: str) -> None: ...
    def drop_references(self, owner: str) -> None: ...
    def unused_blobs(self) -> list[tuple[BlobRef, bool]]:
        """Return the unreferenced blobs, each with whether it was referenced since it was last put."""

    def delete_blob(self, *digests: str) -> None: ...
    def blobs(self) -> list[BlobRef]:
        """Return all blobs, oldest first."""

    def digests(self) -> set[str]: ...
    def stored_bytes(self) -> int: ...

    # leases, learners, shards

    def lease(self, fragment: int) -> StoredLease | None: ...
    def leases(self) -> dict[int, StoredLease]: ...
    def put_lease(self, fragment: int, lease: StoredLease) -> None: ...
    def learners(self) -> list[StoredLearner]:
        """Return every learner ever seen."""

    def active_learners(self) -> list[StoredLearner]:
        """Return the learners that are not archived."""

    def learners_of(self, incarnation: str) -> list[StoredLearner]:
        """Return the learners whose newest incarnation this is: at most one, unless it was copied."""

    def learner(self, learner: str) -> StoredLearner | None: ...
    def put_learner(self, *learners: StoredLearner) -> None: ...
    def dormant_tokens(self) -> int:
        """Return the total tokens of archived learners."""

    def quarantine_state(self, learner: str) -> QuarantineState | None:
        """Return a learner's quarantine state, or None for an unknown learner."""

    def quarantine_states(self, learners: Collection[str]) -> dict[str, QuarantineState]: ...
    def put_quarantine_state(self, learner: str, quarantine_state: QuarantineState) -> None:
        """Update the quarantine state of an existing learner."""

    def quarantined(self) -> dict[str, float]:
        """Return the quarantine deadlines, past or future, by learner in Unix seconds."""

    def reset_rejections(self, *learners: str) -> None:
        """Reset the learners' rejection streaks after a merge."""

    def work_before(self, learner: str, incarnation: str) -> tuple[int, int]:
        """Return the tokens and steps of all other incarnations."""

    def work(self, learner: str, incarnation: str) -> tuple[int, int]: ...
    def active_work(self) -> dict[str, tuple[int, int]]:
        """Return the tokens and steps of each active learner's newest incarnation."""

    def put_work(self, work: Sequence[tuple[str, str, int, int]]) -> None:
        """Store rows of learner, incarnation, tokens and steps."""

    def create_shards(self, num_shards: int) -> None: ...
    def shards_of(self, learner: str) -> dict[int, int]: ...
    def free_shards(self, num_max: int, num_shards: int, first: int = 0, cursor_max: int = COUNT_MAX) -> list[int]:
        """Return up to `num_max` free shards in `range(first, num_shards)`, lowest cursor first, up to `cursor_max`."""

    def cursor_min(self, num_shards: int, first: int = 0) -> int:
        """Return the lowest cursor of the shards in `range(first, num_shards)`, held or free."""

    def put_shard_holder(self, shards: Iterable[int], learner: str) -> None: ...
    def free_shards_of(self, learner: str) -> None: ...
    def advance_shards(self, learner: str, cursor: dict[int, int]) -> None:
        """Advance the cursors of the shards that the learner holds. Cursors never decrease."""

    def rewind_shards(self, holder: str, ranges: dict[int, tuple[int, int]]) -> None:
        """Free the shards of `holder` whose cursors are within their ranges, and move those to the ranges' starts."""

    def num_shards_of(self) -> dict[str, int]: ...

    # reports

    def put_report(self, report: ReportInfo) -> int:
        """Store a report under the next sequence number and return its size in bytes."""

    def reports(self, after: int, num_max: int, bytes_max: int, *, are_newest: bool = False) -> list[ReportInfo]:
        """Return the first or newest reports after `after` in order, up to `bytes_max` but at least one."""

    # telemetry: opaque rows of kind, sequence number and body

    def telemetry(self) -> list[tuple[str, int, bytes]]:
        """Return all rows, ordered by kind and sequence number."""

    def put_telemetry(self, rows: Sequence[tuple[str, int, bytes]]) -> None: ...
    def delete_telemetry(self, keys: Sequence[tuple[str, int]]) -> None: ...
