"""Decide when a learner that waits first submits its fragments. Pure.

It takes a whole interval of steps, submits all fragments, and waits for their versions. A sync request does not cut the
interval short: a learner that gets its versions later than its peers would otherwise hardly train.
"""

from collections.abc import Sequence


class JointSubmission:
    """The fragments that are due together, and have yet to be submitted."""

    def __init__(self, num_trained: int) -> None:
        self._num_trained = num_trained
        self._due: set[int] = set()
        self._is_behind = False
        """Whether a round asked for work before this interval began. The learner then joins only the open rounds.
        If it opened others, two groups of learners could wait for each other in turn for the rest of the run.
        """
        self._has_followed = False
        """Whether it did so last time. The fragments that it left out then do not end the next interval."""

    def due(
        self, clocks: Sequence[int], interval: int, *, able: set[int], requested: set[int], is_waiting: bool
    ) -> list[int]:
        """Return the fragments to submit. One stays due for as long as it is in `able`.

        Args:
            clocks: Steps since each fragment was submitted.
            interval: The steps between two rounds.
            able: The fragments that have work, and no open contribution.
            requested: The fragments whose open round lacks this learner.
            is_waiting: Whether a contribution is open.
        """
        open_rounds = {fragment for fragment in requested if fragment < self._num_trained}
        self._is_behind |= not open_rounds <= able
        oldest = max((clocks[fragment] for fragment in able if fragment < self._num_trained), default=0)
        steps = min(clocks[: self._num_trained]) if self._has_followed else oldest
        if steps >= interval and not is_waiting:
            self._has_followed, self._is_behind = self._is_behind and bool(open_rounds & able), False
            overdue = {fragment for fragment in able if clocks[fragment] >= 2 * interval}
            self._due |= overdue if self._has_followed else able
        self._due |= {fragment for fragment in requested if is_waiting or clocks[fragment] >= interval}
        self._due &= able
        return sorted(self._due)
