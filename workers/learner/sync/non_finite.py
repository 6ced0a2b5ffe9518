"""Tell a learner that keeps computing NaN or infinity from one that met a bad batch. Pure.

A loop either skips such steps and reports their loss, or applies them, which shows when a delta is encoded.
"""

from collections.abc import Mapping
from typing import Final

from isles.workers.learner.sync.events import StepReport

SKIPPED_ALERT: Final = 10
SKIPPED_MAX: Final = 100
"""Skipped steps in a row after which a learner stops counting in rounds, and after which it fails. The second is more
than a burst of bad data causes."""
FAILED_ALERT: Final = 2
FAILED_MAX: Final = 5
"""The same for deltas that were not finite, with a reset after each. They must also span `SKIPPED_MAX` steps."""

Spans = dict[int, tuple[int, int]]
"""Data shard -> its cursors before and after some steps."""


class NonFiniteWatch:
    """Counts a learner's failures in a row, and remembers the data that it has read since its last good work."""

    def __init__(self) -> None:
        self.num_skipped = 0
        """Steps in a row without tokens."""
        self.has_bad_metrics = False
        """Whether those steps reported a loss or gradient norm that is not finite. Set by the caller."""
        self._num_failed = 0
        self._first_failed_at = self._last_failed_at = 0
        self._read_since_tokens: Spans = {}
        self._read_since_delta: Spans = {}

    @property
    def is_check_due(self) -> bool:
        """Whether the caller should update `has_bad_metrics` before it counts one more skipped step."""
        return (self.num_skipped + 1) % SKIPPED_ALERT == 0

    @property
    def is_failing(self) -> bool:
        """Whether the run should expect no work from this learner."""
        return self.has_bad_metrics or self._num_failed >= FAILED_ALERT

    @property
    def must_stop(self) -> bool:
        """Whether it has failed for so long that it will not recover."""
        if self.has_bad_metrics and self.num_skipped >= SKIPPED_MAX:
            return True
        return self._num_failed >= FAILED_MAX and self._last_failed_at - self._first_failed_at >= SKIPPED_MAX

    @property
    def untrained(self) -> Spans:
        """The data that the present failures have wasted."""
        if self._num_failed:
            return dict(self._read_since_delta)
        return dict(self._read_since_tokens) if self.has_bad_metrics else {}

    def count_step(self, step: StepReport, before: Mapping[int, int], leased: Mapping[int, int]) -> None:
        """Record a step that read to its cursor, from the later of the own cursors `before` and the `leased` ones."""
        for shard, end in step.cursor.items():
            if shard in leased and (first := max(before.get(shard, 0), leased[shard])) < end:
                for spans in (self._read_since_tokens, self._read_since_delta):
                    known_first, known_end = spans.get(shard, (first, first))
                    spans[shard] = known_first if known_end == first else first, end  # others have read any gap
        self.num_skipped += 1
        if step.tokens:
            self.num_skipped, self.has_bad_metrics = 0, False
            self._read_since_tokens.clear()

    def count_finite_delta(self) -> None:
        self._num_failed = 0
        self._read_since_delta.clear()

    def count_failed_delta(self, taken_at: int, num_steps: int) -> None:
        """Record that the delta from step `taken_at` was not finite. All from before the last reset count as one."""
        if not self._num_failed:
            self._first_failed_at = num_steps
        elif taken_at <= self._last_failed_at + 1:  # the reset follows at the next boundary
            return
        self._num_failed, self._last_failed_at = self._num_failed + 1, num_steps
