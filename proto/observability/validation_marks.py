"""The points of a run at which it is validated. Performs no I/O.

A stretch is an epoch or a tenth of the budget, whichever is shorter. Patience counts stretches, and a run that looks
for its best model is validated in each.

Sites also validate at marks. Marks divide the budget like those of a ruler. All processes see the same versions cross
a mark, so they validate nearly the same model without coordination. A site whose validation is slow keeps to the longer
marks, which the others share.
"""

import math
from typing import Final

from isles.proto.run.record import RunRecord

STRETCHES_MIN: Final = 10
"""Stretches in the budget, unless it has more epochs."""
NUM_MARKS: Final = 256
QUARTER: Final = NUM_MARKS // 4
"""The spacing of the marks that no site skips."""
SECONDS_MIN: Final = 5.0
TIME_FRACTION_MAX: Final = 0.05
"""Other marks are used if they are `SECONDS_MIN` apart, and validating at them takes at most this share of the time."""


def stretches_done(record: RunRecord, tokens_merged: float, rounds_committed: int) -> float:
    """Return the stretches in these totals, without those that a rollback had undone by then."""
    tokens, _ = record.net_totals(tokens_merged=tokens_merged, rounds_committed=rounds_committed)
    progress = record.progress(tokens_merged=tokens_merged, rounds_committed=rounds_committed)
    return max(STRETCHES_MIN * progress, tokens / (record.tokens_per_epoch or record.stretch_tokens or math.inf))


def longest_mark(before: float, after: float) -> int:
    """Return the spacing of the longest mark that progress crosses from `before` to `after`, or 0 if there is none."""
    first, last = int(before * NUM_MARKS), int(after * NUM_MARKS)
    return 1 << (first ^ last).bit_length() >> 1 if last > first else 0


class ValidationSchedule:
    """Decides when one process validates: at its start, and at the marks that it has time for."""

    def __init__(self) -> None:
        self.is_due = True
        self._progress = math.inf
        self._origin = (0.0, 0.0)
        """The progress and time from which the run's speed is measured."""
        self._validation_seconds = 0.0
        self._stretch: int | None = None

    def see(self, progress: float, now: float, stretch: int | None = None) -> int:
        """Take the merged progress. Return the spacing of the mark that makes a validation due, or else 0.

        `stretch` is the number of whole stretches, if each needs a validation. Its end counts as a quarter's mark.
        """
        before, self._progress = self._progress, progress
        is_new_stretch = stretch is not None and self._stretch is not None and stretch > self._stretch
        self._stretch = stretch
        if progress < before:  # the first call, or the budget was raised
            self._origin = (progress, now)
        spacing = longest_mark(min(before, progress), progress)
        if is_new_stretch:
            self.is_due = True
            return max(spacing, QUARTER)
        if not spacing:
            return 0
        first_progress, first_at = self._origin
        seconds_apart = (now - first_at) / (progress - first_progress) * spacing / NUM_MARKS
        if spacing < QUARTER and seconds_apart < max(SECONDS_MIN, self._validation_seconds / TIME_FRACTION_MAX):
            return 0
        self.is_due = True
        return spacing

    def note_validated(self, seconds: float) -> None:
        self.is_due, self._validation_seconds = False, seconds
