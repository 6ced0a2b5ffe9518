"""Wire protocol: all message types and their serialisation.

A message is a msgpack array `[tag, {field: value}]`, validated strictly by the frozen model of its tag. On the wire,
it may be compressed, unless it is `Versioned`. Payload bytes follow in a separate frame, only on the bulk channel.

All processes of a run have the same release, so messages may change with it. These parts never change, because
other releases read them: the array, the tags and `release` of `Versioned` messages, the fields that `OtherRelease`
takes from them, and the fields of ERROR. OFFER, RELAY_ALIVE and the parts that the store holds are stored formats.
Golden byte vectors in `tests/conformance` pin all of this. Tags are never reused.

    client -> broker, control     HELLO INIT PROGRESS OFFER UPLOAD ASK_VERSION ASK_HEADS LEASE LIST SETTLE COMMIT
                                  CHECKPOINT ASK_HISTORY SHARDS ASK_STEPS REPORT ASK_STATUS LEAVE PARDON RAISE_BUDGET
                                  LOWER_BUDGET CHANGE_RATE FINISH CLAIM_BEST CONSTRAIN RELAY_BEAT OTHER_RELEASE
    broker -> client, control     WELCOME INITIALISED ALIVE GRANT ACCEPTED STORED EXPIRED MERGED REJECTED FENCED
                                  RETRY_AFTER VERSION HEADS LEASED LISTING SETTLED COMMITTED STALE HISTORY
                                  SHARDS_LEASED STEPS_GRANTED OUTSCORED DONE STATUS RELAY_ALIVE NEW_VERSION HINT ERROR
    relay -> client, control          RECEIPT, and all broker replies
    client -> broker, bulk        CHUNK CREDIT FETCH; OFFER and UPLOAD with their whole payload
    broker -> client, bulk        CHUNK CREDIT; NEW_VERSION with its update's first chunk; immediate replies
    broker -> all clients, events HINT: a lost one costs latency, never correctness
"""

from enum import StrEnum
from typing import Annotated, Any, ClassVar, Final, Literal, Self

import msgpack
from pydantic import BaseModel, ConfigDict, Field, GetCoreSchemaHandler, ValidationError
from pydantic_core import CoreSchema, core_schema

from isles.proto.auth.keys import ALLOWED_MAX, BROKER_KEYS_MAX, KEY_LENGTH, KeyRole
from isles.proto.errors import MessageError, place_of, printable
from isles.proto.header_compression import compress, expand
from isles.proto.run.budget_cuts import BudgetCuts
from isles.proto.run.decay import DECAY_CHARACTERS_MAX
from isles.proto.run.ids import ContributionId, Digest, FragmentId, Name, NameOrNone, Token, Version
from isles.proto.run.record import (
    INTERVAL_STEPS_MAX,
    Budget,
    Features,
    Fingerprints,
    NotNegative,
    Positive,
    RateChange,
    Rollback,
    RunRecord,
    Scalar,
    Share,
    TokenUnit,
)
from isles.proto.run.release import RELEASE, UNSTATED, is_own_release
from isles.proto.runtime.advice import Advice
from isles.proto.runtime.digests import digest_of

REPLACED_STORES_MAX: Final = 1024
"""Earlier runs that a store names. A machine that has missed more must empty its checkpoint folder."""
PACE_SECONDS_MAX: Final = 86_400.0
"""Longest paced step, so that a false step time cannot make one infinite."""

HEADER_BYTES_MAX: Final = 8 << 20
"""Maximum header size. Fits a run record with a manifest of 50,000 tensors."""

CHUNK_BYTES: Final = 1 << 20
"""Default payload size of a CHUNK. WELCOME may override it."""

CHUNK_BYTES_MAX: Final = 16 << 20
"""Maximum configurable CHUNK size. A socket buffers a whole chunk per connection."""

BASE_CREDIT_CHUNKS: Final = 4
"""Credit that a client has without a GRANT, however many others are active. Enough for a short or slow link."""

PUSH_BYTES_MAX: Final = 4 << 20
"""Largest update that a broker sends unasked. Workers fetch larger ones, as their memory allows."""

HEADER_VALUES_MAX: Final = 1 << 20
"""Maximum values per header, with MAP_VALUES added for each map. The largest LISTING or HISTORY has under 500,000. One
encoded byte can take 60 bytes in memory, so the 8 MiB size limit alone is not enough.
"""
MAP_VALUES: Final = 4
"""Overhead counted for each map, since even an empty one takes the memory of several numbers."""
ARRAY_VALUES_MAX: Final = 4096
"""Maximum array length in a header: one entry per worker or fragment."""
MAP_ENTRIES_MAX: Final = 4096
"""Maximum map size in a header: one entry per shard or fragment."""

SHARD_GROUPS_MAX: Final = 64
SHARDS_MAX: Final = 4096
LEARNERS_MAX: Final = 4096
RELAYS_MAX: Final = 256
"""Maximum relays per broker, with one or two per site."""
BILLED_REGIONS_MAX: Final = 256
"""Maximum regions in a bill, which is stored whole at every flush. Clients choose their names."""

METRICS_MAX: Final = 34
"""Maximum metrics per worker: the loss, the learning rate and 32 of its own. Keeps a heartbeat near 2 kB."""
METRIC_NAME_MAX: Final = 64
METRIC_VALUE_MAX: Final = 1e38
"""Larger metric values count as infinite, so that sums and float32 consumers cannot overflow."""
SCORES_MAX: Final = 32
"""Metrics whose best score a run or a private site keeps. Each is in every ALIVE."""
SCRIPT_SETTINGS_MAX: Final = 512
SCRIPT_TEXT_MAX: Final = 200
"""With `SCRIPT_SETTINGS_MAX`, room for a long command line, the values in config files and the digests of files."""
LOSS_METRIC: Final = "loss"
LEARNING_RATE_METRIC: Final = "learning_rate"
UNUSED_REASON: Final = "unused: the run had already finished. Raise its budget to train further"
"""Reason in REJECTED, and in the contribution status, for work that arrives too late. Stored, so never change it."""
ROLLBACK_REASON: Final = "unused: the run was rolled back"
"""The same for work from before a rollback."""
PROCESSES_MAX: Final = 512
"""Supervised processes that a broker remembers."""
PROCESS_TEXT_MAX: Final = 1000
LOG_LINES_MAX: Final = 8
LOG_TEXT_MAX: Final = 500
"""Forwarded lines in one message, and the characters of each, which is as many as the timeline keeps."""
SAVED_MODELS_MAX: Final = 16
TELEMETRY_PAGE: Final = 256
"""Maximum samples, and maximum timeline entries, in one STATUS."""


class KeepsCommands:
    """Marks a text that may be an `Advice`. That is sent and stored as its parts, and any other as a string."""

    @classmethod
    def __get_pydantic_core_schema__(cls, source: type, handler: GetCoreSchemaHandler) -> CoreSchema:
        def read(value: object, validate: core_schema.ValidatorFunctionWrapHandler) -> object:
            value = Advice.of(value) if isinstance(value, list | tuple) else value
            checked = validate(value.plain if isinstance(value, Advice) else value)
            return value if isinstance(value, Advice) else checked

        def write(text: object, info: core_schema.SerializationInfo) -> object:
            return text.parts if isinstance(text, Advice) and info.mode == "python" else text

        writer = core_schema.plain_serializer_function_ser_schema(write, info_arg=True)
        return core_schema.no_info_wrap_validator_function(read, handler(source), serialization=writer)


MetricName = Annotated[str, Field(max_length=METRIC_NAME_MAX)]
MetricValue = Annotated[float, Field(ge=-METRIC_VALUE_MAX, le=METRIC_VALUE_MAX)]
Metrics = Annotated[dict[MetricName, MetricValue | None], Field(max_length=METRICS_MAX)]
"""Values by name. None stands for NaN or infinity."""
ScoreName = Annotated[str, Field(max_length=METRIC_NAME_MAX + 4)]
"""`min` or `max`, a space, and the name of a metric."""
Scores = Annotated[dict[ScoreName, float], Field(max_length=SCORES_MAX)]
"""The best `score` of CLAIM_BEST for each `metric`."""
ScriptText = Annotated[str, Field(max_length=SCRIPT_TEXT_MAX)]
Role = Literal["worker", "outer", "evaluator", "operator", "relay"]
RowState = Literal["pending", "merged", "rejected"]
COUNT_MAX: Final = 2**53 - 1
"""Largest count, exactly representable in float64. Sums saturate here."""

Count = Annotated[int, Field(ge=0, le=COUNT_MAX)]
COST_SECONDS_MAX: Final = 3600.0
CostSeconds = Annotated[float, Field(ge=0, le=COST_SECONDS_MAX)]
Seconds = Annotated[float, Field(ge=0, le=COUNT_MAX)]
Text = Annotated[str, Field(max_length=2000)]
AdviceText = Annotated[Text, KeepsCommands]
"""A string, or an array of strings and commands. A command is the array of its words after `isles`."""
LABEL_MAX: Final = 64
Label = Annotated[str, Field(max_length=LABEL_MAX)]
DecayReport = Annotated[str, Field(max_length=DECAY_CHARACTERS_MAX)]
"""The share of each tensor that weight decay took, in the format of `isles.proto.run.decay`."""
Endpoints = Annotated[tuple[Text, ...], Field(max_length=2, fail_fast=True)]
Cursor = Annotated[dict[Annotated[int, Field(ge=0, lt=SHARDS_MAX)], Count], Field(max_length=SHARDS_MAX)]
"""Maps each data shard to the number of items consumed from it since the run began."""


class Channel(StrEnum):
    """The three socket pairs between a client and its broker."""

    CONTROL = "control"
    BULK = "bulk"
    EVENTS = "events"

    __hash__ = str.__hash__  # Enum's hash runs in Python, and every message needs a channel lookup


_new, _set = object.__new__, object.__setattr__


class Part(BaseModel):
    """Base class of messages and their nested values."""

    model_config = ConfigDict(frozen=True, extra="ignore", allow_inf_nan=False)

    def changed(self, **fields: Any) -> Self:
        """Copy with `fields` replaced, without validation. Twice as fast as `model_copy`, and used on every send."""
        copied = _new(type(self))
        _set(copied, "__dict__", {**self.__dict__, **fields})
        _set(copied, "__pydantic_fields_set__", self.__pydantic_fields_set__.union(fields))
        _set(copied, "__pydantic_extra__", None)
        _set(copied, "__pydantic_private__", None)
        return copied


class Message(Part):
    """Base class with the fields common to all messages."""

    tag: ClassVar[int] = 0
    request: Count = 0
    """Request ID, chosen by the sender and echoed in the reply. 0 for an unsolicited message."""
    session: Annotated[str, Field(max_length=64)] = ""
    """The client's session token from WELCOME. Empty in HELLO and in all broker messages."""

    def addressed(self, *, request: int, session: str = "") -> Self:
        """Return a copy with the request ID and session set for sending."""
        return self.changed(request=request, session=session)


