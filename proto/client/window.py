"""How much of a payload may be under way to one receiver: what its link carries, and little that waits for it. Pure.

Credit bounds the memory of a receiver; it is many times what a slow link holds. TCP would put all of that into the
queue before the link, where heartbeats, leases and hints wait behind it for seconds. So whoever sends looks at how long
each piece takes until it is taken, and keeps under way what passes in the shortest such time and QUEUE_SECONDS more:

    short link, or fast one     the receiver's credit decides
    slow or long link           some hundred kilobytes, in shorter pieces
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

QUEUE_SECONDS: Final = 0.1
"""That pieces may take beyond the shortest time: a link never runs dry while its ends are busy otherwise, and a message
that waits behind them is late by no more than that."""
FIRST_BYTES: Final = 256 << 10
"""Before anything is known of the link: 0.1 s at 20 Mbit/s. Doubles with each round trip that is free of a queue."""
LEAST_BYTES: Final = 128 << 10
"""However long pieces take: a busy receiver is slow as well, and less under way does not make it faster."""
STEP_BYTES: Final = 32 << 10
"""Always tried beyond what was found, so that senders that share a link come to equal parts of it."""
PIECE_BYTES_MIN: Final = 64 << 10
"""What is said about a piece, in both directions, are 0.6 % of so many bytes."""
PIECES: Final = 8
"""Into which the window is divided, so that it moves steadily."""
RENEW_SECONDS: Final = 30.0
"""After which the shortest time is measured again, by a piece that goes alone: ways change, and a queue that never
empties would be taken for a part of them. Costs a round trip."""


class Piece(NamedTuple):
    """What was sent and not yet taken."""

    end: int
    """Of its bytes in the payload."""
    num_bytes: int
    sent_at: float
    under_way: int
    """Bytes to this receiver, itself included, once it was sent."""


@dataclass
class Window:
    """What is known of the way to one receiver."""

    num_bytes: float = FIRST_BYTES
    _shortest_seconds: float = math.inf
    _measured_at: float = -math.inf
    _is_alone: bool = False
    """Whether the next piece waits until nothing else is under way."""

    def room(self, under_way: int) -> int:
        """Bytes that may be sent now, while so many are under way; a piece may run past them."""
        limit = 1 if self._is_alone else round(self.num_bytes)
        return max(0, limit - under_way)

    @property
    def piece_bytes(self) -> int:
        """How long a piece should be; the receiver may want shorter ones."""
        return max(PIECE_BYTES_MIN, round(self.num_bytes) // PIECES)

    def take(self, piece: Piece, now: float) -> None:
        """Learns from a piece that was taken."""
        seconds = max(1e-6, now - piece.sent_at)
        is_measured = self._is_alone and piece.under_way == piece.num_bytes
        if is_measured or seconds <= self._shortest_seconds:
            self._shortest_seconds, self._measured_at, self._is_alone = seconds, now, False
        elif now - self._measured_at > RENEW_SECONDS:
            self._is_alone = True
        share = (self._shortest_seconds + QUEUE_SECONDS) / seconds
        if share < 1:
            wanted = min(self.num_bytes, share * self.num_bytes + STEP_BYTES)
        else:
            wanted = max(self.num_bytes, min(2.0, share) * piece.under_way + STEP_BYTES)
        self.num_bytes += (wanted - self.num_bytes) * piece.num_bytes / piece.under_way
        self.num_bytes = max(LEAST_BYTES, self.num_bytes)
