"""Consistency checks between timeouts.

A process knows its own settings, this package's constants and the broker limits from WELCOME; `isles up` knows all
settings. A relation is checked when both of its values are known. Values are in seconds, and 0 disables a limit.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

from pydantic import BaseModel

from isles.proto.client import protocol
from isles.proto.errors import ConfigError
from isles.proto.messages import Limits
from isles.proto.run.presets import QUORUM_MAX
from isles.proto.run.record import SyncSettings

SUFFIXES: Final = ("_seconds", "_seconds_min", "_seconds_max")
"""Name suffixes of settings that are durations."""

HEARTBEAT_SECONDS: Final = 5.0
"""Interval between transport heartbeats."""
HEARTBEAT_TIMEOUT_SECONDS: Final = 30.0
"""Silence after which a connection is closed. A heartbeat reply waits behind a whole frame, normally one second on a
slow link (`isles.proto.client.window`). If a link suddenly slows to 1 Mbit/s, 2 MiB take 17 s.
"""

CONSTANTS: Final[Mapping[str, float]] = {
    "client.retry_seconds": protocol.RETRY_SECONDS,
    "client.join_retry_seconds_max": protocol.JOIN_RETRY_SECONDS_MAX,
    "client.stall_seconds": protocol.STALL_SECONDS,
    "transport.heartbeat_seconds": HEARTBEAT_SECONDS,
    "transport.heartbeat_timeout_seconds": HEARTBEAT_TIMEOUT_SECONDS,
}
"""Fixed timeouts, known to every process."""


class _Logger(Protocol):
    """Subset of the logger interface, declared here to avoid importing a module that does I/O."""

    def info(self, event: str, **fields: Any) -> Any: ...
    def warning(self, event: str, **fields: Any) -> Any: ...


@dataclass(frozen=True, slots=True)
class Relation:
    """`longer` must be at least `factor` times `shorter`."""

    longer: str
    shorter: str
    why: str
    """Consequence of a violation, phrased to follow "so" in the message."""
    factor: float = 1.0
    is_required: bool = True
    """Whether a violation is an error. Otherwise it may be intended, and only logs a warning."""

    def is_satisfied(self, seconds: Mapping[str, float]) -> bool:
        """Check the relation. It passes if either value is unknown or `longer` is disabled."""
        longer, shorter = seconds.get(self.longer), seconds.get(self.shorter)
        return not longer or shorter is None or longer >= self.factor * shorter

    def describe_violation(self, seconds: Mapping[str, float]) -> str:
        """Describe the violation and its remedy."""
        times = "" if self.factor == 1 else f"{self.factor:g} times "
        remedies = [
            text
            for text, name in (("raise the first", self.longer), ("lower the second", self.shorter))
            if not is_constant(name)
        ]
        return (
            f"{self.longer} = {seconds[self.longer]:g} s is under {times}{self.shorter} = {seconds[self.shorter]:g} s, "
            f"so {self.why}: {' or '.join(remedies)}"
        )


CONSTANT_PREFIXES: Final = ("client.", "learner.", "transport.")
"""Name prefixes of timeouts that are not configurable."""


def is_constant(name: str) -> bool:
    return name.startswith(CONSTANT_PREFIXES)


_KILLED: Final = "a process could be killed while submitting its remaining work"
_STALLED: Final = "a normal wait could stop the run as stalled"
_NO_RETRY: Final = "there is little time to retry if the broker starts late"

RELATIONS: Final[tuple[Relation, ...]] = (
    # broker timeouts
    Relation(
        "broker.learner_lease_seconds",
        "broker.heartbeat_seconds",
        "one lost heartbeat could expire a healthy worker",
        factor=3,
    ),
    Relation(
        "broker.session_idle_seconds", "broker.learner_lease_seconds", "a session could end before its worker's lease"
    ),
    Relation(
        "broker.session_idle_seconds", "broker.outer_lease_seconds", "a session could end before its outer's lease"
    ),
    Relation("broker.learner_lease_seconds", "broker.tick_seconds", "lease expiry would be detected late", factor=2),
    Relation("broker.outer_lease_seconds", "broker.tick_seconds", "lease expiry would be detected late", factor=2),
    Relation(
        "broker.outer_lease_seconds",
        "client.retry_seconds",
        "one lost message could cost an outer its lease",
        factor=2,
    ),
    Relation(
        "broker.upload_idle_seconds",
        "client.stall_seconds",
        "an upload could be dropped before its sender retries",
        factor=2,
    ),
    Relation(
        "broker.unused_blob_seconds",
        "broker.upload_idle_seconds",
        "a blob may be deleted while a related blob is still uploading",
        is_required=False,
    ),
    # client timeouts
    Relation(
        "transport.heartbeat_timeout_seconds",
        "transport.heartbeat_seconds",
        "one lost heartbeat could end a healthy connection",
        factor=3,
    ),
    Relation(
        "learner.lost_seconds",
        "broker.heartbeat_seconds",
        "a healthy broker would count as lost between heartbeats",
    ),
    Relation(
        "outer.lost_seconds",
        "outer.list_seconds",
        "a healthy broker could count as lost between polls",
        factor=1.5,
    ),
    Relation(
        "evaluator.record_timeout_seconds",
        "evaluator.join_timeout_seconds",
        "the wait for the run record would be shorter than the wait for the broker that precedes it",
    ),
    Relation("worker.join_timeout_seconds", "client.join_retry_seconds_max", _NO_RETRY, is_required=False),
    Relation("outer.join_timeout_seconds", "client.join_retry_seconds_max", _NO_RETRY, is_required=False),
    Relation("evaluator.join_timeout_seconds", "client.join_retry_seconds_max", _NO_RETRY, is_required=False),
    Relation(
        "worker.join_timeout_seconds",
        "broker.retry_seconds",
        "a worker would give up the first time the broker asks it to retry",
        is_required=False,
    ),
    Relation(
        "worker.drain_timeout_seconds",
        "sync.grace_max_seconds",
        "a worker may exit before its last contribution is merged",
        is_required=False,
    ),
    Relation(
        "worker.drain_timeout_seconds",
        "broker.outer_lease_seconds",
        "a worker may exit before a failed outer is replaced",
        is_required=False,
    ),
    # `isles up` timeouts
    Relation("up.drain_seconds", "worker.drain_timeout_seconds", _KILLED),
    Relation("up.drain_seconds", "evaluator.final_timeout_seconds", _KILLED),
    Relation("up.stall_seconds", "sync.grace_max_seconds", _STALLED),
    Relation("up.stall_seconds", "broker.learner_lease_seconds", _STALLED),
    Relation("up.stall_seconds", "broker.outer_lease_seconds", _STALLED),
)


def times_of(section: str, settings: BaseModel) -> dict[str, float]:
    """Return the durations in a settings section, in seconds, keyed by dotted name."""
    return {
        f"{section}.{name}": float(getattr(settings, name))
        for name in type(settings).model_fields
        if name.endswith(SUFFIXES) and getattr(settings, name) is not None
    }


def grace_window_warning(sync: SyncSettings) -> str:
    """Return a warning if learners cannot answer a sync request within the grace window, else an empty string.

    A learner answers at its next step boundary, up to one inner step later. The window lasts at most overlap_steps *
    grace_share steps. If that is under one, each late contribution opens a new round and triggers another sync request.
    """
    if not sync.sync_requests or sync.is_deterministic or sync.quorum >= QUORUM_MAX or sync.grace_min_seconds > 0:
        return ""
    if sync.grace_max_seconds > 0 and sync.overlap_steps * sync.grace_share >= 1:
        return ""
    names = ("grace_max_seconds",) if sync.grace_max_seconds == 0 else ("overlap_steps", "grace_share")
    stated = " and ".join(f"sync.{name} = {getattr(sync, name):g}" for name in names)
    remedy = "raise it" if len(names) == 1 else "raise the first to 2 or more"
    return (
        f"With {stated}, the grace window is shorter than one inner step, so workers answer sync requests too late "
        f"and trigger many extra rounds: {remedy}, or switch sync.sync_requests off"
    )


def broker_timeouts(limits: Limits) -> dict[str, float]:
    """Return the durations in the broker's advertised limits, in seconds."""
    return times_of("broker", limits)


def timeout_errors(seconds: Mapping[str, float], relations: Iterable[Relation] = RELATIONS) -> list[str]:
    """Return an error message for each required relation that is violated."""
    return [one.describe_violation(seconds) for one in relations if one.is_required and not one.is_satisfied(seconds)]


def check_times(seconds: Mapping[str, float], logger: _Logger | None = None) -> None:
    """Validate a process's timeouts together with CONSTANTS. With a logger, log their values and any warnings.

    Raises ConfigError naming both settings of the first required relation that is violated.
    """
    known = {**CONSTANTS, **seconds}
    if wrong := timeout_errors(known):
        raise ConfigError(wrong[0])
    if logger is None:
        return
    for one in RELATIONS:
        if not one.is_satisfied(known):
            logger.warning("timeouts.doubtful", text=one.describe_violation(known))
    logger.info("timeouts.checked", seconds=dict(sorted(known.items())))