class Versioned(Message):
    """Base class of the messages that can be the first that a peer reads. Another release reads `OtherRelease`."""

    release: Label = RELEASE
    """The sender's version of isles. It is always sent."""


# ------------------------------------------------------------------------------------------------- values in messages


class BlobRef(Part):
    """Reference to a content-addressed blob."""

    digest: Digest
    size_bytes: Count


class Contribution(Part):
    """Metadata of a worker's delta for one fragment. `blob` refers to the encoded delta."""

    id: ContributionId
    base_version: Version
    blob: BlobRef
    codec: Annotated[str, Field(max_length=32)]
    tokens: Count
    steps: Count
    seconds: NotNegative
    """Training time behind the delta. The rate tokens / seconds determines the round's fraction f."""
    cursor: Cursor = {}
    since_version: Version | None = None
    """Version on which the oldest included work was done, far behind the base after a long absence. None means the base
    version.
    """
    decay: DecayReport = ""
    """The weight decay in the delta, where it is known."""

    @property
    def first_version(self) -> int:
        """The oldest version that any of this work was done on."""
        return self.base_version if self.since_version is None else min(self.base_version, self.since_version)


class Proof(Part):
    """Authenticates the sender of a relayed message to the home broker (`isles.proto.auth.proofs`)."""

    public: Annotated[str, Field(max_length=KEY_LENGTH)]
    """The sender's public key (z85)."""
    tags: Annotated[tuple[Digest, ...], Field(min_length=1, max_length=BROKER_KEYS_MAX)]
    """One HMAC tag per home broker key known to the sender. One of those keys is current."""
    decay_tags: Annotated[tuple[Digest, ...], Field(max_length=BROKER_KEYS_MAX)] = ()
    """The same for `Contribution.decay`. They are separate, because relays store offers from before that field."""


class KeyInfo(Part):
    """One entry of the home broker's allow-list."""

    name: Name
    role: KeyRole
    public: Annotated[str, Field(min_length=KEY_LENGTH, max_length=KEY_LENGTH)]


class Row(Part):
    """Contribution status: the last accepted contribution of one worker to one fragment, and its outcome.

    The store keeps it permanently.
    """

    id: ContributionId
    state: RowState
    settled_in: Version | None = None
    """Version that contains the contribution. Set if and only if it was merged."""
    reason: Text = ""
    """Rejection reason."""
    cursor: Cursor = {}
    tokens: Count = 0


class MergeInput(Part):
    """One contribution as listed in a `MergeRecord`."""

    id: ContributionId
    digest: Digest
    base_version: Version
    tokens: Count
    steps: Count
    weight: NotNegative
    clip: NotNegative = 1.0
    """Clipping factor applied to the delta before merging. 1 means unclipped."""
    size_bytes: Count = 0
    """Payload size, needed to fetch it when recomputing the version."""
    scale: NotNegative = 1.0
    """Factor that makes up for the worker's speed, or for stragglers in the mean. It is applied with `clip`."""
    decay: DecayReport = ""
    """The contribution's weight decay, if this version keeps it out of the outer step."""

    @property
    def factor(self) -> float:
        """The whole factor on the delta."""
        return self.clip * self.scale


class Averages(Part):
    """Exponential moving averages, in seconds, that determine the grace window. Carried across versions."""

    step_seconds: NotNegative = 0.0
    quorum_seconds: NotNegative = 0.0
    sync_seconds: NotNegative = 0.0


class LearnerStats(Part):
    """A worker's last merged contribution to a fragment, used as a baseline for outlier detection."""

    learner: Name
    version: Version
    """Version that contains the contribution."""
    norm: NotNegative = 0.0
    """L2 norm of the delta as merged, excluding counters. 0 if not measured."""
    steps: Count = 0
    weight: NotNegative = 0.0
    """tokens * (tokens / steps) after the cap, even if the merge weighs by tokens."""
    rate: NotNegative = 0.0
    """Self-reported tokens per second. 0 if unknown."""
    tokens: Count = 0
    """Total tokens that the worker contributed to this fragment since these statistics began."""
    clips: Count = 0
    """Consecutive clipped contributions up to this one, counting those with enough peers to identify an outlier."""


class ScreeningStats(Part):
    """A fragment's outlier detection state. Carried across versions."""

    habits: Annotated[tuple[LearnerStats, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)] = ()
    """Statistics of the most recently merged workers, sorted by name."""
    usual_tokens: NotNegative = 0.0
    """Baseline token total: what a worker at the median rate could have processed since version 0."""
    seen_unix: NotNegative = 0.0
    """The broker's time when this version was planned."""


class MergeRecord(Part):
    """The inputs and settings of a version. With the payloads, it reproduces the version bit for bit."""

    ingredients: Annotated[tuple[MergeInput, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)]
    """Merge inputs sorted by ID, which is also the summation order."""
    fraction: Share
    merge_rule: Annotated[str, Field(max_length=32)]
    settings_digest: Digest
    learning_rate: NotNegative | None = None
    """Learning rate of this outer step. None means the constant rate in the settings."""
    averages: Averages = Averages()
    grace_seconds: NotNegative = 0.0
    waited_seconds: NotNegative = 0.0
    conduct: ScreeningStats = ScreeningStats()
    features: Features = ()
    """The run's features that apply to this version. They select its arithmetic."""
    momentum: Annotated[float, Field(ge=0, lt=1)] | None = None
    """Momentum of this outer step. None means the one in the settings."""
    interval_steps: Annotated[int, Field(ge=0, le=INTERVAL_STEPS_MAX)] = 0
    """Sync interval H that workers should use after this version. 0 means the one in the settings."""
    interval_limit: Annotated[str, Field(max_length=16)] = ""
    """The limit that decided `interval_steps`: `schedule`, `overhead`, `link`, `outer`, `budget` or `cap`."""
    codec: Annotated[str, Field(max_length=16)] = ""
    """Codec of this version's update, and of the deltas after it. Empty means those in the settings."""
    is_by_sites: bool = False
    """The weights are those of the sites. `rda` then takes the direction of the weighted mean."""
    brake: Share = 1.0
    """The factor by which measurements have shortened an automatic step. It is part of its rate and momentum."""
    boost: NotNegative = 1.0
    """The factor by which they have lengthened it."""
    gain: NotNegative = 0.0
    """The gain from which the next round continues, although this one may apply less. 0 until one is measured."""
    alignment_min: Share = 0.0
    """Above this alignment, a whitened tile also gets part of the plain mean. 0 means never."""
    cosine_min: Share = 0.0
    """Below this cosine to the plain mean, a tile is only partly whitened. 0 means never."""

    def digest(self) -> str:
        """Hash the packed fields. Defaults are omitted, so adding a field leaves existing digests unchanged."""
        packed: bytes = msgpack.packb(self.model_dump(mode="python", exclude_defaults=True))
        return digest_of(packed)


class VersionInfo(Part):
    """One version of a fragment. Pruned blobs are None.

    A checkpointed version also has its full state: `parameters` and, unless they are zero, `momentum` and `remainder`
    (the downlink quantisation residual). `recipe` is the merge record.
    """

    fragment: FragmentId
    version: Version
    epoch: Count = 0
    parameters_digest: Digest
    """Digest of the flat parameters as little-endian float32."""
    optimizer_digest: Digest | None = None
    """Digest of the momentum followed by the downlink residual, as little-endian float32. Omitted parts
    add no bytes.
    """
    tokens_total: Count = 0
    """Tokens merged since version 0."""
    num_participants: Count = 0
    update: BlobRef | None = None
    parameters: BlobRef | None = None
    momentum: BlobRef | None = None
    remainder: BlobRef | None = None
    recipe: MergeRecord | None = None
    recipe_digest: Digest | None = None
    """Digest of the merge record as committed. The record itself may be sent only in part, or be corrupt
    in the store.
    """
    committed_unix: NotNegative = 0.0
    restored_from: Version | None = None
    """Set by a rollback: the version whose state this checkpoint repeats. It has no update and no merge record."""
    discarded: Annotated[tuple[ContributionId, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)] = ()
    """The contributions that were pending at that rollback."""
    constrained_by: NameOrNone = ""
    """Set by CONSTRAIN: the worker that sent this checkpoint. It has no update and no merge record either."""

    @property
    def is_merged(self) -> bool:
        """Whether a round has made this version from the one before."""
        return self.version > 0 and self.restored_from is None and not self.constrained_by

    @property
    def is_retained(self) -> bool:
        """Whether the store still has the blobs of this version."""
        return (self.update if self.is_merged else self.parameters) is not None

    @property
    def interval_steps(self) -> int:
        """The sync interval that was chosen with this version, or 0 if none was."""
        return self.recipe.interval_steps if self.recipe else 0

    @property
    def codec(self) -> str:
        """The codec that was chosen with this version, or an empty string if none was."""
        return self.recipe.codec if self.recipe else ""


class Head(Part):
    """Summary of a fragment's latest version."""

    fragment: FragmentId
    version: Version
    tokens_total: Count = 0


class SyncCosts(Part):
    """A worker's measurements for automatic synchronisation. 0 means unmeasured."""

    round_trip_seconds: CostSeconds = 0.0
    """The shortest of its recent heartbeats, which excludes the queue of its own payloads."""
    upload_seconds: CostSeconds = 0.0
    """From taking a delta to its acceptance by the home broker, for the slowest fragment."""
    download_seconds: CostSeconds = 0.0
    """From the time at which a version could be known to having built it, for the slowest fragment."""
    round_trips: Annotated[int, Field(ge=1, le=8)] = 1
    """Round trips that one upload and one download wait for together. See `isles.proto.rules.transfers`."""
    cycle_seconds: CostSeconds = 0.0
    """Time lost to training by synchronising each fragment once."""
    cycle_bytes: Count = 0
    """Payload bytes of synchronising each fragment once, in the busier direction."""
    link_seconds: CostSeconds | None = None
    """Time for which one payload of each fragment occupies the slower direction. None until measured."""
    payload_seconds: CostSeconds = 0.0
    """Two uploads and a download of the slowest fragment, without round trips and queueing."""


class Timing(Part):
    """How a worker has spent its time since its incarnation began. 0 means unmeasured."""

    can_wait: bool = False
    """The worker follows `lead_steps` in ALIVE. One that shares its thread with another does not."""
    step_seconds: Seconds = 0.0
    """Mean time of its recent steps, without the longest."""
    round_seconds: Seconds = 0.0
    """Typical time from taking a delta to applying the version that contains it."""
    trained_seconds: Seconds = 0.0
    """Total time of its steps."""
    waited_seconds: Seconds = 0.0
    """Total time for which it has waited for rounds, including a wait that goes on."""
    overlapped_seconds: Seconds = 0.0
    """The slowest fragment's round as it would be with overlap."""
    waits_to_whiten: bool = False
    """It has waited first for a whitened version that it holds."""
    idle_seconds: Seconds = 0.0
    """All its other time inside isles: to synchronise, and to wait for step numbers or for the others' last work."""


