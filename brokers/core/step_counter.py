"""Give out the run's step numbers to the workers' loops, in consecutive blocks. Pure.

Without faults, each number goes to one worker. An outage leaves the counter behind the run, and lost work leaves it
ahead. Each request says how far the run has come, which puts the counter right.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pydantic import BaseModel, Field

from isles.brokers.store.index import Index
from isles.proto.messages import AskSteps, StepsGranted

STEP_COUNTER: Final = "step_counter"
"""Key of the index value that holds a `_Counter`."""
RETURNED_MAX: Final = 256
"""Blocks that departed workers have left unused. Further ones are skipped."""


class _Counter(BaseModel):
    next: int = 0
    returned: list[tuple[int, int]] = Field(default_factory=list)
    num_rollbacks: int = 0
    rate_share: float | None = None
    rate_source: str = ""
    """The newest `rate_share` of a request, and the incarnation that sent it."""


class StepCounter:
    """The counter of a run. It is stored with each change."""

    def __init__(self, index: Index) -> None:
        self._index = index

    def take(self, ask: AskSteps, incarnation: str, num_rollbacks: int) -> StepsGranted:
        """Return the lowest numbers that no worker has. The block is empty if all are given out."""
        stored = self._read()
        counter = stored.model_copy(deep=True)
        if num_rollbacks != counter.num_rollbacks or not ask.done <= counter.next <= ask.done + ask.lead_max:
            counter.next, counter.returned, counter.num_rollbacks = ask.done, [], num_rollbacks
        is_returned = bool(counter.returned) and counter.returned[0][0] < ask.end
        first, limit = counter.returned.pop(0) if is_returned else (counter.next, ask.end)
        aligned = -(-(first + ask.count) // ask.multiple) * ask.multiple
        end = max(first, min(aligned, limit, ask.end))
        if not is_returned:
            counter.next = end
        elif end < limit:
            counter.returned.insert(0, (end, limit))
        peer_rate_share = None if counter.rate_source == incarnation else counter.rate_share
        if ask.rate_share is not None:
            counter.rate_share, counter.rate_source = ask.rate_share, incarnation
        if counter != stored:  # an idle worker keeps asking
            self._write(counter)
        return StepsGranted(first=first, end=end, peer_rate_share=peer_rate_share)

    def give_back(self, blocks: Sequence[tuple[int, int]]) -> None:
        """Take back the numbers that a departing worker has not used."""
        counter = self._read()
        unused = [(first, end) for first, end in blocks if first < end <= counter.next]
        counter.returned = sorted([*counter.returned, *unused])[-RETURNED_MAX:]
        self._write(counter)

    def _read(self) -> _Counter:
        return _Counter.model_validate_json(self._index.value(STEP_COUNTER) or b"{}")

    def _write(self, counter: _Counter) -> None:
        self._index.put_value(STEP_COUNTER, counter.model_dump_json().encode())
