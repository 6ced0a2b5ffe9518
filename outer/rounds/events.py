"""Events (inputs) and instructions (outputs) of `isles.outer.rounds.state_machine`."""

from collections.abc import Mapping
from typing import Any, Literal

from isles.proto import messages
from isles.proto.messages import (
    BlobRef,
    Committed,
    Contribution,
    Fenced,
    Listing,
    MergeRecord,
    Rejection,
    Settled,
    Stale,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.dataclass import value

# -------------------------------------------------------------------------------------------------------- shared values


@value
class Plan:
    """The contributions, weights and base version of a merge. Contains no tensor data."""

    fragment: int
    epoch: int
    head: VersionInfo
    """The version that the outer step starts from."""
    contributions: tuple[Contribution, ...]
    """Sorted by ID, like the inputs of the merge record."""
    recipe: MergeRecord


@value
class NewBlobs:
    """The uploaded update and the state digests of a version that awaits its commit."""

    parameters_digest: str
    optimizer_digest: str
    update: BlobRef


def commit_message(plan: Plan, blobs: NewBlobs, commit_id: str) -> messages.Commit:
    """Build the request that makes the plan's version the new head."""
    return messages.Commit(
        commit_id=commit_id,
        fragment=plan.fragment,
        epoch=plan.epoch,
        base_version=plan.head.version,
        parameters_digest=blobs.parameters_digest,
        optimizer_digest=blobs.optimizer_digest,
        update=blobs.update,
        recipe=plan.recipe,
    )


# -------------------------------------------------------------------------------------------------------------- events


@value
class LeaseGranted:
    """This outer holds the fragment's lease. Repeating an epoch renews it."""

    epoch: int


@value
class LeaseLost:
    """This outer no longer holds the fragment's lease."""


@value
class Rejoined:
    """A new session started. The broker's state may be older than in the previous session."""


@value
class Notified:
    """The broker sent a notification that the fragment may have changed."""

    version: int | None = None
    """The new head version, if the notification announces one."""


@value
class Listed:
    """The reply to List."""

    listing: Listing


@value
class PayloadScreened:
    """The screening result for one contribution. An empty `reason` means that it passed."""

    id: ContributionId
    reason: str = ""
    kind: str = ""
    """The rejection category, as in `Rejection.kind`."""
    norm: float | None = None
    """L2 norm of a delta that passed, excluding counters. None means unmeasured and skips the norm check."""
    sketch: bytes = b""
    """Direction sketch from `isles.outer.screening.sketch`. Empty skips the direction check."""


@value
class ScreeningDeferred:
    """Screening of a contribution failed temporarily and is retried after the next listing."""

    id: ContributionId


@value
class Merged:
    """The merge succeeded and its update is uploaded."""

    plan: Plan
    blobs: NewBlobs
    momentum_sketch: bytes = b""
    """From `isles.outer.screening.sketch`. Empty if the version has no momentum."""


@value
class MergeFailed:
    """The merge produced no version. `rejections` lists any contributions that caused the failure."""

    plan: Plan
    reason: str
    rejections: tuple[Rejection, ...] = ()


@value
class RequestFailed:
    """A list, settle or commit request received an unexpected reply."""

    ask: Literal["list", "settle", "commit"]
    reason: str


@value
class TimerFired:
    """Time has advanced, though not necessarily to the SetTimer deadline."""


Event = (
    LeaseGranted | LeaseLost | Rejoined | Notified | Listed | PayloadScreened | ScreeningDeferred | Merged
    | MergeFailed | RequestFailed | TimerFired | Committed | Stale | Fenced | Settled
)  # fmt: skip
"""Inputs of the state machine. The last four are unmodified broker replies."""

# -------------------------------------------------------------------------------------------------------- instructions


@value
class List:
    """Request the head, the pending contributions and the learners."""


@value
class FetchPayloads:
    """Fetch and screen these contributions. Report PayloadScreened or ScreeningDeferred for each."""

    contributions: tuple[Contribution, ...]


@value
class ForgetPayloads:
    """Discard these payloads. This outer will not merge them and no longer needs their screening results."""

    ids: tuple[ContributionId, ...]


@value
class RejectContributions:
    """Ask the broker to reject these contributions."""

    epoch: int
    rejections: tuple[Rejection, ...]


@value
class Merge:
    """Compute the new version and upload its update."""

    plan: Plan


@value
class Commit:
    """Commit the new version under a unique commit ID, which retries reuse."""

    plan: Plan
    blobs: NewBlobs


@value
class SetTimer:
    """Deliver TimerFired at this time, replacing any earlier timer."""

    at: float


@value
class Log:
    """Write one log line."""

    level: Literal["debug", "info", "warning"]
    event: str
    fields: Mapping[str, Any]


Instruction = List | FetchPayloads | ForgetPayloads | RejectContributions | Merge | Commit | SetTimer | Log
