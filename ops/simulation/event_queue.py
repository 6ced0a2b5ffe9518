"""Discrete-event queue with a virtual clock and an event trace."""

from collections.abc import Callable, Mapping
from heapq import heappop, heappush
from typing import Any

import msgpack

from isles.proto.messages import Chunk, Hint, Message
from isles.proto.runtime.digests import begin_digest


class Timeline:
    """A heap of scheduled events and a trace of past ones."""

    def __init__(self, note: Callable[[str], None] | None = None) -> None:
        """Create an empty queue. `note`, if given, is called with each trace line."""
        self.now = 0.0
        """Simulated seconds since the start. Processes read their own clocks instead."""
        self._note = note
        self._digest = begin_digest()
        self._entries: list[Any] = []
        """Trace entries not yet hashed. They stay unformatted because most traces are never printed."""
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._num_planned = 0

    def plan(self, time: float, call: Callable[..., None], *arguments: Any) -> None:
        """Schedule `call(*arguments)` at `time`. Simultaneous events run in the order they were scheduled."""
        self._num_planned += 1
        heappush(self._heap, (time, self._num_planned, call, arguments))

    @property
    def num_events(self) -> int:
        """Number of events executed so far."""
        return self._num_planned - len(self._heap)

    def advance(self) -> None:
        """Run the next event."""
        self.now, _, call, arguments = heappop(self._heap)
        call(*arguments)

    def advance_to(self, time: float) -> None:
        """Run all events before `time`, and the first event at or after it."""
        heap = self._heap
        while True:
            self.now, _, call, arguments = heappop(heap)
            is_last = self.now >= time
            call(*arguments)
            if is_last:
                return

    def trace(self, text: str) -> None:
        """Append a line to the trace. Its text is part of the trace digest."""
        self._entries += (self.now, text)
        if self._note is not None:
            self._note(f"{self.now:9.4f} {text}")

    def trace_delivery(self, receiver: str, sender: str, message: Message) -> None:
        """Append a message delivery to the trace."""
        self._entries += (self.now, receiver, sender, message.tag, message.request)
        if self._note is not None:
            self._note(f"{self.now:9.4f} {receiver} receives from {sender}: {_summarize(message)}")

    def trace_log(self, name: str, event: str, fields: Mapping[str, Any]) -> None:
        """Show a log event alongside the trace, without including it in the digest."""
        if self._note is not None:
            self._note(f"{self.now:9.4f} {name} logs {event} {fields}")

    @property
    def digest(self) -> str:
        """Digest of the trace so far."""
        self._digest.update(msgpack.packb(self._entries))
        self._entries.clear()
        return self._digest.hexdigest()


def _summarize(message: Message) -> str:
    match message:
        case Hint():
            return f"Hint {message.kind} {message.fragment} {message.version} {message.learner}"
        case Chunk():
            return f"Chunk {message.transfer} {message.offset}"
    return f"{type(message).__name__} {message.request}"
