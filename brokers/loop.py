"""Event loop helpers for brokers and relays: decode messages, and log internal errors and dropped traffic."""

import traceback
from collections import Counter
from typing import Final

from isles.brokers.base.events import GarbageArrived, MessageArrived
from isles.proto.errors import IslesError, MessageError
from isles.proto.messages import Channel, unpack
from isles.proto.observability.logs import Logger
from isles.proto.transport.interface import Arrival

INTERNAL_ERRORS: Final = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    IslesError,
    LookupError,
    TypeError,
    ValueError,
)
"""Exceptions that indicate a bug. They fail the current event, not the process."""


def read_arrival(arrival: Arrival) -> MessageArrived | GarbageArrived:
    """Decode received bytes into a message event, or into GarbageArrived if they are malformed."""
    try:
        message = unpack(arrival.header)
    except MessageError as error:
        return GarbageArrived(arrival.channel, arrival.connection, str(error), arrival.key)
    payload = arrival.payload if arrival.channel is Channel.BULK else None
    return MessageArrived(arrival.channel, arrival.connection, message, payload, arrival.key)


def log_internal_error(logger: Logger, error: Exception, about: str) -> None:
    """Log the exception being handled as an internal error, with its traceback."""
    text = f"{type(error).__name__}: {error}"
    where = traceback.format_exc(limit=-3)
    logger.error("message.refused", code="internal", text=text, about=about, traceback=where)


LOG_INTERVAL_SECONDS: Final = 10.0
"""Minimum interval between log lines about one kind of drop, since unauthenticated peers can trigger them."""


class DropCounter:
    """Counts dropped messages and closed connections, and logs them at a limited rate."""

    def __init__(self, logger: Logger, now: float) -> None:
        self._logger = logger
        self._num_dropped = 0
        """Messages that the transport refused since the last log line."""
        self._dropped_logged_at = now
        self._closed: Counter[str] = Counter()
        """Connections closed since the last log line, by reason."""
        self._closed_logged_at: float | None = None

    def drop(self) -> None:
        """Count a dropped message. Some are normal, such as replies to a dead client; live clients retry."""
        self._num_dropped += 1

    def log_due(self, cuts: dict[str, int], now: float) -> None:
        """Log the counts that are due. `cuts` counts the connections closed since the last call, by reason."""
        if self._num_dropped and now - self._dropped_logged_at >= LOG_INTERVAL_SECONDS:
            self._logger.info("messages.dropped", unsent=self._num_dropped, unread=0, hints=0)
            self._num_dropped, self._dropped_logged_at = 0, now
        self._closed.update(cuts)
        if self._closed and (self._closed_logged_at is None or now - self._closed_logged_at >= LOG_INTERVAL_SECONDS):
            counts = {reason: self._closed[reason] for reason in ("stranger", "surplus", "overfull")}
            self._logger.warning("connections.cut", **counts)
            self._closed.clear()
            self._closed_logged_at = now
