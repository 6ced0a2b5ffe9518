"""Settings of the broker's state machine: limits, leases and retention."""

from typing import Annotated, Final, NamedTuple, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from isles.proto.config.timeouts import timeout_errors, times_of
from isles.proto.config.traits import Flag
from isles.proto.messages import BASE_CREDIT_CHUNKS, COUNT_MAX, LEARNERS_MAX, SHARDS_MAX, Limits, Role
from isles.proto.rules.sizing import STATE_PARTS, ModelSize, blob_bytes_bound
from isles.proto.run.sites import BY_EXAMPLES, parse_site_weights

Seconds = Annotated[float, Field(gt=0, le=86_400, allow_inf_nan=False)]
Bytes = Annotated[int, Field(ge=1, lt=2**53)]

VERSIONS_KEPT_MIN: Final = 2
"""Lets a learner that is slightly behind fetch one update instead of the full state."""


BLOB_BYTES: Final = 4 << 30
UNUSED_BYTES: Final = 64 << 30
"""The lowest values of the limits that follow the model."""


class SizeLimits(NamedTuple):
    """The effective values, in bytes, of the settings that follow the model."""

    blob: int
    open_per_client: int
    unused_per_key: int


class RoutingSettings(BaseModel):
    """Limits, lease periods and retention enforced by the router."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    heartbeat_seconds: Seconds = Field(
        default=1.0, description="Interval between a worker's PROGRESS heartbeats, in seconds."
    )
    learner_lease_seconds: Seconds = Field(
        default=10.0, description="Silence after which a worker is no longer live, in seconds."
    )
    outer_lease_seconds: Seconds = Field(
        default=3.0, description="Time without a lease renewal after which an outer may be replaced, in seconds."
    )
    session_idle_seconds: Seconds = Field(
        default=120.0, description="Idle time after which a session is dropped, in seconds."
    )
    beat_seconds: Seconds = Field(default=2.0, description="Keepalive interval on the events channel, in seconds.")
    flush_seconds: Seconds = Field(
        default=2.0, description="Interval between writes of counters to the store, in seconds."
    )
    versions_kept: Annotated[int, Field(ge=VERSIONS_KEPT_MIN, le=100_000)] = Field(
        default=8, description="Age that a checkpoint must reach before older data is deleted, in versions."
    )
    rollback_points: Annotated[int, Field(ge=0, le=100)] | None = Field(
        default=None,
        description="Number of earlier states kept for `isles rollback`, within a quarter of the free space. If "
        "unset, the default that the run has stored: 10 in a new one.",
    )
    early_stopping_patience: Annotated[Annotated[int, Field(ge=0, le=1_000_000)] | None, Flag()] = Field(
        default=None,
        description="End the run, and keep its best model, after this many epochs or tenths of the budget, whichever "
        "are shorter, without a lower validation loss. 0 turns that off. If unset, the run keeps its last value.",
    )
    num_shards: Annotated[int, Field(ge=1, le=SHARDS_MAX)] = Field(
        default=1024, description="Number of data shards for workers that do not state their data set's shard count."
    )
    min_sites: Annotated[int, Field(ge=0, le=LEARNERS_MAX), Flag()] = Field(
        default=0,
        description="With private data: number of sites that must have joined before training starts. 0 waits for "
        "every site that has a key.",
    )
    spare_keys: str = Field(
        default="",
        description="With private data: names of worker keys that no site is expected to use, separated by commas.",
    )
    site_weights: Annotated[str, Flag()] = Field(
        default=BY_EXAMPLES,
        description="With private data: how much each site counts. One of examples, equal, or a list such as "
        "north=2,south=1.",
    )
    max_site_slowdown: Annotated[float, Field(ge=1, le=1000), Flag()] = Field(
        default=10.0,
        description="With private data: largest factor by which a fast site is slowed to keep to its share of the "
        "steps. With 1, no site waits.",
    )
    site_absence_seconds: Annotated[float, Field(gt=0, allow_inf_nan=False)] = Field(
        default=3600.0,
        description="With private data: absence after which a site leaves the weights, the validation mean and the "
        "wait for the end until it returns, in seconds.",
    )
    chunk_bytes: Annotated[int, Field(ge=4096, le=16 << 20)] = Field(
        default=2 << 20, description="Payload size of one chunk, in bytes."
    )
    credit_chunks: Annotated[int, Field(ge=1, le=1024)] = Field(
        default=32,
        description="Maximum number of chunks in flight per transfer. A sender uses what its link needs, and more "
        "than 4 only while the broker has memory to spare.",
    )
    blob_bytes_max: Bytes | None = Field(
        default=None,
        description="Maximum size of one payload, in bytes. If unset, the run's largest fragment, and at least 4 GiB.",
    )
    stored_bytes_max: Bytes | None = Field(
        default=None,
        description="Maximum total size of stored payloads, in bytes. The last 5 % is reserved for outers. If "
        "unset, only disk space limits the store.",
    )
    disk_free_bytes_min: Annotated[int, Field(ge=0)] = Field(
        default=256 << 20, description="Free disk space below which uploads wait, in bytes."
    )
    uploads_per_client_max: Annotated[int, Field(ge=1, le=4096)] = Field(
        default=32, description="Maximum number of open uploads per client."
    )
    open_bytes_per_client_max: Bytes | None = Field(
        default=None,
        description="Maximum total size of one client's open uploads, in bytes. If unset, twice the payload limit, "
        "and at least 8 GiB.",
    )
    downloads_per_client_max: Annotated[int, Field(ge=1, le=4096)] = Field(
        default=64, description="Maximum number of open downloads per client."
    )
    sessions_max: Annotated[int, Field(ge=1, le=65_536)] = Field(
        default=4096, description="Maximum number of open sessions."
    )
    flight_bytes_max: Bytes = Field(
        default=1 << 30,
        description="Memory for in-flight payloads, in bytes: half for uploads and half for downloads. It is "
        "divided among the key names in the allow-list, with at least one chunk each.",
    )
    window_bytes_per_client_max: Bytes = Field(
        default=64 << 20,
        description="Data in flight to one client, in bytes, above which further downloads get one chunk at a time.",
    )
    sessions_per_key_max: Annotated[int, Field(ge=1, le=65_536)] = Field(
        default=1024, description="Maximum number of open sessions per key name."
    )
    learners_per_key_max: Annotated[int, Field(ge=1, le=LEARNERS_MAX)] = Field(
        default=1024,
        description="Maximum number of workers per key name that are live, were seen within three hours, or have "
        "pending work.",
    )
    uploads_per_key_max: Annotated[int, Field(ge=1, le=1 << 20)] = Field(
        default=8192, description="Maximum number of open uploads per key name."
    )
    downloads_per_key_max: Annotated[int, Field(ge=1, le=1 << 20)] = Field(
        default=16_384, description="Maximum number of open downloads per key name."
    )
    unused_bytes_per_key_max: Bytes | None = Field(
        default=None,
        description="Maximum size of not yet referenced payloads, such as initial weights, per key name, in bytes. "
        "If unset, four times the run's parameters, and at least 64 GiB.",
    )
    unused_blobs_per_key_max: Annotated[int, Field(ge=1, le=1 << 20)] = Field(
        default=16_384,
        description="Maximum number of not yet referenced payloads per key name. Each costs memory and a file, "
        "however small it is.",
    )
    figures_bytes_per_key_max: Bytes = Field(
        default=256 << 20,
        description="Maximum size of reported metrics per key name and run, in bytes. Metrics are never deleted.",
    )
    starts_per_key_max: Annotated[int, Field(ge=1, le=1 << 40)] = Field(
        default=1_000_000,
        description="Maximum number of process starts per key name and run. Each is recorded permanently to fence "
        "the previous one.",
    )
    offers_per_minute_max: Annotated[int, Field(ge=1, le=1 << 30)] = Field(
        default=30_000, description="Maximum number of contribution offers per minute from one authenticated worker."
    )
    relay_limit_factor: Annotated[int, Field(ge=1, le=4096)] = Field(
        default=64,
        description="Multiplier on the per-client and per-key transfer limits for a relay, which serves a whole "
        "region.",
    )
    quarantine_rejections: Annotated[int, Field(ge=0, le=1_000_000)] = Field(
        default=3, description="Number of consecutive rejections that quarantine a worker. 0 disables quarantine."
    )
    quarantine_seconds: Annotated[float, Field(gt=0, le=31_536_000, allow_inf_nan=False)] = Field(
        default=600.0, description="Duration of a worker's quarantine, in seconds."
    )
    upload_idle_seconds: Seconds = Field(
        default=60.0, description="Idle time after which an upload is dropped, in seconds."
    )
    unused_blob_seconds: Seconds = Field(
        default=600.0,
        description="Time after which an uploaded but unreferenced blob is deleted, in seconds. It does not run while "
        "the rest of version 0 or of the same checkpoint arrives.",
    )
    retry_seconds: Annotated[float, Field(gt=0, le=3600)] = Field(
        default=1.0, description="Delay before a client may retry a deferred request, in seconds."
    )

    @field_validator("site_weights")
    @classmethod
    def _check_site_weights(cls, text: str) -> str:
        text = text.strip().lower()
        parse_site_weights(text)
        return text

    @model_validator(mode="after")
    def _check(self) -> Self:
        if wrong := timeout_errors(times_of("broker", self)):
            raise ValueError(wrong[0])
        blob_bytes = self.blob_bytes_max or BLOB_BYTES
        if self.open_bytes_per_client_max is not None and self.open_bytes_per_client_max < blob_bytes:
            raise ValueError(
                f"open_bytes_per_client_max = {self.open_bytes_per_client_max} is under blob_bytes_max = "
                f"{blob_bytes}, so the largest payload could not be uploaded: raise the first or lower the "
                "second"
            )
        if self.flight_bytes_max < 4 * self.base_credit_bytes:
            raise ValueError(
                f"flight_bytes_max = {self.flight_bytes_max} is too small for two transfers in each direction with "
                f"{self.base_credit_bytes} bytes in flight each: lower chunk_bytes or raise flight_bytes_max"
            )
        return self

    def size_limits(self, size: ModelSize | None) -> SizeLimits:
        """Fill in the unset limits. Until a run gives the model's size, only the store's space bounds version 0."""
        blob = unused = COUNT_MAX
        if size is not None:
            blob = max(BLOB_BYTES, size.blob_bytes)
            unused = max(UNUSED_BYTES, (STATE_PARTS + 1) * blob_bytes_bound(size.num_values))  # checkpoints, updates
        blob = self.blob_bytes_max or blob
        return SizeLimits(
            blob, self.open_bytes_per_client_max or 2 * max(BLOB_BYTES, blob), self.unused_bytes_per_key_max or unused
        )

    @property
    def base_credit_bytes(self) -> int:
        """Credit of a transfer when no memory is spare."""
        return min(self.credit_chunks, BASE_CREDIT_CHUNKS) * self.chunk_bytes

    @property
    def credit_pool_bytes(self) -> int:
        """Bytes in flight in one direction above which transfers get only the base credit: half of its memory."""
        return self.flight_bytes_max // 4

    def credit_bytes(self, num_clients: int) -> int:
        """Return the most credit that each of `num_clients` gets while all of them transfer."""
        share = self.credit_pool_bytes // max(1, num_clients)
        return max(self.base_credit_bytes, min(share, self.credit_chunks * self.chunk_bytes))

    def times(self, role: Role) -> int:
        """Return the multiplier on per-client and per-key limits for this role."""
        return self.relay_limit_factor if role == "relay" else 1

    @property
    def has_object_store(self) -> bool:
        """Whether the broker's disk only caches the payloads."""
        return False

    @property
    def limits(self) -> Limits:
        """The settings advertised to clients."""
        return Limits(
            chunk_bytes=self.chunk_bytes,
            credit_chunks=self.credit_chunks,
            heartbeat_seconds=self.heartbeat_seconds,
            learner_lease_seconds=self.learner_lease_seconds,
            outer_lease_seconds=self.outer_lease_seconds,
            has_object_store=self.has_object_store,
            blob_bytes_max=self.blob_bytes_max or 0,
            unused_bytes_max=self.unused_bytes_per_key_max or 0,
        )
