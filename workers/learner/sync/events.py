"""The input events and output instructions of the sync state machine. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from isles.proto.errors import EXPORT_FIRST, KEEP_LEDGER
from isles.proto.messages import Expired, Fenced, Head, Merged, Rejected, Row
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.advice import advised
from isles.proto.runtime.dataclass import value
from isles.workers.learner.sync.decay import Decay, StepDecay

Reading = tuple[dict[str, float], list[str]]
"""The metrics' means over one window, and the reasons for dropping any. Plain data, so that ranks can exchange it."""

# -------------------------------------------------------------------------------------------------------------- events


@dataclass(slots=True)
class StepReport:
    """One inner step is done; the live parameters contain its work.

    `Engine._describe` creates it, and the session and the executor amend it on its way to the state machine.
    Ranks exchange its fields as msgpack. The leader's value of a field counts, unless `RunSession` combines them.
    """

    tokens: int
    seconds: float = 0.0
    cursor: Mapping[int, int] = field(default_factory=dict)
    """Data shard -> items taken from it, for shards whose position changed."""
    decay: StepDecay = field(default_factory=dict)
    readings: Sequence[Reading | None] = ()
    """The metrics of each rank."""


@value
class Boundary:
    """The live parameters may be changed now, without a further inner step; for waits and drains."""


@value
class SyncRequested:
    """A round of `fragment` on head `version` is open."""

    fragment: int
    version: int


@value
class StepTimesReported:
    """Seconds per inner step of the median learner and of this one; 0 if unknown."""

    typical_seconds: float
    own_seconds: float


@value
class LeadLimited:
    """The steps that the learner may take while a contribution is open. 0 for no lead, as in an outage."""

    steps: int
    waits_first: bool = False
    """Whether it takes them after the versions have arrived instead."""
    outage_steps: int | None = None
    outage: str = ""
    """Both as in ALIVE. The outage is `broker` while that does not answer."""
    is_first: bool = False
    """Whether the broker had seen no step. Such a lead lasts for a round trip, and leaves the interval alone."""


@value
class VersionArrived:
    """A version was built. `row` is the learner's contribution status from the same VERSION reply."""

    fragment: int
    version: int
    row: Row | None
    tokens_total: int = 0
    interval_steps: int = 0
    """The sync interval that the outer chose with this version, or 0 if it chose none."""
    is_whitened: bool = False


@value
class PayloadEncoded:
    """The delta of a SubmitDelta instruction was encoded."""

    id: ContributionId
    is_zero: bool = False
    """Whether it is all zeros and is not offered."""


@value
class PayloadFailed:
    """The delta of a SubmitDelta instruction could not be encoded and was never offered."""

    id: ContributionId
    reason: str
    is_not_finite: bool


@value
class FragmentNonFinite:
    """The fragment's live parameters contain NaN or infinity."""

    fragment: int
    reason: str


@value
class Welcomed:
    """The state of the store at the beginning of this incarnation, read in one transaction."""

    heads: Sequence[Head]
    rows: Sequence[Row]


@value
class RolledBack:
    """The run's last rollback published these versions, one per fragment. It may be reported any number of times."""

    versions: Sequence[int]


@value
class DrainRequested:
    """Submit all unmerged work at the next boundaries.

    With `is_exact`, also submit quantisation residuals that represent no tokens, until they encode to zeros.
    """

    is_exact: bool = False


Answer = Expired | Merged | Rejected | Fenced
"""Replies to an offer. ACCEPTED needs no action and is not delivered."""
Event = (
    StepReport
    | Boundary
    | SyncRequested
    | StepTimesReported
    | LeadLimited
    | VersionArrived
    | PayloadEncoded
    | PayloadFailed
    | FragmentNonFinite
    | Welcomed
    | RolledBack
    | DrainRequested
    | Answer
)

# -------------------------------------------------------------------------------------------------------- instructions


