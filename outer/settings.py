"""The `outer` settings section.

Merge and optimizer settings apply to the whole run and are stored in the run record instead.
"""

from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from isles.outer.screening.outliers import DEFAULT_LIMITS, Limits
from isles.proto.config.timeouts import timeout_errors, times_of
from isles.proto.config.traits import Flag
from isles.proto.messages import LEARNERS_MAX
from isles.proto.run.ids import NAME_LENGTH_MAX, Name, is_name
from isles.proto.run.record import NotNegative, Positive, RunRecord, Share
from isles.proto.transport.address import DEFAULT_BROKER, BrokerAddress

CONSECUTIVE_CLIPS_MAX: Final = 1000
"""Upper bound on the consecutive clips setting. Larger values are effectively unlimited."""
FACTOR_MIN: Final = 2.0
"""Minimum norm factor. Neither of two samples exceeds twice their median, so a lone learner is never an outlier."""

CHECKPOINT_VERSIONS_MAX: Final = 2048
"""Half of the 4096 updates that the broker allows between a checkpoint and the head before it refuses commits."""


class OuterSettings(BaseModel):
    """Connection, timeout, cache and screening settings of one outer process."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    broker: BrokerAddress = Field(
        default=DEFAULT_BROKER,
        description="Broker address, tcp://HOST:PORT. The broker uses three ports.",
    )
    key: Path | None = Field(
        default=None,
        description="Key file for this process, created by `isles keys`. Omit it if the broker has no keys.",
    )
    id: Annotated[str, Field(max_length=NAME_LENGTH_MAX)] = Field(
        default="",
        description="ID of this outer. It immediately replaces an earlier outer with the same ID. If empty, the host "
        "name with a random suffix is used.",
    )
    run: Annotated[str, Field(max_length=NAME_LENGTH_MAX)] = Field(
        default="", description="Name of the run to merge. If empty, any run is accepted."
    )
    region: Name = Field(default="local", description="Region name shown in status output.")
    require_learners: Annotated[int, Field(ge=0, le=LEARNERS_MAX), Flag()] = Field(
        default=0,
        description="Pause merging while fewer than this many workers are live. 0 disables the check.",
    )
    list_seconds: Positive = Field(
        default=2.0, description="Maximum interval between polls for a fragment's contributions, in seconds."
    )
    record_seconds: Positive = Field(
        default=30.0,
        description="Maximum interval between polls for the start of the run, in seconds. Matters only if the "
        "broker's notification is lost.",
    )
    join_timeout_seconds: Positive = Field(
        default=120.0, description="Time to wait for the broker at startup, in seconds."
    )
    lost_seconds: Positive = Field(
        default=10.0, description="Time without a message after which the broker is reported as lost, in seconds."
    )
    stop_seconds: Positive = Field(
        default=10.0,
        description="Time without progress after which a shutdown abandons its merges and checkpoints, in seconds.",
    )
    checkpoint_versions: Annotated[int, Field(ge=1, le=CHECKPOINT_VERSIONS_MAX)] | None = Field(
        default=None,
        description="Number of versions between checkpoints of a fragment. The store keeps the payloads since the "
        "last checkpoint, and a new outer recomputes those versions. If unset, 4 to 16, by measured cost.",
    )
    checkpoint_bytes: Annotated[int, Field(ge=0)] = Field(
        default=1 << 30,
        description="Payload bytes per fragment that trigger a checkpoint before checkpoint_versions is reached. The "
        "effective value is at least the size of the fragment's state.",
    )
    state_cache_bytes: Annotated[int, Field(ge=0)] | None = Field(
        default=None,
        description="Memory for fragment states, in bytes (12 per parameter). The excess spills to disk. If unset, it "
        "follows the spare memory. Both caches shrink if less memory is available.",
    )
    payload_cache_bytes: Annotated[int, Field(ge=0)] = Field(
        default=512 << 20,
        description="Memory for payloads awaiting a merge, in bytes. Payloads that do not fit are fetched again.",
    )
    clip_factor: NotNegative = Field(
        default=DEFAULT_LIMITS.clip_factor,
        description="Clip a delta to this multiple of the fragment's baseline norm. 0 disables clipping.",
    )
    reject_factor: NotNegative = Field(
        default=DEFAULT_LIMITS.reject_factor,
        description="Reject a delta above this multiple of the fragment's baseline norm. 0 disables the check.",
    )
    max_consecutive_clips: Annotated[int, Field(ge=0, le=CONSECUTIVE_CLIPS_MAX)] = Field(
        default=DEFAULT_LIMITS.max_consecutive_clips,
        description="Number of consecutive clips allowed per worker and fragment before the next oversized delta is "
        "rejected. 0 disables the limit.",
    )
    weight_factor: NotNegative | None = Field(
        default=None,
        description="Cap a worker's weight and throughput at this multiple of the median. 0 disables the cap. "
        f"If unset, it is {DEFAULT_LIMITS.weight_factor:g}, and a new run raises it for a worker with quicker steps.",
    )
    max_token_rate_ratio: NotNegative = Field(
        default=DEFAULT_LIMITS.max_token_rate_ratio,
        description="Reject a contribution if the worker's reported token total implies more than this multiple of "
        "the median throughput. 0 disables the check.",
    )
    max_negative_cosine: Share = Field(
        default=DEFAULT_LIMITS.max_negative_cosine,
        description="Reject a delta if its cosine to the sum of the others in its round is below minus this value. 1 "
        "disables the check. Use 0.25 only if all workers sample the same data.",
    )
    scratch_dir: Annotated[str, Field(max_length=4096)] = Field(
        default="",
        description="Directory for states that spill to disk; it should not be memory-backed. If empty, the system's "
        "temporary directory is used.",
    )

    @field_validator("id", "run")
    @classmethod
    def _check_name(cls, name: str) -> str:
        if name and not is_name(name):
            raise ValueError(
                f"{name!r} is not a valid name. Use up to {NAME_LENGTH_MAX} lower-case letters, digits, dots, "
                "dashes and underscores, starting and ending with a letter or digit"
            )
        return name

    @model_validator(mode="after")
    def _check(self) -> Self:
        if wrong := timeout_errors(times_of("outer", self)):
            raise ValueError(wrong[0])
        if 0 < self.clip_factor < FACTOR_MIN or 0 < self.reject_factor < max(FACTOR_MIN, self.clip_factor):
            raise ValueError(
                f"invalid outer.clip_factor = {self.clip_factor:g} and outer.reject_factor = "
                f"{self.reject_factor:g}. Each must be 0 or at least {FACTOR_MIN:g}, and a non-zero reject_factor "
                "must be at least clip_factor"
            )
        return self

    @property
    def limits(self) -> Limits:
        """The outlier detection thresholds."""
        return Limits(
            clip_factor=self.clip_factor,
            reject_factor=self.reject_factor,
            max_consecutive_clips=self.max_consecutive_clips,
            weight_factor=DEFAULT_LIMITS.weight_factor if self.weight_factor is None else self.weight_factor,
            max_token_rate_ratio=self.max_token_rate_ratio,
            max_negative_cosine=self.max_negative_cosine,
        )

    def limits_for(self, record: RunRecord) -> Limits:
        """Return the thresholds for a run. A given `weight_factor` caps every weight."""
        return replace(self.limits, credits_speed=not record.sync.bounded_influence and self.weight_factor is None)

    def named(self, host: str, token: str) -> Self:
        """Return these settings with an ID, generated from `host` and the random `token` if none is set."""
        return self if self.id else self.model_copy(update={"id": default_name(host, token)})


def default_name(host: str, incarnation: str) -> str:
    """Return `outer-HOST-abcdef`, omitting the host if it would make the name invalid."""
    ending = incarnation[:6]
    short = host.split(".", maxsplit=1)[0].lower()[: NAME_LENGTH_MAX - len("outer--") - len(ending)]
    name = f"outer-{short}-{ending}"
    return name if is_name(name) else f"outer-{ending}"