class SyncInfo(Part):
    """The sync values in effect, whether chosen automatically or fixed."""

    automatic: Features = ()
    """The run's features of automatic synchronisation."""
    interval_steps: Count
    interval_limit: Annotated[str, Field(max_length=16)] = ""
    merge_rule: Annotated[str, Field(max_length=32)]
    outer_learning_rate: NotNegative
    outer_momentum: NotNegative
    grace_seconds: NotNegative
    bandwidth_mbit: NotNegative | None = None
    codec: Annotated[str, Field(max_length=16)] = ""
    """The newest automatic choice. Empty if the codecs are fixed."""
    mode: Annotated[str, Field(max_length=16)] = ""
    """How the workers wait for rounds: `free`, `overlap` or `wait_first`. Empty unless one is training."""
    mode_reason: Annotated[str, Field(max_length=128)] = ""


class LearnerInfo(Part):
    """A worker's state as seen by the broker."""

    learner: Name
    region: Name
    incarnation: Token
    is_live: bool
    last_seen_unix: NotNegative
    tokens: Count = 0
    steps: Count = 0
    tokens_per_second: NotNegative = 0.0
    """Measured by the broker from the counters of PROGRESS, on its own clock."""
    step_seconds: NotNegative = 0.0
    num_shards: Count = 0
    is_draining: bool = False
    """The worker has stopped training and is submitting its remaining work, so rounds need not wait for it."""
    is_validating: bool = False
    costs: SyncCosts | None = None
    """Both from its last PROGRESS to this broker process."""
    site: NameOrNone = ""
    """Empty unless the run has private data."""
    site_weight: NotNegative = 0.0
    """Weight of that whole site. 0 if the run weighs workers by their tokens."""
    scale_max: NotNegative = 0.0
    """From its last PROGRESS to this broker process."""
    is_straggler: bool = False
    """Rounds do not wait for it, and its times do not count. Set in LISTING only."""
    is_drained: bool = False
    """Training is over, and it has nothing left to send for this fragment. Set in LISTING only."""
    tokens_per_step: NotNegative = 0.0
    """This incarnation's tokens per step. 0 if unknown or its last contribution was rejected. Set in LISTING only."""


class ReportInfo(Part):
    """A reported metric, such as the evaluator's loss."""

    seq: Count
    name: Annotated[str, Field(max_length=64)]
    value: float
    versions: dict[FragmentId, Version]
    tokens: NotNegative = 0.0
    reporter: Name
    unix: NotNegative
    site: Annotated[str, Field(max_length=64)] = ""
    """The site of the worker that reported, from its session. Empty for an evaluator, and with shared data."""
    metrics: Metrics = {}
    """A worker's validation. `value` repeats its loss, or is 0. An evaluator gives `num_examples` here."""
    is_undone: bool = False
    """A rollback has abandoned these versions. Set when the report is read, and never stored."""


class BestValidation(Part):
    """The lowest validation loss of the weights that no rollback has undone."""

    loss: float
    """The evaluator's or script's loss or, if sites validate, their weighted mean."""
    round: Count
    tokens: NotNegative
    versions: dict[FragmentId, Version]
    point_round: Count = 0
    """The last rollback point that is no newer than `versions`."""


class EarlyStop(Part):
    """Why and where early stopping ended a run."""

    patience: Count
    """The number of stretches, or else validations, that brought no improvement."""
    progress: Share
    """Completed fraction of the budget."""
    stretch: Annotated[str, Field(max_length=16)] = ""
    """`epoch`, or `tenth` of the budget. Empty if the run counts validations instead."""


class PrivacyReport(Part):
    """A site's privacy budget. None of it depends on the site's data."""

    ledger: Token
    """Random ID of the file in which the site records its steps."""
    steps: Count
    """Noisy steps in that file."""
    epsilon: NotNegative
    """The site's limit."""
    delta: Share
    is_spent: bool = False
    """One more step would exceed the limit."""


class Pace(Part):
    """The speed to which a worker slows down, so that its site takes no more than its share of the steps."""

    step_seconds: Annotated[float, Field(ge=0, le=PACE_SECONDS_MAX)]
    """Time of one step, including the wait."""
    site: Name
    """The site that sets the pace."""


class SiteInfo(Part):
    """The workers that train on the same private data."""

    site: Name
    """The name of the workers' key. On a broker without keys, their region, or the ID of a worker without one."""
    num_examples: Count = 0
    """Declared number of training examples. 0 if unknown."""
    num_workers: Count = 0
    """Workers that are live or were seen recently."""
    num_live: Count = 0
    intended_share: Share | None = None
    """The site's part of the weights of all sites. None if the run weighs workers by their tokens."""
    actual_share: Share | None = None
    """The site's part of all merged work, estimated from steps, weights and scales. None before the first version."""
    passes: NotNegative | None = None
    """Merged passes over the site's data. None if it has declared no size or no batch size."""
    validation: ReportInfo | None = None
    """Its newest validation of the global model."""
    privacy: PrivacyReport | None = None
    """Set if the site trains with a privacy budget."""
    paced_by: NameOrNone = ""
    """The slower site for which this one waits between steps, if any."""
    retired: Annotated[str, Field(max_length=16)] = ""
    """Why the site no longer counts in the weights, the validation mean and the end: `revoked` or `away`."""


class LeaseInfo(Part):
    """An outer's lease to merge a fragment."""

    fragment: FragmentId
    holder: Name
    epoch: Count
    expires_seconds: float
    """Time until expiry. Negative if expired."""


class Totals(Part):
    """Counters over the whole run, from the store."""

    rounds_committed: Count = 0
    tokens_merged: NotNegative = 0.0
    """Mean over fragments."""
    tokens_produced: Count = 0
    """Sum of the workers' token counters at their last PROGRESS, each at least that worker's accepted tokens."""
    merged: Count = 0
    rejected: Count = 0
    expired: Count = 0
    participation_mean: NotNegative = 0.0
    """Contributions per committed round."""
    fraction_mean: NotNegative = 0.0
    staleness_mean: NotNegative = 0.0
    bytes_up: Count = 0
    """Payload bytes of accepted contributions."""
    bytes_down: Count = 0
    """Payload bytes sent to workers, evaluators and relays."""
    update_bytes: Count = 0
    """Payload bytes of all published updates, each counted once."""
    unused: Count = 0
    """Contributions that came too late for the run's end or for a rollback. They are not counted in `rejected`."""
    examples_missed: Count = 0
    """In a finished run of whole epochs: an estimate of the examples whose place in the budget went to repeats."""


class WarningInfo(Part):
    """An active alert: a problem with the run that is not a process failure."""

    name: Annotated[str, Field(max_length=64)]
    """Name of the log event that raised the alert."""
    subject: Annotated[str, Field(max_length=64)] = ""
    """Affected worker or part of the store. Empty for the whole run."""
    text: AdviceText
    """Human-readable description and remedy."""
    since_unix: NotNegative
    remedy: AdviceText = ""
    """The end of `text` that says what to do."""


class StoreInfo(Part):
    """Disk usage of a broker's store."""

    stored_bytes: Count
    """Total size of all payloads."""
    stored_bytes_max: Count | None = None
    """Payload quota. None if limited only by the disk."""
    disk_free_bytes: Count
    disk_free_bytes_min: Count = 0
    """Uploads pause when free space falls below this."""
    num_standbys: Count | None = None
    """Live standby brokers of a shared store. None for an embedded store."""
    num_deletions_waiting: Count = 0
    """Objects of a shared store that are due for deletion and still in the bucket."""
    write_seconds: Seconds = 0.0
    """Median time from the last chunk of a recent contribution until it was durable. 0 if unmeasured."""


class RelayFacts(Part):
    """Relay statistics, reported by the relay in the `facts` field."""

    region: Name = "local"
    num_clients: Count = 0
    """Clients with an open session through the relay."""
    num_waiting: Count = 0
    """Contributions in the outbox that have not reached the home broker."""
    waiting_bytes: Count = 0
    waiting_bytes_max: Count = 0
    cache_bytes: Count = 0
    cache_bytes_max: Count = 0
    round_trip_seconds: NotNegative = 0.0
    """Round-trip time of the previous heartbeat. 0 if there was none."""
    bytes_up: Count = 0
    """Payload bytes sent to the home broker since this relay started. STATUS adds its earlier starts."""
    bytes_down: Count = 0
    """Payload bytes fetched from the home broker, counted in the same way."""


class RelayInfo(Part):
    """A relay's state as seen by the home broker."""

    relay: Name
    is_live: bool
    last_seen_unix: NotNegative
    facts: RelayFacts = RelayFacts()
    incarnation: Annotated[str, Field(max_length=64)] = ""
    """Changes when the relay restarts."""
    has_left: bool = False
    """It was stopped or revoked, and not lost."""


class Workload(Part):
    """The run's work as the broker counts it for one worker. Tokens are sums over the trained fragments."""

    tokens_merged: Count = 0
    """Tokens in the latest versions."""
    tokens_own: Count = 0
    """Unmerged tokens reported by this worker."""
    tokens_peers: Count = 0
    """Unmerged tokens of the other live workers, except any whose last contribution was rejected."""
    num_peers: Count = 0
    """Other live workers."""
    num_training: Count = 0
    """Other live workers that are not draining."""
    cursor_min: Count = 0
    """Lowest cursor of all data shards once every live worker is draining; 0 until then."""
    num_waiting: Count = 0
    """Other live workers whose last report showed a wait for a round."""
    is_due: bool = False
    """`tokens_peers` will soon be merged or lost: no peer has paused, or one that holds some has fallen silent."""


class Scaling(Part):
    """The inputs of step scaling, which are the same for all workers of a run."""

    num_learners: NotNegative = 1.0
    """The effective number of workers, in which each counts by its throughput."""
    peak_rate: NotNegative = 0.0
    """The highest `peak_rate` that a worker has ever reported."""


