"""One learner's state in the broker: its counters, its last report and its measured speed. Pure.

A learner that waits for a round is neither stalled nor slow. The rules see its speed without the waits, and only the
status shows its real throughput.
"""

import math
from dataclasses import dataclass, field
from typing import Any, Final

from isles.brokers.store.index import StoredLearner
from isles.proto.messages import (
    COUNT_MAX,
    LearnerInfo,
    Progress,
    SyncCosts,
    Timing,
)
from isles.proto.rules.automatic import INTERVAL_MIN
from isles.proto.rules.round_plan import Speed
from isles.proto.rules.stragglers import Delay, link_delay

RATE_SECONDS: Final = 10.0
"""Time constant of the moving average of throughput: a few heartbeats or rounds."""
RATE_INTERVAL_SECONDS_MIN: Final = 0.2
"""Minimum interval between throughput samples. Shorter intervals are too noisy."""
OVERDUE_STEPS: Final = 3.0
"""Step durations without progress before a learner's throughput decays. With minute-long steps, most PROGRESS
messages report nothing new.
"""
WAIT_MEMORY_SECONDS: Final = 3 * RATE_SECONDS
"""Time for which a wait for a round still lowers the measured throughput."""


@dataclass
class LearnerState:
    """The newest incarnation of a learner, with the totals of the earlier ones."""

    region: str
    incarnation: str
    is_live: bool
    heard_at: float
    last_seen_unix: float
    tokens_before: int = 0
    """Total over earlier incarnations, like `steps_before`."""
    steps_before: int = 0
    tokens: int = 0
    steps: int = 0
    tokens_per_second: float = 0.0
    step_seconds: float = 0.0
    unpaced_step_seconds: float = 0.0
    costs: SyncCosts | None = None
    timing: Timing = field(default_factory=Timing)
    waited_at: float = -math.inf
    """Time of the last PROGRESS that showed more waiting for rounds."""
    scale_max: float = 0.0
    measured_at: float | None = None
    measured_tokens: int = 0
    measured_seconds: float = 0.0
    """The learner's own clock in the report of `measured_at`."""
    averaged_seconds: float = 0.0
    """The time that the throughput covers. Its first sample counts only for its own length, which may be short."""
    key_name: str = ""
    rejoin_digest: str = ""
    has_rejoin: bool = False
    is_draining: bool = False
    is_drained: bool = False
    is_heard: bool = True
    """False while everything about the learner comes from the index."""
    stepped_at: float | None = None
    """Time of the last PROGRESS that showed a new step, a wait or a drain, or else of the first one in this lease."""
    stepless_seconds: float = 0.0
    """Time from `stepped_at` to the last PROGRESS. Silence after that says nothing about the training thread."""
    is_stalled: bool = False
    is_validating: bool = False
    is_not_finite: bool = False
    is_bulk_blocked: bool = False
    checkpoint_error: str = ""
    is_starting: bool = False
    """Whether this incarnation has a broker-assigned ID and has sent no heartbeat yet."""
    is_changed: bool = True
    _info: LearnerInfo | None = None
    """Cached result of `info`, built from `_info_fields`."""
    _info_fields: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def restore(cls, stored: StoredLearner, work: tuple[int, int], now: float) -> LearnerState:
        tokens, steps = work
        return cls(
            region=stored.region,
            incarnation=stored.incarnation,
            is_live=stored.is_live,
            heard_at=now,
            last_seen_unix=stored.last_seen_unix,
            tokens_before=stored.tokens - tokens,
            steps_before=stored.steps - steps,
            tokens=tokens,
            steps=steps,
            tokens_per_second=stored.tokens_per_second,
            step_seconds=stored.step_seconds,
            key_name=stored.key_name,
            rejoin_digest=stored.rejoin_digest,
            has_rejoin=stored.has_rejoin,
            is_changed=False,
            is_heard=False,
        )

    def stored(self, learner: str, dormant_tokens: int | None) -> StoredLearner:
        return StoredLearner(
            learner=learner,
            region=self.region,
            incarnation=self.incarnation,
            is_live=self.is_live,
            last_seen_unix=self.last_seen_unix,
            tokens_per_second=self.tokens_per_second,
            step_seconds=self.step_seconds,
            key_name=self.key_name,
            rejoin_digest=self.rejoin_digest,
            has_rejoin=self.has_rejoin,
            dormant_tokens=dormant_tokens,
        )

    def record(self, message: Progress, now: float) -> None:
        """Take over a report. The counters never fall."""
        self.is_starting = False
        has_validated, self.is_validating = self.is_validating and not message.is_validating, message.is_validating
        has_waited = message.timing is not None and message.timing.waited_seconds > self.timing.waited_seconds
        self.timing, self.waited_at = message.timing or self.timing, now if has_waited else self.waited_at
        is_alive = message.steps > self.steps or message.is_draining or has_validated or has_waited
        if self.stepped_at is None or is_alive:
            self.stepped_at, self.is_stalled = now, False
        self.stepless_seconds = now - self.stepped_at
        self.is_drained = message.is_drained and message.steps >= self.steps  # unless a later report overtook it
        self.tokens, self.steps = max(self.tokens, message.tokens), max(self.steps, message.steps)
        self.step_seconds, self.is_draining, self.is_changed = message.step_seconds, message.is_draining, True
        is_spent = message.privacy is not None and message.privacy.is_spent
        self.unpaced_step_seconds = 0.0 if is_spent else message.unpaced_step_seconds
        self.costs = message.costs
        self.scale_max, self.is_bulk_blocked = message.scale_max, message.is_bulk_blocked
        self.is_not_finite, self.checkpoint_error = message.is_not_finite, message.checkpoint_error
        self._measure_throughput(now)

    def _measure_throughput(self, now: float) -> None:
        seconds = max(self.measured_seconds, self.timing.trained_seconds + self.timing.waited_seconds)
        if self.measured_at is None:
            self.measured_at, self.measured_tokens, self.measured_seconds = now, self.tokens, seconds
            self.tokens_per_second = 0.0
            return
        elapsed, gained = now - self.measured_at, self.tokens - self.measured_tokens
        if elapsed < RATE_INTERVAL_SECONDS_MIN or (not gained and elapsed < OVERDUE_STEPS * self.step_seconds):
            return
        if seconds - self.measured_seconds > 2 * elapsed + self.step_seconds:  # an outage held up the last report
            elapsed = seconds - self.measured_seconds
        is_first = self.tokens_per_second == 0
        rate = gained / (max(elapsed, self.step_seconds) if is_first else elapsed)  # the step may have begun earlier
        self.averaged_seconds = elapsed if is_first else self.averaged_seconds + elapsed
        share = math.expm1(-elapsed / RATE_SECONDS) / math.expm1(-self.averaged_seconds / RATE_SECONDS)
        self.tokens_per_second += share * (rate - self.tokens_per_second)
        self.measured_at, self.measured_tokens, self.measured_seconds = now, self.tokens, seconds

    @property
    def is_waiting(self) -> bool:
        return self.waited_at == self.stepped_at and not self.stepless_seconds

    @property
    def has_waited(self) -> bool:
        return self.heard_at - self.waited_at < WAIT_MEMORY_SECONDS

    def _rate_at(self, step_seconds: float) -> float:
        """Return the tokens per second that this step time amounts to, or 0 if it is unknown."""
        return min(COUNT_MAX, self.tokens / self.steps / step_seconds) if self.steps and step_seconds else 0.0

    @property
    def throughput(self) -> float:
        """Tokens per second. The learner's own step time replaces a measurement that is missing or has waits."""
        own = self._rate_at(self.timing.step_seconds) if self.has_waited else 0.0
        return own or self.tokens_per_second or self._rate_at(self.step_seconds)

    @property
    def speed(self) -> Speed:
        """From the learner's own step time, which is exact after a few steps."""
        rate = self._rate_at(self.timing.step_seconds) or (self.throughput if self.steps >= INTERVAL_MIN else 0.0)
        return Speed(rate, self.tokens / self.steps, self.timing, self.costs or SyncCosts())

    @property
    def delay(self) -> Delay:
        # A first step may compile, so it counts only as far as the second is known to last.
        step_seconds = self.step_seconds if self.steps > 1 else min(self.step_seconds, self.stepless_seconds)
        step_seconds = self.timing.step_seconds or step_seconds
        rate = self._rate_at(self.timing.step_seconds or self.step_seconds)
        is_measured = bool(rate and self.timing.step_seconds and self.timing.round_seconds)
        return Delay(rate, step_seconds, link_delay(self.costs or SyncCosts()), is_measured)

    def info(self, learner: str, num_shards: int) -> LearnerInfo:
        """Build a LearnerInfo, reusing the cached one: usually only the last-seen time has changed."""
        info_fields: dict[str, Any] = {
            "region": self.region,
            "incarnation": self.incarnation,
            "is_live": self.is_live,
            "tokens": min(COUNT_MAX, self.tokens_before + self.tokens),
            "steps": min(COUNT_MAX, self.steps_before + self.steps),
            "tokens_per_second": max(0.0, self.tokens_per_second),
            "step_seconds": self.step_seconds,
            "costs": self.costs,
            "scale_max": self.scale_max,
            "num_shards": num_shards,
            "is_draining": self.is_draining,
            "is_validating": self.is_validating,
        }
        if self._info is None or self._info_fields != info_fields:
            self._info_fields = info_fields
            self._info = LearnerInfo(learner=learner, last_seen_unix=self.last_seen_unix, **info_fields)
        elif self._info.last_seen_unix != self.last_seen_unix:
            self._info = self._info.changed(last_seen_unix=self.last_seen_unix)
        return self._info
