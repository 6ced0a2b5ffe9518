"""The step and token counters that a learner reports in heartbeats."""

from collections import deque
from collections.abc import Mapping, Sized
from contextlib import suppress
from dataclasses import dataclass, field
from operator import index
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.proto.messages import COUNT_MAX, SHARD_GROUPS_MAX, SHARDS_MAX, Progress

STEP_SECONDS_WEIGHT: Final = 0.1
"""Weight of the newest inner step in the moving average that PROGRESS reports."""
RECENT_STEPS: Final = 16
"""Steps from which a learner computes its speed."""
TOKENS_MAX: Final = 2**32
"""Token limit per inner step: 100 times the largest batches, yet a million such steps still sum exactly."""


@dataclass
class Counters:
    """The counters of one incarnation."""

    tokens: int = 0
    steps: int = 0
    step_seconds: float = 0.0
    """Moving average of the inner step time."""
    seconds: float = 0.0
    """Total time of the steps."""
    _recent: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_STEPS))

    @property
    def recent_step_seconds(self) -> float:
        """Mean time of the recent steps but the longest, which may hold a compilation or a pause; 0 if unknown."""
        recent = sorted(self._recent.copy())[:-1]
        return max(0.0, sum(recent) / len(recent)) if recent else 0.0

    def count(self, tokens: int, seconds: float) -> None:
        """Record one inner step."""
        self.tokens += tokens
        self.steps += 1
        self.seconds += seconds
        self._recent.append(seconds)
        self.step_seconds += (1.0 if self.steps == 1 else STEP_SECONDS_WEIGHT) * (seconds - self.step_seconds)

    def progress(self, *, is_draining: bool, unmerged: tuple[tuple[int, int], ...] = ()) -> Progress:
        """Build the PROGRESS message."""
        return Progress(
            steps=self.steps,
            tokens=self.tokens,
            step_seconds=max(0.0, self.step_seconds),
            is_draining=is_draining,
            unmerged=unmerged,
        )


def parse_step(tokens: object, cursor: Mapping[int, int] | None) -> tuple[int, dict[int, int]]:
    """Return the arguments of `step` as Python integers. Raises UsageError now, instead of when they are sent."""
    if type(tokens) is int and 0 <= tokens <= TOKENS_MAX and not cursor:
        return tokens, {}
    with suppress(TypeError, ValueError):
        return _count(tokens, TOKENS_MAX), _cursor(cursor)
    raise UsageError(
        f"Invalid step(tokens={tokens!r}, cursor={cursor or {}!r}): tokens is a count up to {TOKENS_MAX}, "
        f"and cursor maps shards 0..{SHARDS_MAX - 1} to item counts up to {COUNT_MAX}. Pass single integers."
    )


def parse_shards(
    num_wanted: object, returned: Mapping[int, int] | None = None, total: object = 0, groups: Sized = ()
) -> tuple[int, dict[int, int], int]:
    """Like `parse_step`, for the first three arguments of `request_shards`."""
    with suppress(TypeError, ValueError):
        _count(len(groups), SHARD_GROUPS_MAX)
        return _count(num_wanted, SHARDS_MAX), _cursor(returned), _count(total, SHARDS_MAX)
    raise UsageError(
        f"Invalid request for {num_wanted!r} shards (total={total!r}, returned={returned or {}!r:.80}, {len(groups)} "
        f"groups): a run has at most {SHARDS_MAX} shards, numbered from 0, in at most {SHARD_GROUPS_MAX} groups. Pass "
        "single integers, and put several files into a shard if there are more."
    )


def _cursor(cursor: Mapping[int, int] | None) -> dict[int, int]:
    return {_count(shard, SHARDS_MAX - 1): _count(taken, COUNT_MAX) for shard, taken in (cursor or {}).items()}


def _count(value: Any, limit: int) -> int:
    """Convert an integer, or a torch or numpy scalar with a whole value, such as the sum of a float mask."""
    if getattr(value, "ndim", None) == 0:
        value = value.item()
        if isinstance(value, float) and value.is_integer():
            value = int(value)
    if not 0 <= (count := index(value)) <= limit:
        raise ValueError(count)
    return count