class RunState(Part):
    """The run's current budget, and whether its model can still change under that budget."""

    budget: Budget
    is_finished: bool = False
    """Merged work has spent the budget. Only workers that were live at that moment may still contribute."""
    num_awaited: Count = 0
    """In a finished run: the workers that have yet to drain."""
    final_versions: Annotated[tuple[Version, ...], Field(max_length=4096, fail_fast=True)] = ()
    """The last version of every fragment, in order, once the model is final. Empty until then."""
    is_privacy_spent: bool = False
    """The run has finished short of its budget, because every site has spent its privacy budget. A site that joins with
    some left reopens it.
    """
    rate_change: RateChange | None = None
    """The last change of the learning rate, if there was any."""
    is_stopped_early: bool = False
    """The run has finished short of its budget, because its validation loss stopped improving. A rollback or a larger
    patience reopens it. It is also set with `is_ended_by_operator`.
    """
    patience: Count = 0
    """The patience of early stopping, or 0 if that is off."""
    is_best_kept: bool = False
    """An evaluator keeps the best model."""
    is_ended_by_operator: bool = False
    """FINISH has ended the run. RAISE_BUDGET or a rollback reopens it."""
    budget_cuts: BudgetCuts = ()
    """As in the run record."""
    best_loss: float | None = None
    """The lowest validation loss so far, unless the run has private data."""
    has_constraints: bool = False
    """A worker has reported that the script has constraints, and the run takes CONSTRAIN."""
    is_constrained: bool = False
    """CONSTRAIN has made `final_versions`."""

    @property
    def is_cut_short(self) -> bool:
        """Whether the run has finished although its budget is not spent."""
        return self.is_privacy_spent or self.is_stopped_early


HOST_MAX: Final = 64
"""The longest host name on Linux."""


class LearnerReport(Part):
    """A worker's monitoring report. Training never depends on it."""

    device: Annotated[str, Field(max_length=128)] = ""
    blocked_seconds: NotNegative = 0.0
    """Time that the training thread has spent in isles since this incarnation began."""
    blocked_fraction: Share = 0.0
    """The same as a share of recent wall time."""
    metrics: Annotated[dict[MetricName, MetricValue | None], Field(max_length=METRICS_MAX)] = {}
    """Latest value of each metric. None stands for NaN or infinity."""
    host: Annotated[str, Field(max_length=HOST_MAX)] = ""
    """Its host name, which under Docker is the container's ID."""


class Straggler(Part):
    """Why a worker is so slow that waiting for it lengthens the run."""

    cause: Annotated[str, Field(max_length=16)]
    """`steps` or `link`."""
    seconds: NotNegative
    """The time of one step, or of a round's transfers."""
    needed_by: Annotated[str, Field(max_length=64)] = ""
    """The setting that makes rounds wait for it all the same. Empty if they do not."""


class LearnerActivity(Part):
    """The broker's monitoring record of one worker."""

    learner: Name
    region: Name = "local"
    presence: Annotated[str, Field(max_length=16)] = "joined"
    """`joined` (no step yet), `active`, `silent` (heartbeats are missing), `left` or `archived`."""
    contributed_unix: NotNegative | None = None
    """Time of its last accepted contribution."""
    report: LearnerReport | None = None
    timing: Timing | None = None
    straggler: Straggler | None = None
    """Set while it is a straggler, and kept when it leaves."""
    tokens_merged: Count = 0
    """Summed over the fragments. A broker's crash loses the last seconds of all workers, so use only the shares."""
    num_learners: Count = 1
    """More for `REGION.others`, which sums the smallest shares of a region's archived workers."""


class Sample(Part):
    """One interval of a run's history: the totals at its end, and means over it."""

    seq: Count
    weight: Annotated[int, Field(ge=1, le=COUNT_MAX)] = 1
    """Number of original samples averaged into this one."""
    unix: NotNegative
    seconds: NotNegative = 0.0
    """Time for which the run has had a broker and live workers."""
    training_seconds: NotNegative = 0.0
    """As in the bill."""
    progress: Share = 0.0
    tokens_merged: NotNegative = 0.0
    tokens_produced: Count = 0
    rounds: Count = 0
    merged: Count = 0
    bytes_up: Count = 0
    bytes_down: Count = 0
    gauges: Annotated[dict[MetricName, float], Field(max_length=METRICS_MAX)] = {}
    """Means of `learners`, `tokens_per_second`, `blocked_fraction`, `trained_seconds` and `waited_seconds`."""
    metrics: Annotated[dict[MetricName, float], Field(max_length=METRICS_MAX)] = {}
    """Means of the workers' finite metrics."""
    not_finite: Annotated[tuple[MetricName, ...], Field(max_length=METRICS_MAX, fail_fast=True)] = ()
    """The metrics that, at the end of the interval, were NaN or infinite on every worker that reports them."""
    is_undone: bool = False
    """As in a report."""


class TimelineEntry(Part):
    """A notable event of a run, such as a join, a fault or a rejection."""

    seq: Count
    unix: NotNegative
    level: Annotated[str, Field(max_length=16)]
    event: Annotated[str, Field(max_length=64)]
    fields: Annotated[dict[Text, bool | int | float | AdviceText], Field(max_length=32)] = {}


class RegionBill(Part):
    """What one region has cost, over all starts of its workers, its relays and the broker."""

    region: Name
    worker_seconds: NotNegative = 0.0
    """Sum of its workers' times in the run."""
    bytes_up: Count = 0
    """Payload bytes that the home broker has received from it."""
    bytes_down: Count = 0
    """Payload bytes that the home broker has sent to it. What a relay passes on within the region does not count."""


class Bill(Part):
    """What a run has cost."""

    training_seconds: NotNegative = 0.0
    """Time in which any worker was past the start of its first step, including the waits for rounds."""
    trained_unix: NotNegative = 0.0
    """The end of that time."""
    regions: Annotated[tuple[RegionBill, ...], Field(max_length=BILLED_REGIONS_MAX, fail_fast=True)] = ()
    is_partial: bool = False
    """The run is older than its bill, as one from a release before 0.14.0 is."""

    @property
    def worker_seconds(self) -> float:
        return sum(one.worker_seconds for one in self.regions)

    @property
    def bytes_up(self) -> int:
        return sum(one.bytes_up for one in self.regions)

    @property
    def bytes_down(self) -> int:
        """Payload bytes that have left the home broker for the regions."""
        return sum(one.bytes_down for one in self.regions)


class Telemetry(Part):
    """Monitoring data in STATUS. A full page of samples or events means that more may follow."""

    store: Annotated[str, Field(max_length=64)] = ""
    started_unix: NotNegative | None = None
    """When the run was initialised."""
    bill: Bill | None = None
    learners: Annotated[tuple[LearnerActivity, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)] = ()
    samples: Annotated[tuple[Sample, ...], Field(max_length=TELEMETRY_PAGE, fail_fast=True)] = ()
    events: Annotated[tuple[TimelineEntry, ...], Field(max_length=TELEMETRY_PAGE, fail_fast=True)] = ()


ProcessRole = Literal["worker", "evaluator", "outer"]


class ProcessReport(Part):
    """The state of a process under `isles supervise`. It is sent even before that process joins."""

    role: ProcessRole
    region: Name = "local"
    learner: NameOrNone = ""
    """A worker's ID, once it has one."""
    state: Literal["running", "stopped", "ended", "abandoned"] = "running"
    """`running` includes the wait for a restart. The others are final. `ended` is a script that has returned."""
    is_waiting: bool = False
    """The worker waits for another to start the run, or for further sites."""
    num_restarts: Count = 0
    code: Annotated[int, Field(ge=-255, le=255)] = 0
    """The last exit code of an abandoned process, or minus the signal that ended it or stopped its supervisor."""
    text: Annotated[str, Field(max_length=PROCESS_TEXT_MAX), KeepsCommands] = ""
    """Why it was abandoned. While it runs, its last crash, until it works again."""
    is_refused: bool = False
    """It was abandoned because a check has refused its script."""
    obstacle: Annotated[str, Field(max_length=PROCESS_TEXT_MAX), KeepsCommands] = ""
    """The error, such as an unreachable Hub, for which it is being restarted without limit."""

    @property
    def name(self) -> str:
        return self.learner or (f"worker-{self.region}" if self.role == "worker" else self.role)


class ProcessInfo(Part):
    """A supervisor's last report, with the times of its first and of that one."""

    report: ProcessReport
    started_unix: NotNegative
    seen_unix: NotNegative


class LogLine(Part):
    """A warning, an error or a crash of a supervised process or a relay."""

    level: Literal["warning", "error"]
    event: Name
    text: Annotated[str, Field(max_length=LOG_TEXT_MAX), KeepsCommands] = ""
    """From a private site, only an exit code, the error's class and fixed words."""
    traceback: Annotated[str, Field(max_length=LOG_TEXT_MAX)] = ""
    """Its last lines. Never from a private site."""
    is_crash: bool = False


class LogBatch(Part):
    """Lines for the home broker's log. They are sent again until the request is answered."""

    number: Count
    """Counts the sender's batches from 1."""
    lines: Annotated[tuple[LogLine, ...], Field(max_length=LOG_LINES_MAX, fail_fast=True)]
    num_dropped: Count = 0
    """Lines that the sender has had no room for since its last batch."""
    is_home: bool = False
    """The sender's own log is read together with the broker's, so the lines go only to the timeline."""


class SavedModel(Part):
    """A model that the evaluator has written on its own machine."""

    path: Text
    tokens: Count
    round: Count


class Limits(Part):
    """Transfer limits and timeouts that the broker sets for its clients."""

    chunk_bytes: Annotated[int, Field(ge=4096, le=CHUNK_BYTES_MAX)] = CHUNK_BYTES
    credit_chunks: Annotated[int, Field(ge=1, le=1024)] = 8
    """Maximum CHUNKs in flight per transfer."""
    heartbeat_seconds: Annotated[float, Field(gt=0)] = 1.0
    learner_lease_seconds: Annotated[float, Field(gt=0)] = 10.0
    outer_lease_seconds: Annotated[float, Field(gt=0)] = 3.0
    has_object_store: bool = False
    """Payloads are in object storage, so the broker's disk does not limit their total size."""
    blob_bytes_max: Count = 0
    """Configured limit on one payload. 0 if the limit follows the model."""
    unused_bytes_max: Count = 0
    """Configured limit on a key's unreferenced payloads, such as version 0 before INIT. 0 if it follows the model."""


# ------------------------------------------------------------------------------------------------ joining and leaving


class Hello(Versioned):
    """Client -> broker: open a session, or replace one that the broker has lost.

    Makes this incarnation current and fences older ones with the same ID.
    """

    tag = 1
    run: Annotated[str, Field(max_length=64)] = ""
    """Run name. Empty accepts any run."""
    role: Role
    id: NameOrNone
    """Client ID. A worker with a key may leave it empty to be assigned an ID and a rejoin token."""
    incarnation: Token
    region: Name = "local"
    manifest_digest: Annotated[str, Field(max_length=64)] = ""
    """Empty if the client has no model yet and will build it from the run record."""
    stated: dict[Annotated[str, Field(max_length=128)], Scalar] = {}
    """Overrides: explicitly set settings by dotted name. Each must match the run's value."""
    store: Annotated[str, Field(max_length=64)] = ""
    """Store ID from an earlier WELCOME, or empty if the client has no state. A mismatch is refused."""
    rejoin: Annotated[str, Field(max_length=64)] = ""
    """Rejoin token from WELCOME, required to reuse a broker-assigned ID."""
    proof: Proof | None = None
    """Required when a relay forwards the message to a broker that uses keys."""
    num_examples: Count = 0
    """Number of private training examples at this worker's site. 0 if unknown, or if the data is shared."""
    batch_size: Count = 0
    """Private examples in one step of this worker. 0 if unknown."""
    privacy: PrivacyReport | None = None
    """The site's privacy budget when this incarnation began."""
    tokens_per_epoch: Count = 0
    """Tokens in one pass over the private data at this worker's site. 0 if unknown."""
    is_size_inferred: bool = False
    """A callback read `num_examples` from the script's loader, whose data may be the same at all sites."""
    is_id_request: bool = False
    """The worker only wants an ID. It leaves at once and joins later, so this visit is logged at the debug level."""
    fingerprints: Fingerprints = {}
    """The worker's learning rate, schedule, RoPE and chat template, as numbers and digests."""


