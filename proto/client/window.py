"""Delay-based congestion window for payload transfers. No I/O.

Credit bounds the receiver's memory, but far exceeds the bandwidth-delay product of a slow link. TCP would queue the
excess at the bottleneck, delaying heartbeats, leases and notifications by seconds. The sender therefore measures each
chunk's round-trip time (RTT) and keeps in flight only what the link carries in the minimum RTT plus QUEUE_SECONDS. On a
slow link, the window is a few hundred kilobytes, sent in smaller chunks. On a long, fast link it grows to tens of
megabytes, as far as credit allows.

Packet loss delays chunks too, because TCP holds back everything behind a lost packet until it is retransmitted. A
smaller window does not cure that. The arrival times tell the two apart, also through proxies: a queue releases
chunks at the link's pace, and a retransmission releases several at once, after a pause. The receiver supplies these
times, because its acknowledgements also bunch up behind traffic in the other direction.
"""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

QUEUE_SECONDS: Final = 0.1
"""Target queueing delay. Keeps the link busy while either end is occupied, and bounds the delay of other messages."""
FIRST_BYTES: Final = 256 << 10
"""Initial window: 0.1 s at 20 Mbit/s. Doubles with each round trip that shows no queueing."""
LEAST_BYTES: Final = 128 << 10
"""Minimum window. A busy receiver also raises the RTT, and a smaller window would not speed it up."""
LARGE_BYTES: Final = 16 << 20
"""Above this, a window grows only while the queue is shorter than the minimum RTT. On a short, fast link, more would
only wait in the receiver's memory.
"""
STEP_BYTES: Final = 32 << 10
"""Additive increase, which makes senders on a shared link converge to equal bandwidth."""
PIECE_BYTES_MIN: Final = 64 << 10
"""Minimum chunk size. Headers and acknowledgements add 0.6 % at this size."""
PIECES: Final = 8
"""Chunks per window, so that the window advances smoothly."""
RENEW_SECONDS: Final = 30.0
"""Interval for re-measuring the minimum RTT with a single chunk in flight, at the cost of one round trip. Routes
change, and a standing queue would otherwise be mistaken for path latency.
"""
LOSS_ROUND_TRIPS: Final = 3
"""Further delay allowed on a lossy link. At 1 % loss, many a window has a packet that is lost twice."""
LOSS_SECONDS_MAX: Final = 1.0
"""Cap on that delay. On a very slow link, the minimum RTT is mostly the time to send one chunk."""
LOSS_PIECES: Final = 32 * PIECES
"""Chunks for which a link counts as lossy after the last sign. A time would run out between two transfers."""
BURST_SPEEDUP: Final = 10
"""A chunk that arrives at this multiple of the transfer's rate was released with the one before."""
BURST_BYTES_PER_SECOND_MIN: Final = 50e6
"""Lowest rate of such a release. On a shared link, chunks also come in bursts, but at the whole link's rate."""
PASSED_SECONDS_MAX: Final = 3.0
"""Time after which a waiting transfer gets a chunk out of turn. Either end would take a long silence for a stall."""
RECENT_DECAY: Final = 0.9
"""Factor by which a long RTT fades with each later chunk. The queue before a payload varies within a cycle."""


def precedence(due_bytes: int, served_at: float, now: float) -> tuple[float, int]:
    """Return the sort key of a transfer that shares a window. `due_bytes` comes from `Window.due_bytes`."""
    return served_at if now - served_at > PASSED_SECONDS_MAX else math.inf, due_bytes


class Piece(NamedTuple):
    """A chunk that was sent but not yet acknowledged."""

    end: int
    """End offset in the payload."""
    num_bytes: int
    sent_at: float
    in_flight: int
    """Bytes in flight to this receiver just after sending, including this chunk."""