@value
class SubmitDelta:
    """Snapshot and encode the fragment's delta, report PayloadEncoded, and offer the same bytes until answered."""

    fragment: int
    id: ContributionId
    base_version: int
    tokens: int
    steps: int
    seconds: float
    cursor: Mapping[int, int]
    since_version: int | None = None
    """The version on which the oldest of this work was done, if it is not the base."""
    decay: Decay = ()
    is_awaited: bool = False
    """Whether a round of the buffers needs this learner's answer, even if it has changed none."""


@value
class ApplyVersion:
    """Apply a version by the run's apply rule. `subtract` is this learner's contribution in it, if any."""

    fragment: int
    version: int
    subtract: ContributionId | None


@value
class Reset:
    """Set the live parameters to the anchor and discard the unmerged work.

    `version` is the new base version, or None to keep the base. The anchor may be newer.
    """

    fragment: int
    version: int | None
    is_not_finite: bool = False
    """Also forget the inner optimizer's state of the fragment."""
    is_rollback: bool = False
    """The same, because that state was built on weights that the run has abandoned."""


@value
class AskVersion:
    """Ask the broker for the updates from `base_version` (None: nothing is held) to the head."""

    fragment: int
    base_version: int | None


@value
class ForgetPayload:
    """This contribution is closed: stop offering it and drop its bytes."""

    id: ContributionId


@value
class Await:
    """Pause training until an event arrives for this fragment, then send Boundary."""

    fragment: int


@value
class Log:
    """Log an event defined in `isles.proto.observability.events`."""

    level: Literal["debug", "info", "warning"]
    event: str
    fields: dict[str, Any]


@value
class Stop:
    """End the process."""

    is_fenced: bool
    text: str


Instruction = SubmitDelta | ApplyVersion | Reset | AskVersion | ForgetPayload | Await | Log | Stop


def log_reset(learner: str, fragment: int, tokens: int, reason: str) -> Log:
    """Build the warning that accompanies all discarded work."""
    return Log(
        "warning", "learner.reset", {"learner": learner, "fragment": fragment, "reason": reason, "tokens": tokens}
    )


def log_rolled_back(learner: str) -> Log:
    """Build the warning for a learner that has followed a rollback."""
    text = (
        f"The run was rolled back. Worker {learner} dropped its unmerged work and its optimizer state, and continues "
        "from the restored weights."
    )
    return Log("warning", "learner.rolled_back", {"learner": learner, "text": text})


def log_unused(learner: str) -> Log:
    """Build the warning for work that the broker settled as unused."""
    text = (
        f"The run had already finished when the work of worker {learner} arrived, so that work is not used and the "
        "run's model is unchanged. To train further, raise the budget with " + advised("change") + "."
    )
    return Log("warning", "work.unused", {"learner": learner, "text": text})


def log_merged(merged: ContributionId, version: int) -> Log:
    fields = {"learner": merged.learner, "fragment": merged.fragment, "number": merged.number, "version": version}
    return Log("debug", "contribution.merged", fields)


def log_applied(learner: str, fragment: int, version: int, base_version: int | None) -> Log:
    fields = {"learner": learner, "fragment": fragment, "version": version, "base_version": base_version}
    return Log("debug", "version.applied", fields)


def stop_before_newer_incarnation(learner: str) -> Stop:
    """Build the Stop for a learner whose ID was taken over by another process."""
    return Stop(is_fenced=True, text=f"Stopping because a newer incarnation of worker {learner} exists.")


def stop_before_older_store(learner: str, fragment: int, version: int, head: int) -> Stop:
    """Build the Stop for a checkpoint that is ahead of the store and so belongs to another one."""
    text = (
        f"Worker {learner} has version {version} of fragment {fragment} in its checkpoint, but the broker's newest is "
        f"{head}: its store is older or belongs to another run. Give the broker the right store. If that is lost, "
        f"{EXPORT_FIRST}. Then give this worker an empty checkpoint folder. {KEEP_LEDGER}"
    )
    return Stop(is_fenced=False, text=text)