class OtherRelease(Message):
    """What can be read of a `Versioned` message from another release. A relay passes it on to the home broker.

    A broker answers with the error `protocol`, and a client gives up. Names that the sender did not state are empty.
    """

    tag = 65
    release: Label
    role: Label = ""
    id: Label = ""
    region: Label = ""


class Welcome(Message):
    """Broker -> client: the state of the run, read in one transaction."""

    tag = 2
    new_session: Token
    broker_incarnation: Token
    seq: Count
    """Sequence number of the latest notification (HINT)."""
    limits: Limits
    run_record: RunRecord | None = None
    """None until the first worker's INIT provides the initial parameters."""
    heads: Annotated[tuple[Head, ...], Field(max_length=4096, fail_fast=True)] = ()
    rows: Annotated[tuple[Row, ...], Field(max_length=4096, fail_fast=True)] = ()
    """This worker's contribution status for each fragment."""
    shards: Cursor = {}
    """Data shards leased to this worker, with their cursors."""
    store: Annotated[str, Field(max_length=64)] = ""
    """Random, permanent store ID that distinguishes runs with the same name."""
    learner: NameOrNone = ""
    """The worker's ID, assigned by the broker if HELLO had none."""
    rejoin: Annotated[str, Field(max_length=64)] = ""
    """Token that later HELLOs need to reuse a broker-assigned ID. Empty for other IDs."""
    bytes_starting: Count = 0
    """Until the run exists: the payload bytes received, which grow while a worker uploads version 0."""
    sites_awaited: Count = 0
    """Further sites that must join before the first step. A site counts once its HELLO has the manifest's digest."""
    scaling: Scaling | None = None
    """Set for a worker of a run with step scaling."""
    validates_for_site: bool = True
    """As in ALIVE."""
    best_scores: Scores = {}
    """As in ALIVE."""
    is_finished: bool = False
    """As in `RunState`."""


class Init(Message):
    """Worker or operator -> broker: the run record and version 0, whose blobs were uploaded before.

    The first writer wins, atomically.
    """

    tag = 3
    run_record: RunRecord
    versions: Annotated[tuple[VersionInfo, ...], Field(max_length=4096, fail_fast=True)]


class Initialised(Message):
    """Broker -> client: the run exists, and `is_mine` tells whether this INIT created it.

    Send HELLO again to read its state.
    """

    tag = 4
    is_mine: bool


SKETCH_ROWS_MAX: Final = 256
"""Shows nearly every split that holds out 5 % of the rows, in a kilobyte."""
BATCH_CHECKSUMS_MAX: Final = 16
"""Room for the fields of a batch."""


class RowSketch(Part):
    """The rows that a script's training loader covers."""

    lowest: Annotated[tuple[Count, ...], Field(max_length=SKETCH_ROWS_MAX, fail_fast=True)]
    """The lowest 32-bit hashes of the rows."""
    count: Count
    positions: Count
    """A checksum of the rows' positions in the data sets that they were selected from, in any order."""
    contents: Count
    """A checksum of all rows' hashes, in any order."""


class Draws(Part):
    """How a worker's own code draws its data. Leased and private data have only `set_order`."""

    batches: Annotated[tuple[Count, ...], Field(max_length=BATCH_CHECKSUMS_MAX, fail_fast=True)] = ()
    """CRC-32 of the model's inputs in this incarnation's first steps, and of the fields of its loader's batches."""
    rows: RowSketch | None = None
    set_order: Count | None = None
    """Follows from the process's hash seed. Stated only if the code takes the order of a set."""


class DrawConflict(Part):
    """A live worker whose earlier `Draws` cannot go with the receiver's."""

    kind: Literal["batches", "split", "set_order"]
    """It has the same batches, another split of the same rows, or another hash seed."""
    learner: Name