@dataclass
class Window:
    """Congestion window and minimum RTT for one receiver."""

    num_bytes: float = FIRST_BYTES
    sent_bytes: int = 0
    """The total of all transfers, which their sender keeps up to date."""
    recent_rtt_seconds: float = 0.0
    """About the longest RTT of the last chunks. Other messages wait in the same queue."""
    _min_rtt_seconds: float = math.inf
    _measured_at: float = -math.inf
    _is_probing_rtt: bool = False
    """Whether the next chunk waits until nothing is in flight, to measure the minimum RTT."""
    _path_seconds: float = math.inf
    """Lowest RTT ever. It is not renewed, so the queues of other senders cannot raise the delay allowed for loss."""
    _arrived_at: float = -math.inf
    _last_rtt_seconds: float = math.inf
    _was_held_up: bool = False
    """Whether the last chunk took much longer than the one before. A queue grows gradually."""
    _lossy_pieces_left: int = 0

    def due_bytes(self, size_bytes: int) -> int:
        """Return the `sent_bytes` at which a transfer that begins now is due. The one that is due first is sent first.

        Equal payloads thus end one after the other, so the first is merged while the next is sent. A small one passes
        a large one, but only until the link has carried once to twice the large one's size, so none starves. Sizes
        count in powers of two, and callers break ties by age, so that all learners send similar ones in one order.
        """
        return self.sent_bytes + (1 << size_bytes.bit_length())

    def room(self, in_flight: int) -> int:
        """Return the free bytes in the window. The last chunk may overshoot them."""
        limit = 1 if self._is_probing_rtt else round(self.num_bytes)
        return max(0, limit - in_flight)

    @property
    def piece_bytes(self) -> int:
        """Preferred chunk size. The receiver may impose a smaller one."""
        return max(PIECE_BYTES_MIN, round(self.num_bytes) // PIECES)

    @property
    def whole_bytes(self) -> int:
        """Largest payload to send as one message. The window grows to twice what the link carries without a queue."""
        return round(self.num_bytes) // 2

    def take(self, piece: Piece, now: float, arrived_at: float = 0.0) -> None:
        """Update the window from an acknowledged chunk. `arrived_at` is on the receiver's clock, or 0 if unknown."""
        seconds = max(1e-6, now - piece.sent_at)
        self.recent_rtt_seconds = max(seconds, RECENT_DECAY * self.recent_rtt_seconds)
        is_measured = self._is_probing_rtt and piece.in_flight == piece.num_bytes
        if is_measured or seconds <= self._min_rtt_seconds:
            self._min_rtt_seconds, self._measured_at, self._is_probing_rtt = seconds, now, False
        elif now - self._measured_at > RENEW_SECONDS:
            self._is_probing_rtt = True
        self._path_seconds = min(self._path_seconds, seconds)
        if arrived_at:
            self._detect_loss(piece, seconds, arrived_at)
        loss_seconds = min(LOSS_SECONDS_MAX, LOSS_ROUND_TRIPS * self._path_seconds) if self._lossy_pieces_left else 0.0
        unqueued_seconds = max(self._min_rtt_seconds, self._path_seconds + loss_seconds)
        ratio = (unqueued_seconds + QUEUE_SECONDS) / seconds
        if ratio < 1:
            wanted = min(self.num_bytes, ratio * self.num_bytes + STEP_BYTES)
        elif self.num_bytes >= LARGE_BYTES and seconds > 2 * self._min_rtt_seconds + loss_seconds:
            wanted = self.num_bytes
        else:
            wanted = max(self.num_bytes, min(2.0, ratio) * piece.in_flight + STEP_BYTES)
        self.num_bytes += (wanted - self.num_bytes) * piece.num_bytes / piece.in_flight
        self.num_bytes = max(LEAST_BYTES, self.num_bytes)

    def _detect_loss(self, piece: Piece, seconds: float, arrived_at: float) -> None:
        """Count the link as lossy if this chunk arrived together with one that was held up."""
        gap, self._arrived_at = arrived_at - self._arrived_at, arrived_at
        burst_rate = max(BURST_BYTES_PER_SECOND_MIN, BURST_SPEEDUP * piece.in_flight / seconds)
        is_released = self._was_held_up and gap < piece.num_bytes / burst_rate
        self._lossy_pieces_left = LOSS_PIECES if is_released else max(0, self._lossy_pieces_left - 1)
        rise, self._last_rtt_seconds = seconds - self._last_rtt_seconds, seconds
        self._was_held_up = rise > self._path_seconds / 2 and seconds > self._min_rtt_seconds + QUEUE_SECONDS
