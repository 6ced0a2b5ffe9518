"""Streams payloads into a merge in order, with bounded prefetching to limit memory."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from isles.outer.drivers.context import OuterContext, Unavailable
from isles.outer.merge.interface import Input, PayloadSink, Unreadable
from isles.outer.screening.payload_cache import Payload
from isles.proto.messages import BlobRef

AHEAD_MAX: Final = 2
"""Payloads that are fetched while an earlier one is decoded and added."""

AT_ONCE_MAX: Final = 2
"""Maximum deltas added in one pass. Each needs a fragment-sized buffer, and the new version can reuse two."""


@dataclass(frozen=True, slots=True)
class PrefetchFailure:
    """A payload that could not be added, and why."""

    index: int
    reason: str
    is_lost: bool
    """Whether the failure is permanent. Otherwise a retry may succeed."""
    is_unreadable: bool = False
    """Whether the payload was fetched but is not a valid delta of this fragment."""


class PayloadPrefetcher:
    """Fetches the payloads of a merge record and adds them to a sink."""

    def __init__(
        self,
        sink: PayloadSink,
        blobs: Sequence[BlobRef],
        context: OuterContext,
        *,
        bytes_max: int,
        find: Callable[[int], Input | None],
        then: Callable[[PrefetchFailure | None], None],
    ) -> None:
        """Prepare to add `blobs`, given in merge order. `find(index)` returns a cached payload or None.

        Unless cancelled, `then` is called once on the calling thread, with None on success.
        """
        self._sink = sink
        self._blobs = blobs
        self._context = context
        self._bytes_max = bytes_max
        self._find = find
        self._then = then
        self._ready: dict[int, Input] = {}
        self._num_asked = self._num_added = self._num_adding = 0
        self._is_over = False
        self._is_advancing = False
        self._needs_pass = False

    def start(self) -> None:
        self._advance()

    def cancel(self) -> None:
        """Suppress the callback and discard prefetched payloads."""
        self._is_over = True
        self._ready.clear()

    def _advance(self) -> None:
        """Start all possible fetches and additions. The running loop also handles synchronous completions."""
        self._needs_pass = True
        if self._is_advancing:
            return
        self._is_advancing = True
        while self._needs_pass and not self._is_over:
            self._needs_pass = False
            self._fetch_ahead()
            self._add_next()
        self._is_advancing = False

    def _fetch_ahead(self) -> None:
        while self._num_asked < min(len(self._blobs), self._num_added + 1 + AHEAD_MAX):
            index = self._num_asked
            self._num_asked += 1
            payload = self._find(index)
            if payload is not None:
                self._ready[index] = payload
            else:
                self._context.fetch(self._blobs[index], partial(self._handle_payload, index), bytes_max=self._bytes_max)

    def _handle_payload(self, index: int, payload: Payload | Unavailable) -> None:
        if self._is_over:
            return
        if isinstance(payload, Unavailable):
            self._fail(PrefetchFailure(index, f"its payload is unavailable: {payload.text}", payload.is_lost))
            return
        self._ready[index] = payload
        self._advance()

    def _add_next(self) -> None:
        index = self._num_added
        if index == len(self._blobs):
            self._is_over = True
            self._then(None)
        elif index in self._ready and not self._num_adding:
            payloads: list[Input] = []
            while len(payloads) < AT_ONCE_MAX and (payload := self._ready.pop(index + len(payloads), None)) is not None:
                payloads.append(payload)
            self._num_adding = len(payloads)
            self._context.work(partial(self._sink.add, *payloads), self._handle_added)

    def _handle_added(self, fault: Unreadable | None) -> None:
        num_added, self._num_adding = self._num_adding, 0
        if self._is_over:
            return
        if fault is not None:
            index = self._num_added + fault.index
            self._fail(PrefetchFailure(index, fault.reason, is_lost=True, is_unreadable=True))
            return
        self._num_added += num_added
        self._advance()

    def _fail(self, failure: PrefetchFailure) -> None:
        self.cancel()
        self._then(failure)