class Lane(Part):
    """The step numbers that a worker takes in an outage: evenly spaced stripes, between those of the others."""

    first: Count
    end: Count
    width: Count
    period: Annotated[int, Field(ge=1, le=COUNT_MAX)]

    def stripe(self, number: int) -> tuple[int, int]:
        """Return a stripe's first number, and the one after its last. It is empty beyond `end`."""
        first = self.first + number * self.period
        return min(first, self.end), min(first + self.width, self.end)

    def stripe_from(self, number: int) -> tuple[int, int]:
        """Return the stripe that has this step number, or else the next."""
        return self.stripe(max(0, (number - self.first - self.width) // self.period + 1))


AHEAD_MAX: Final = 256


class StepsUsed(Part):
    """How far a worker's loop has come in its step numbers."""

    serial: Count = 0
    """That of the last ASK_STEPS whose block it has begun."""
    last: Count = 0
    """The number of its present pass."""
    first: Count = 0
    end: Count = 0
    """The rest of its block or stripe lies from `first` to before this."""
    lane: Lane | None = None
    num_stripes: Count = 0
    """The stripes of `lane` that it has begun since that block."""
    num_rollbacks: Count = 0
    ahead: Annotated[tuple[tuple[Count, Count], ...], Field(max_length=AHEAD_MAX, fail_fast=True)] = ()
    """The numbers of each later pass whose batch it is loading. They are no longer in the rest of its block."""
    epochs_ended: Count = 0
    """Some worker has run each epoch before this one to the end of its code."""


class Progress(Message):
    """Worker -> broker, every heartbeat: counters since this worker's incarnation began. Renews its leases."""

    tag = 5
    steps: Count = 0
    tokens: Count = 0
    step_seconds: NotNegative = 0.0
    """Moving average of the inner step time."""
    is_draining: bool = False
    """The worker has stopped training and is submitting its remaining work. It may resume."""
    unmerged: Annotated[tuple[tuple[Version, Count], ...], Field(max_length=4096, fail_fast=True)] = ()
    """For each trained fragment: the version held, and this worker's tokens that are not in it."""
    telemetry: LearnerReport | None = None
    costs: SyncCosts | None = None
    is_drained: bool = False
    """All of the worker's work is settled, and it trains no more unless the budget is raised."""
    privacy: PrivacyReport | None = None
    is_validating: bool = False
    """The worker is validating the global model, so a pause in its steps is no cause for an alert."""
    offers_validation: bool = False
    """The worker's loop asks whether a validation is due, or has not begun."""
    unpaced_step_seconds: NotNegative = 0.0
    """`step_seconds` without the waits for other sites. 0 if the worker takes no part in pacing."""
    peak_rate: NotNegative = 0.0
    """The highest learning rate that the worker has used or its scheduler declares, before step scaling."""
    scale_max: NotNegative = 0.0
    """The largest factor of step scaling that the worker's rate and optimizer allow. 0 if unknown."""
    draws: Draws | None = None
    """None if the session's last answered report had the same."""
    is_not_finite: bool = False
    """The worker keeps computing NaN or infinity, so its steps yield no work."""
    checkpoint_error: Text = ""
    """Why its last checkpoint could not be written. Empty if it was."""
    examples_repeated: Count = 0
    """Examples that it trained on out of turn, to fill a budget of whole epochs."""
    tokens_repeated: Count = 0
    """The tokens of those examples."""
    timing: Timing | None = None
    closed_ports: Endpoints = ()
    """The bulk and events endpoints that the sender cannot connect to."""
    is_bulk_blocked: bool = False
    """Its bulk port is closed, or its uploads stand still. Behind a relay, the home broker sees no other sign."""
    cut_number: Count = 0
    """The newest budget cut that the worker has heard of, or 0."""
    tokens_before_cut: Count = 0
    """`tokens` when it heard of that cut."""
    steps_used: StepsUsed | None = None
    """Set under `Learner.steps` and `Learner.epochs`."""
    has_constraints: bool = False
    """The script writes to its parameters after each optimizer step."""


class Alive(Message):
    """Broker -> client: acknowledges PROGRESS."""

    tag = 6
    typical_step_seconds: NotNegative = 0.0
    """Median inner step time of the live workers that reported one. 0 if none did."""
    has_lost_shards: bool = False
    """The worker's lease expired and its data shards may have been reassigned. It must request shards again."""
    workload: Workload | None = None
    """Set if PROGRESS had `unmerged`."""
    run_state: RunState | None = None
    """Set once the run exists."""
    validates_for_site: bool = True
    """False if another worker validates for the worker's site or, with shared data, for the run."""
    pace: Pace | None = None
    """Set while the worker's site is too fast for its share of the steps."""
    scaling: Scaling | None = None
    """Set for a worker of a run with step scaling."""
    lead_steps: Count = 0
    """Steps that the worker may take while a contribution is open. 0 for no lead, as in an outage."""
    waits_first: bool = False
    """The worker takes those steps after its versions have arrived instead."""
    outage_steps: Count | None = None
    """Steps that the worker may take while its work cannot be merged. 0 for no limit; None keeps the last value."""
    outage: Annotated[str, Field(max_length=16)] = ""
    """Cause of an outage: no `outer`, too few `learners`, or blocked `transfers`. Empty without an outage."""
    draw_conflict: DrawConflict | None = None
    """If set, the receiver must stop."""
    sent_at: float = 0.0
    """The broker's monotonic time in seconds. With that of NEW_VERSION, it gives the time of a download."""
    best_scores: Scores = {}
    """For a worker: those of the run or, with private data, of its site."""


class Leave(Message):
    """Client -> broker: end the session and release its leases. Answered by DONE."""

    tag = 7
    untrained: Annotated[dict[Count, tuple[Count, Count]], Field(max_length=SHARDS_MAX)] = {}
    """Data shard -> the cursors between which this worker computed only NaN. Others should read that data again."""
    is_mismatch: bool = False
    """The worker has found that it does not match the run. It sends no details, since a site's may be private."""


# ------------------------------------------------------------------------------------------------------- contributing


class Offer(Message):
    """Worker -> broker: submit a contribution. Retried unchanged until a final reply.

    A small payload comes with the first copy, on the bulk channel. Otherwise its CHUNKs follow a GRANT.
    """

    tag = 10
    contribution: Contribution
    proof: Proof | None = None
    """Required when a relay forwards the message to a broker that uses keys."""


class Grant(Message):
    """Broker -> client: upload CHUNKs from `offset`, with at most `credit_chunks` unacknowledged."""

    tag = 11
    transfer: Count
    offset: Count
    credit_chunks: Count


class Accepted(Message):
    """Broker -> worker: the contribution is durable and will be merged, or rejected by screening."""

    tag = 12
    id: ContributionId


class Expired(Message):
    """Broker -> worker: the base version is too stale.

    Nothing was stored, and the work stays in the worker's pending delta.
    """

    tag = 13
    id: ContributionId
    head: Version


class Merged(Message):
    """Broker -> worker, in reply to a repeated OFFER: the contribution was merged into `version`."""

    tag = 14
    id: ContributionId
    version: Version


class Rejected(Message):
    """Broker -> worker: the contribution was not merged. It failed screening, or came too late (UNUSED_REASON)."""

    tag = 15
    id: ContributionId
    reason: Text


class Fenced(Message):
    """Broker -> client: a newer incarnation of this client exists or, for COMMIT and SETTLE, a newer epoch."""

    tag = 16
    epoch: Count = 0


class RetryAfter(Message):
    """Broker -> client: temporarily unavailable (disk space, quota). Retry after `seconds`; nothing was lost."""

    tag = 17
    seconds: Annotated[float, Field(gt=0, le=3600)]
    reason: Text
    bytes_relayed: Count = 0
    """From a relay that is still passing the payload on: its bytes moved so far. A change counts as progress."""


class Upload(Message):
    """Client -> broker: upload a blob for a later INIT, COMMIT or CHECKPOINT, as with OFFER. Answered by STORED."""

    tag = 18
    blob: BlobRef
    checkpoint_of: FragmentId | None = None
    """The fragment whose checkpoint needs this blob. The broker raises an alert if it cannot store it."""
    earlier_parts: Annotated[tuple[Digest, ...], Field(max_length=8)] = ()
    """Uploaded blobs of the same checkpoint, which the broker keeps while this one arrives."""
    closed_ports: Endpoints = ()
    """As in PROGRESS, which the worker that starts a run does not send yet."""


class Stored(Message):
    """Broker -> client: the blob is durable."""

    tag = 19
    digest: Digest


# ----------------------------------------------------------------------------------------------------------- transfer


class Chunk(Message):
    """Bulk, both directions; one payload frame follows: the bytes of `transfer` from `offset`."""

    tag = 20
    transfer: Count
    offset: Count


class Credit(Message):
    """Bulk, both directions: acknowledges all bytes below `offset` and allows more CHUNKs."""

    tag = 21
    transfer: Count
    offset: Count
    arrived_at: float = 0.0
    """The receiver's monotonic time in seconds, by which the sender tells packet loss from a queue. 0 if unknown."""


class Fetch(Message):
    """Client -> broker, bulk: download a blob from `offset`. The client chooses the transfer ID."""

    tag = 22
    transfer: Count
    digest: Digest
    offset: Count = 0
    credit_chunks: Annotated[int, Field(ge=1, le=1024)] = 8
    size_bytes: Count = 0
    """Total blob size, for relays, which fetch each blob once and have no metadata for it. 0 if not given."""


# ----------------------------------------------------------------------------------------------------------- versions


class AskVersion(Message):
    """Worker or evaluator -> broker: request the updates from `base_version` (None if it has none) to the head."""

    tag = 30
    fragment: FragmentId
    base_version: Version | None = None


class SyncChoices(Part):
    """What workers follow of a version's merge record. The record itself grows with the number of workers."""

    interval_steps: Annotated[int, Field(ge=0, le=INTERVAL_STEPS_MAX)] = 0
    interval_limit: Annotated[str, Field(max_length=16)] = ""
    codec: Annotated[str, Field(max_length=16)] = ""
    merge_rule: Annotated[str, Field(max_length=32)] = ""
    """All four as in the record."""
    decay_lengthening: NotNegative = 1.0
    """How many times the outer step applies a weight decay that is not reported."""


class VersionReply(Message):
    """Broker -> worker: the update chain and the worker's contribution status (`row`), read in one transaction.

    Applying `updates` in order to the base version, or to the full parameters of `snapshot`, gives the head. The list
    is empty if the starting point is the head.
    """

    tag = 31
    head: VersionInfo
    updates: Annotated[tuple[BlobRef, ...], Field(max_length=4096, fail_fast=True)] = ()
    snapshot: VersionInfo | None = None
    """Checkpointed version to start from. None means the base version."""
    row: Row | None = None
    choices: SyncChoices = SyncChoices()
    """Of the head, which comes without its merge record."""


class NewVersion(VersionReply):
    """Broker -> worker or relay, unasked: a version that was just committed, with its one update.

    On the bulk channel, the update's first chunk follows. The rest comes as after a FETCH with the ID `transfer`.
    """

    tag = 68
    updates: Annotated[tuple[BlobRef, ...], Field(min_length=1, max_length=1, fail_fast=True)]
    sent_at: float = 0.0
    """The broker's monotonic time of the commit, in seconds."""
    run_state: RunState | None = None
    """Set during a cooldown. Its budget moves, and the version may exceed the one that the worker knows."""
    recipients: Annotated[dict[Token, Row | None], Field(max_length=LEARNERS_MAX)] = {}
    """For a relay: the sessions to pass it on to, each with its `row`."""
    is_at_relay: bool = False
    """From a relay: the update was pushed to it, so a FETCH does not cross the long link."""

    @property
    def transfer(self) -> int:
        return pushed_transfer(self.updates[0].digest)


def pushed_transfer(digest: str) -> int:
    """Return the ID of a pushed download. No client counts that far, and a restarted broker chooses the same."""
    return 1 << 48 | int(digest[:12], 16)


class AskHeads(Message):
    """Client -> broker, periodically: poll heads and contribution statuses, since notifications can be lost."""

    tag = 32
    saved: Annotated[tuple[SavedModel, ...], Field(max_length=SAVED_MODELS_MAX, fail_fast=True)] = ()
    """From an evaluator: the models that it has saved since its last answered request."""
    finished_round: Count | None = None
    """From an evaluator of a finished run: the round at which it has nothing left to validate or save."""
    keeps_best: bool = False
    """From an evaluator: it keeps the best model, so sites should validate in every stretch of training."""


class Heads(Message):
    """Broker -> client: the head of every fragment, and the client's contribution statuses (`rows`)."""

    tag = 33
    broker_incarnation: Token
    seq: Count
    heads: Annotated[tuple[Head, ...], Field(max_length=4096, fail_fast=True)]
    rows: Annotated[tuple[Row, ...], Field(max_length=4096, fail_fast=True)] = ()
    run_state: RunState | None = None
    """As in ALIVE."""
    is_at_rest: bool = False
    """Every live worker has drained and nothing is pending, so only a new start of a worker can change these heads."""


class AskHistory(Message):
    """Client -> broker: request up to `num_max` versions of a fragment from `first`, with their merge records."""

    tag = 34
    fragment: FragmentId
    first: Version = 0
    num_max: Annotated[int, Field(ge=1, le=256)] = 64


class History(Message):
    """Broker -> client: consecutive versions in order."""

    tag = 35
    versions: Annotated[tuple[VersionInfo, ...], Field(max_length=256, fail_fast=True)]


# ------------------------------------------------------------------------------------------------------------ merging


class Lease(Message):
    """Outer -> broker: acquire or renew fragment leases. Grants those that are free or already held by the sender."""

    tag = 40
    fragments: Annotated[tuple[FragmentId, ...], Field(max_length=4096, fail_fast=True)]
    num_required: Annotated[int, Field(ge=0, le=LEARNERS_MAX)] = 0
    """Live workers that the outer requires before merging. Reported in STATUS."""
    can_share: bool = False
    """The sender divides the fragments with other outers: it gets only its share, and releases those that it omits."""


class Leased(Message):
    """Broker -> outer: the epoch of each granted fragment. Other outers hold the rest."""

    tag = 41
    epochs: dict[FragmentId, Count]
    lease_seconds: Annotated[float, Field(gt=0)]
    surplus: FragmentId | None = None
    """A granted fragment that the outer should checkpoint and release, because another outer has less work."""


class List(Message):
    """Outer -> broker: request the state needed for one round."""

    tag = 42
    fragment: FragmentId


class Listing(Message):
    """Broker -> outer, read in one transaction: head, pending contributions in sorted id order, workers."""

    tag = 43
    head: VersionInfo
    pending: Annotated[tuple[Contribution, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)]
    learners: Annotated[tuple[LearnerInfo, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)]
    """Workers relevant to a round. Omits departed workers with nothing pending."""
    checkpoint: VersionInfo | None = None
    """Latest version with its full state stored, without its merge record. Later versions are recomputed from it."""
    is_cut_off: bool = False
    """No intact update chain reaches the head, so clients that are behind need a checkpoint of it."""
    budget: Budget
    """The run's current budget."""
    budget_cuts: BudgetCuts = ()
    """As in the run record."""
    checkpoint_wanted: Version = 0
    """A rollback point or the final model needs a checkpoint of this version or a later one."""
    rounds_wanted: Count = 0
    """Rounds per fragment that the workers wait for. 0 if they do not wait."""
    waits_first: bool = False
    """They take their steps only after the versions have arrived."""


class Rejection(Part):
    """A contribution that failed screening."""

    id: ContributionId
    reason: Text
    kind: Annotated[str, Field(max_length=32)] = ""
    """Rejection category, or empty if unknown. `books` (invalid metadata), `payload`, `finite`, `norm`, `direction`,
    `claim` (implausible reported tokens) and `step` count against the worker; `lost` does not.
    """


class Settle(Message):
    """Outer -> broker: reject contributions that failed screening, in a transaction that creates no version."""

    tag = 44
    fragment: FragmentId
    epoch: Count
    rejections: Annotated[tuple[Rejection, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)]


class Settled(Message):
    """Broker -> outer: the rejections in SETTLE were recorded."""

    tag = 45
    fragment: FragmentId


class Commit(Message):
    """Outer -> broker: create version `base_version + 1` by atomic compare-and-set.

    Succeeds if the head is `base_version` and every input in the merge record (`recipe`) is still pending. Answered by
    COMMITTED (also for a repeated commit ID), STALE, or FENCED if the epoch is outdated.
    """

    tag = 46
    commit_id: Token
    fragment: FragmentId
    epoch: Count
    base_version: Version
    parameters_digest: Digest
    optimizer_digest: Digest | None = None
    update: BlobRef
    recipe: MergeRecord


class Committed(Message):
    """Broker -> outer: the version exists."""

    tag = 47
    fragment: FragmentId
    version: Version
    is_repeat: bool = False
    """This commit ID was already committed, and the first reply was lost."""


class Stale(Message):
    """Broker -> outer: the head or a contribution status no longer matches the commit. Send LIST again."""

    tag = 48
    fragment: FragmentId
    head: Version
    reason: Text = ""


class Checkpoint(Message):
    """Outer -> broker: register the uploaded full state of a committed version. Answered by DONE or FENCED.

    Recovery then starts from this version, and data needed only to recompute older ones may be pruned. `remainder` is
    the downlink quantisation residual.
    """

    tag = 49
    fragment: FragmentId
    epoch: Count
    version: Version
    parameters: BlobRef
    momentum: BlobRef | None = None
    remainder: BlobRef | None = None
    is_early: bool = False
    """It was not due yet, as at a stop. The rollback point that it begins displaces no other."""


# ------------------------------------------------------------------------------------------- data shards and reporting


class ShardGroup(Part):
    """The shards from `first` to before `end`, such as those of one data source, and how many of them to hold."""

    first: Annotated[int, Field(ge=0, lt=SHARDS_MAX)]
    end: Annotated[int, Field(ge=1, le=SHARDS_MAX)]
    num_wanted: Annotated[int, Field(ge=0, le=SHARDS_MAX)]
    pass_length: Count = 0
    """Cursor distance of one pass. No shard is leased for a pass until the group has finished the one before; 0 = no
    such limit."""


class Shards(Message):
    """Worker -> broker: request a total of `num_wanted` data shards, and release `returned` with their cursors."""

    tag = 50
    num_wanted: Annotated[int, Field(ge=0, le=SHARDS_MAX)]
    returned: Cursor = {}
    num_shards: Annotated[int, Field(ge=0, le=SHARDS_MAX)] = 0
    """Number of shards that the data set has; 0 = the broker's `num_shards` setting."""
    groups: Annotated[tuple[ShardGroup, ...], Field(max_length=SHARD_GROUPS_MAX, fail_fast=True)] = ()
    """Divides `num_wanted` among ranges of shards."""
    data_sample: Fingerprints = {}
    """The length of a script's shared data set, and digests of a few rows. Never sent for private data."""


class ShardsLeased(Message):
    """Broker -> worker: all shards now leased to the worker, with their cursors. May be fewer than requested."""

    tag = 51
    shards: Cursor
    first_sample: Fingerprints = {}
    """The run's first `data_sample`, if the request had one."""


class AskSteps(Message):
    """Worker -> broker: request the next block of the run's step numbers, for `Learner.steps` and `Learner.epochs`.

    All numbers count the budget's unit, so that workers with different batch sizes share one counter.
    """

    tag = 66
    serial: Count
    """Counts this incarnation's requests. A repeated one gets the same block."""
    count: Count
    multiple: Annotated[int, Field(ge=1, le=COUNT_MAX)] = 1
    """The block ends at a multiple of this, so that no accumulation of gradients spans two workers."""
    done: Count = 0
    """The work of all workers so far, as far as this one knows. A lower counter moves up to it."""
    lead_max: Count = 0
    """A counter that is further ahead of `done` goes back to it."""
    end: Count = 0
    """The end of the numbers."""
    rate_share: NotNegative | None = None
    """The script's present learning rate, divided by the one with which it created the optimizer."""
    epoch: Count = 0
    """The epoch in which `done` lies, counted from 0."""
    used: StepsUsed = StepsUsed()
    """An earlier block that the worker has not begun is given out again."""
    period: Count = 0
    """The numbers in an epoch whose batches the workers divide, or 0. `multiple` counts from the start of each."""


class StepsGranted(Message):
    """Broker -> worker: the numbers from `first` to before `end`. None are left if the two are equal."""

    tag = 67
    first: Count
    end: Count
    peer_rate_share: NotNegative | None = None
    """The newest `rate_share` of a request, unless it was this worker's."""
    epochs_ended: Count = 0
    """The highest that a worker has reported in `StepsUsed`."""
    lane: Lane | None = None
    """For an outage before the next block."""
    origin: Count = 0
    """Where a run went on that release 0.14 had begun. That one read other rows for the numbers before."""


class ClaimBest(Message):
    """Worker -> broker: judge a score, or store it if it is the best, for `Learner.is_best`.

    Answered by OUTSCORED if an earlier `number` of the loop has a better score, or else by DONE. With private data,
    each site has its own.
    """

    tag = 73
    metric: ScoreName
    score: float
    """Lower is better, so that of a `max` metric is negated."""
    number: int | None = None
    """The step or epoch, if the script's loop has numbers."""
    is_tentative: bool = False
    """Whether the script has yet to save the model, so that the score is not stored."""


class Outscored(Message):
    """Broker -> worker: an earlier step or epoch has a better score."""

    tag = 74


class Report(Message):
    """Evaluator or worker -> broker: a metric of the global parameters at these versions. Answered by DONE."""

    tag = 52
    name: Annotated[str, Field(max_length=64)]
    value: float
    versions: dict[FragmentId, Version] = {}
    tokens: NotNegative = 0.0
    metrics: Metrics = {}
    """A worker's validation, or an evaluator's `num_examples`. From a worker, only this and `versions` are read."""
    settings: Annotated[dict[ScriptText, ScriptText], Field(max_length=SCRIPT_SETTINGS_MAX)] = {}
    """Instead of all that, once a script has joined: its arguments, optimizers, configs and files, without secrets."""


class Done(Message):
    """Broker -> client: the request was applied and stored."""

    tag = 53


class AskStatus(Versioned):
    """Client -> broker: request the run's status. Needs no session."""

    tag = 54
    reports_after: Count = 0
    """Return only reports with a higher `seq`."""
    wants_newest: bool = False
    """If the reports do not fit in one reply, return the newest. Otherwise the oldest come first, for pagination."""
    wants_record: bool = False
    """Include the run record."""
    telemetry_after: tuple[Count, Count] | None = None
    """Include telemetry, with the samples and the events after these two `seq`, and omit the heads' merge records."""
    process: ProcessReport | None = None
    """From `isles supervise`. The reply then describes only this process."""
    supervisor: Annotated[str, Field(pattern="^[0-9a-f]{0,64}$")] = ""
    """Random ID of the sender of `process`."""
    store_id: Annotated[str, Field(max_length=64)] = ""
    """The store of the run that `process` is about, if known. A broker with another store does not record it."""
    logs: LogBatch | None = None
    """The next lines of `process`."""


class Status(Versioned):
    """Broker -> client: the status of the run."""

    tag = 55
    run: Annotated[str, Field(max_length=64)]
    """Run name, or empty before initialisation."""
    broker_incarnation: Token
    uptime_seconds: NotNegative
    progress: Share
    """Completed fraction of the budget, or 1 once the run was stopped early or every site has spent its privacy
    budget.
    """
    num_parameters: Count = 0
    settings_epoch: Count = 0
    """Number of changes to the sync settings since the run began."""
    learners: Annotated[tuple[LearnerInfo, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)] = ()
    fragments: Annotated[tuple[VersionInfo, ...], Field(max_length=4096, fail_fast=True)] = ()
    has_buffers: bool = False
    """Whether the last of the fragments holds buffers, and is merged only when they change."""
    num_pending: dict[FragmentId, Count] = {}
    leases: Annotated[tuple[LeaseInfo, ...], Field(max_length=4096, fail_fast=True)] = ()
    reports: Annotated[tuple[ReportInfo, ...], Field(max_length=4096, fail_fast=True)] = ()
    totals: Totals = Totals()
    warnings: Annotated[tuple[WarningInfo, ...], Field(max_length=256, fail_fast=True)] = ()
    """Active alerts, oldest first."""
    unix: NotNegative = 0.0
    """The broker's Unix time in seconds. 0 if not given."""
    limits: Limits | None = None
    store: StoreInfo | None = None
    num_required: Count = 0
    """Live workers that the outer requires before merging. 0 means no minimum."""
    relays: Annotated[tuple[RelayInfo, ...], Field(max_length=RELAYS_MAX, fail_fast=True)] = ()
    """Relays seen since the broker started, sorted by name."""
    run_record: RunRecord | None = None
    """Set if requested and the run is initialised."""
    telemetry: Telemetry | None = None
    """Set if requested."""
    sync: SyncInfo | None = None
    """Set once a round has been committed under the present settings."""
    run_state: RunState | None = None
    """As in ALIVE."""
    sites: Annotated[tuple[SiteInfo, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)] = ()
    """The sites of a run with private data, sorted by name."""
    sites_awaited: Count = 0
    """As in WELCOME."""
    sites_needed: Annotated[tuple[Name, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)] = ()
    """The sites that have a key, or else a given weight, and have not spent a privacy budget."""
    sites_missing: Annotated[tuple[Name, ...], Field(max_length=LEARNERS_MAX, fail_fast=True)] = ()
    """Needed sites that are absent before the start. Afterwards, sites that lack merged work or were given up."""
    rollback: Rollback | None = None
    """The run's last rollback. `totals` include the work that it undid, and `progress` does not."""
    processes: Annotated[tuple[ProcessInfo, ...], Field(max_length=PROCESSES_MAX, fail_fast=True)] = ()
    """The workers and evaluators under `isles supervise`. Set if telemetry is requested."""
    outers: Annotated[tuple[ProcessInfo, ...], Field(max_length=PROCESSES_MAX, fail_fast=True)] = ()
    """The same for outers."""
    outer_failure: ProcessInfo | None = None
    """Set while the model is not final and no outer can run, if telemetry is requested or a supervisor asks."""
    best: BestValidation | None = None
    """Set once a finite validation loss has been reported."""
    early_stop: EarlyStop | None = None
    """Set while early stopping has ended the run."""
    ended_progress: Share | None = None
    """The completed fraction of the budget, while FINISH has ended the run."""
    ended_by_worker: NameOrNone = ""
    """The worker that sent that FINISH. Empty if an operator did."""
    store_id: Annotated[str, Field(max_length=64)] = ""
    """As `store` in WELCOME."""
    replaced_stores: Annotated[tuple[Token, ...], Field(max_length=REPLACED_STORES_MAX, fail_fast=True)] = ()
    """The stores of the earlier runs that this one replaces on purpose. Set if the run record is requested."""
    has_private_data: bool | None = None
    """Set for a supervisor once the run exists."""
    name: Annotated[str, Field(max_length=64)] = ""
    """The name that Compose's NEXT_RUN gave the run, if any."""
    script_settings: dict[ScriptText, tuple[ScriptText, ...]] = {}
    """The values that the workers have sent in `Report.settings`. Set with `telemetry`."""
    token_unit: TokenUnit = "tokens"
    """As in the run record."""

    @property
    def num_learners(self) -> int:
        """The workers that the run has had. Only the telemetry counts the archived ones."""
        recorded = self.telemetry.learners if self.telemetry else ()
        return max(len(self.learners), sum(one.num_learners for one in recorded))

    @property
    def has_ended(self) -> bool:
        """Whether training is over, for any reason. The last merges may still follow: see `run_state`."""
        return self.progress >= 1

    @property
    def shown_progress(self) -> float:
        """`progress`, or the fraction at which the run was stopped early."""
        if self.ended_progress is not None:
            return self.ended_progress
        return self.progress if self.early_stop is None else self.early_stop.progress


class Pardon(Message):
    """Operator -> broker: end a worker's quarantine. Answered by DONE, even if it was not quarantined."""

    tag = 56
    learner: Name


class RaiseBudget(Message):
    """Operator -> broker: set a larger budget in the same unit. Answered by DONE. Idempotent.

    The same budget reopens a run that FINISH has ended.
    """

    tag = 57
    budget: Budget


class LowerBudget(Message):
    """Operator -> broker: compress the rest of the schedule. Answered by DONE. Idempotent.

    It reopens a run that FINISH has ended.
    """

    tag = 64
    amount: Count = 0
    """The new budget, in the run's unit."""
    cooldown: Share = 0.0
    """Instead of `amount`: train on for this fraction of the work done, within the budget, while the rate falls."""


class ChangeRate(Message):
    """Operator -> broker: set the built-in trainer's peak learning rate. Answered by DONE. Idempotent."""

    tag = 59
    learning_rate: Positive


class Finish(Message):
    """Operator or worker -> broker: end the run short of its budget, unless it has ended. Answered by DONE.

    It is idempotent. A worker cannot end a run with private data.
    """

    tag = 62


class ConstrainedFragment(Part):
    """The uploaded parameters of one fragment, with their digest as in `VersionInfo`."""

    fragment: FragmentId
    parameters_digest: Digest
    parameters: BlobRef


class Constrain(Message):
    """Worker -> broker: make the final model, with the script's constraints applied, the run's. Answered by DONE.

    The first one wins. It lists only the fragments that differ from `final_versions`.
    """

    tag = 80
    final_versions: Annotated[tuple[Version, ...], Field(max_length=4096, fail_fast=True)]
    fragments: Annotated[tuple[ConstrainedFragment, ...], Field(max_length=4096, fail_fast=True)] = ()


# -------------------------------------------------------------------------------------------------------------- relays


class Receipt(Message):
    """Relay -> worker, in reply to OFFER: the payload is durable at the relay and need not be resent.

    Unlike ACCEPTED, this is not final. The contribution stays open until the home broker replies.
    """

    tag = 70
    id: ContributionId


class RelayBeat(Message):
    """Relay -> broker: heartbeat with relay statistics. Answered by RELAY_ALIVE."""

    tag = 71
    facts: RelayFacts = RelayFacts()
    keys_digest: Annotated[str, Field(max_length=64)] = ""
    """Digest of the relay's copy of the allow-list. Empty if it has none."""
    closed_ports: Endpoints = ()
    """As in PROGRESS."""
    logs: LogBatch | None = None
    """The relay's own next lines."""


PortReport = Progress | Upload | RelayBeat


class RelayAlive(Message):
    """Broker -> relay: acknowledges RELAY_BEAT, and carries the allow-list if it has changed."""

    tag = 72
    keys_digest: Annotated[str, Field(max_length=64)] = ""
    """Digest of the allow-list. Empty if the broker does not authenticate clients."""
    keys: Annotated[tuple[KeyInfo, ...], Field(max_length=ALLOWED_MAX, fail_fast=True)] | None = None
    """The full allow-list, or None if the relay's copy is current."""


# --------------------------------------------------------------------------------------------- notifications and errors


class Hint(Message):
    """Broker -> clients: a best-effort notification. Interested clients request the details.

    To outers, on the control channel and with a `seq` of 0:

    contribution: a contribution to `fragment` is pending
    version: `version` is the new head of `fragment`

    To all clients, on the events channel:

    request: `learner` has opened a round of `fragment` on head `version`, so the other workers should contribute
    settled: a contribution of `learner` to `fragment` was rejected
    initialised: the run record was created
    report: a metric was reported
    beat: keepalive, sent every few seconds so that gaps in `seq` are detected
    """

    tag = 60
    broker_incarnation: Token
    seq: Count
    kind: Literal["contribution", "version", "request", "settled", "initialised", "report", "beat"]
    fragment: FragmentId = 0
    version: Version = 0
    learner: Annotated[str, Field(max_length=64)] = ""


ErrorCode = Literal[
    "bad-message",  # malformed message, or not allowed on this channel or for this role
    "unknown-session",  # no such session: send HELLO
    "unknown-upload",  # no such transfer (its ID is in `request`): repeat the request that started the upload
    "not-initialised",  # the run has no record yet: wait, or send INIT
    "not-found",  # no such blob, fragment or version
    "conflict",  # the ID is already used for different content
    "damaged",  # digest mismatch, or a corrupt store entry
    "broken-rule",  # protocol violation
    "too-large",  # exceeds the limit given in the text
    "protocol",  # the client has another release
    "run",  # the broker serves a different run
    "manifest",  # the model does not match the run's
    "settings",  # an explicitly set setting differs from the run's
    "denied",  # the client's key does not authorise the request
    "quarantined",  # too many contributions of this worker were rejected in a row
    "retired",  # a relayed message comes from an incarnation that has been replaced
    "internal",  # internal broker error
]

REFUSALS: Final = frozenset({"protocol", "run", "manifest", "settings", "denied", "quarantined"})
"""Error codes that are fatal to a client, since an unchanged retry cannot succeed."""


class Error(Versioned):
    """Broker -> client: a request failed. `text` gives the cause and the remedy."""

    tag = 61
    code: ErrorCode
    text: AdviceText
    is_harmless: bool = False
    """The request was a late copy, as from a relay that its worker bypassed in an outage. Nothing is lost."""


MESSAGES: Final[dict[int, type[Message]]] = {
    cls.tag: cls
    for cls in (
        Hello, Welcome, Init, Initialised, Progress, Alive, Leave,
        Offer, Grant, Accepted, Expired, Merged, Rejected, Fenced, RetryAfter, Upload, Stored,
        Chunk, Credit, Fetch,
        AskVersion, VersionReply, NewVersion, AskHeads, Heads, AskHistory, History,
        Lease, Leased, List, Listing, Settle, Settled, Commit, Committed, Stale, Checkpoint,
        Shards, ShardsLeased, AskSteps, StepsGranted, ClaimBest, Outscored,
        Report, Done, AskStatus, Status, Pardon, RaiseBudget, ChangeRate,
        Hint, Error, Finish, Constrain, LowerBudget, OtherRelease,
        Receipt, RelayBeat, RelayAlive,
    )
}  # fmt: skip


def pack(message: Message) -> bytes:
    """Serialise a message header, omitting fields that have their default value."""
    fields = message.model_dump(mode="python", exclude_defaults=True)
    if isinstance(message, Versioned):
        fields["release"] = message.release
    packed: bytes = msgpack.packb([message.tag, fields])
    return packed


def pack_for_wire(message: Message) -> bytes:
    """Serialise a header for a process of this release, or for any if it is `Versioned`. Never store the result."""
    header = pack(message)
    return header if isinstance(message, Versioned) else compress(header, _DICTIONARY)


_FREQUENT: Final[tuple[type[Part], ...]] = (
    Heads, Head, LearnerInfo, Listing, Commit, MergeRecord, MergeInput, LearnerStats, AskSteps, StepsGranted, Shards,
    Lane, StepsUsed,
    Alive, Workload, RunState, Scaling, Progress, LearnerReport, SyncCosts, Timing, Hint, Credit, Fetch,
    NewVersion, VersionInfo, SyncChoices, Row, Offer, Contribution, BlobRef,
)  # fmt: skip
_DICTIONARY: Final = b"".join(
    map(msgpack.packb, dict.fromkeys(name for part in _FREQUENT for name in part.model_fields))
)
"""For compression: the field names of the messages of each round and heartbeat."""


def unpack(header: bytes | memoryview) -> Message:
    """Parse and validate a message header, in either form. Raises MessageError for any invalid input."""
    header = expand(header, _DICTIONARY)
    if len(header) > HEADER_BYTES_MAX:
        raise MessageError(f"a header of {len(header)} bytes is over the limit of {HEADER_BYTES_MAX}")
    tally = _ValueCounter()
    try:
        outer: Any = msgpack.unpackb(
            header,
            use_list=False,
            strict_map_key=False,
            raw=False,
            max_array_len=ARRAY_VALUES_MAX,
            max_map_len=MAP_ENTRIES_MAX,
            list_hook=tally.take_array,
            object_hook=tally.take_map,
        )
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise MessageError(f"a header of {len(header)} bytes is not valid msgpack: {type(error).__name__}") from error
    if not (isinstance(outer, tuple) and len(outer) == 2 and type(outer[0]) is int and isinstance(outer[1], dict)):
        raise MessageError("a header is not the pair (tag, fields)")
    cls = MESSAGES.get(outer[0])
    if cls is None:
        raise MessageError(f"tag {outer[0]} is unknown in isles {RELEASE}")
    try:
        if issubclass(cls, Versioned) and not is_own_release(_label(outer[1], "release")):
            return _other_release(outer[1])
        return cls.model_validate(outer[1], strict=True)
    except (ValidationError, RecursionError) as error:
        raise MessageError(f"{cls.__name__}: {_first_fault(error)}") from error


def _other_release(fields: dict[Any, Any]) -> OtherRelease:
    """Read only who sent a message, since another release's other fields may be invalid here."""
    sender = fields["process"] if isinstance(fields.get("process"), dict) else fields  # as a supervisor reports
    return OtherRelease(
        request=fields.get("request", 0),
        release=_label(fields, "release") or UNSTATED,
        role=_label(sender, "role"),
        id=_label(sender, "id") or _label(sender, "learner"),
        region=_label(sender, "region") or ("local" if "role" in sender else ""),
    )


def _label(fields: dict[Any, Any], name: str) -> str:
    text = fields.get(name)
    return printable(text[:LABEL_MAX])[:LABEL_MAX] if isinstance(text, str) else ""


class _ValueCounter:
    """Counts values while a header is parsed, and aborts before they can exhaust memory."""

    def __init__(self) -> None:
        self._num_values = 0

    def take_array(self, array: tuple[Any, ...]) -> tuple[Any, ...]:
        self._add(1 + len(array))
        return array

    def take_map(self, fields: dict[Any, Any]) -> dict[Any, Any]:
        self._add(MAP_VALUES + len(fields))
        return fields

    def _add(self, num: int) -> None:
        self._num_values += num
        if self._num_values > HEADER_VALUES_MAX:
            raise MessageError(f"a header holds more than {HEADER_VALUES_MAX} values")


def _first_fault(error: Exception) -> str:
    if not isinstance(error, ValidationError):
        return type(error).__name__
    fault = error.errors(include_url=False, include_input=False, include_context=False)[0]
    return f"{place_of(fault['loc'])}: {fault['msg'][:200]}"
