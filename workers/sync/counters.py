"""The step and token counters that a learner reports in heartbeats."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from operator import index
from typing import Final

from isles.proto.errors import UsageError
from isles.proto.messages import COUNT_MAX, SHARDS_MAX, Progress

STEP_SECONDS_WEIGHT: Final = 0.1
"""Weight of the newest inner step in the moving average that PROGRESS reports."""
TOKENS_MAX: Final = 2**32
"""Token limit per inner step: 100 times the largest batches, yet a million such steps still sum exactly."""


@dataclass
class Counters:
    """The counters of one incarnation."""

    tokens: int = 0
    steps: int = 0
    step_seconds: float = 0.0
    """Moving average of the inner step time."""

    def count(self, tokens: int, seconds: float) -> None:
        """Record one inner step."""
        self.tokens += tokens
        self.steps += 1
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


def check_step(tokens: object, cursor: Mapping[int, int] | None) -> None:
    """Raise UsageError for invalid arguments of `step` at the call, instead of when they are sent much later."""
    is_right = isinstance(tokens, int) and 0 <= tokens <= TOKENS_MAX
    if is_right and not cursor:
        return
    places: list[tuple[int, int]] = []
    try:
        places = [(index(shard), index(taken)) for shard, taken in (cursor or {}).items()]
    except TypeError:
        is_right = False
    if not is_right or not all(0 <= shard < SHARDS_MAX and 0 <= taken <= COUNT_MAX for shard, taken in places):
        raise UsageError(
            f"Invalid step(tokens={tokens!r}, cursor={cursor or {}!r}): tokens is a count up to {TOKENS_MAX}, "
            f"and cursor maps shards 0..{SHARDS_MAX - 1} to item counts up to {COUNT_MAX}"
        )
