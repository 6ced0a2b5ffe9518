"""Connect to a broker as a client and measure round-trip time, clock skew and bandwidth."""

import statistics
from dataclasses import dataclass, field
from typing import Final

from isles.ops.monitor.client import operator_hello
from isles.proto.auth.proofs import Prover
from isles.proto.client.connection import ClientEvent, Connection
from isles.proto.client.protocol import Answered, Fetched, FetchFailed, Notified, Refused, Welcomed
from isles.proto.messages import (
    COUNT_MAX,
    AskStatus,
    AskVersion,
    BlobRef,
    Error,
    Hello,
    Leave,
    Message,
    Role,
    Status,
    VersionReply,
    Welcome,
)
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.link_state import LinkState
lazy from isles.proto.auth.keys import ClientKey
lazy from isles.proto.messages import Channel
lazy from isles.proto.transport.interface import Arrival, Bytes, ClientTransport

ROUND_TRIPS: Final = 7
"""Number of timed requests. Odd, so that the median is a sample; it tolerates three outliers."""
FETCH_SECONDS_MAX: Final = 10.0
"""Time limit of the bandwidth measurement. Bytes received by then count."""
BLOB_BYTES_WANTED: Final = 4 << 20
"""Preferred minimum size of the test blob. Smaller transfers end during TCP slow start."""
BLOB_BYTES_MAX: Final = 1 << 30
"""Maximum size of the test blob, to bound memory use."""
LEAVE_SECONDS: Final = 1.0
"""Timeout for the reply to LEAVE. Without a reply, the session simply expires."""
DENIAL_SECONDS: Final = 15.0
"""Time that a transport needs, with retries, to conclude that its key is rejected."""
ROLES: Final[dict[str, Role]] = {"operator": "operator", "outer": "outer"}
"""Key role -> session role that can probe without affecting the run.

Workers are absent: a worker that sends HELLO becomes a learner, and rounds would wait for it.
"""


@dataclass
class LinkMeasurements:
    """Results of a link probe. None or empty means not measured."""

    status: Status | None = None
    refusal: str = ""
    """Reason that the broker or its transport refused this client."""
    round_trips: list[float] = field(default_factory=list)
    """Round-trip times in seconds."""
    clock_ahead_seconds: float | None = None
    """Offset of the broker's clock from the local clock, accurate to half a round trip."""
    welcome: Welcome | None = None
    has_notification: bool = False
    """Whether a notification arrived on the events channel."""
    bytes_moved: int = 0
    seconds_moving: float = 0.0
    fetch_fault: str = ""
    """Reason that the test download failed or was skipped."""

    @property
    def round_trip(self) -> float | None:
        """Median round-trip time in seconds."""
        return statistics.median(self.round_trips) if self.round_trips else None

    @property
    def bytes_per_second(self) -> float | None:
        """Download bandwidth from the broker."""
        return self.bytes_moved / self.seconds_moving if self.seconds_moving > 0 and self.bytes_moved else None


class CountingTransport:
    """Transport wrapper that counts received payload bytes."""

    def __init__(self, transport: ClientTransport) -> None:
        self._transport = transport
        self.num_bytes = 0

    @property
    def link(self) -> LinkState:
        return self._transport.link

    @property
    def denial(self) -> str | None:
        return self._transport.denial

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        return self._transport.send(channel, header, payload)

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        arrivals = self._transport.poll(timeout_seconds)
        self.num_bytes += sum(len(arrival.payload) for arrival in arrivals if arrival.payload is not None)
        return arrivals

    def wake(self) -> None:
        self._transport.wake()

    def close(self) -> None:
        self._transport.close()


class LinkProbe:
    """Single-use probe of the link to a broker. Failures of the peer are recorded, never raised."""

    def __init__(
        self,
        transport: ClientTransport,
        timeout_seconds: float,
        *,
        key: ClientKey | None = None,
        is_relay: bool = False,
        clock: Clock | None = None,
    ) -> None:
        """Create a probe. `timeout_seconds` applies to each reply, and `key` is this client's key, if any.

        Set `is_relay` if the broker is behind a relay and therefore requires proofs.
        """
        self._meter = CountingTransport(transport)
        self._timeout_seconds = timeout_seconds
        self._first_seconds = timeout_seconds if key is None else max(timeout_seconds, DENIAL_SECONDS)
        self._role = ROLES.get("operator" if key is None else key.role)
        self._clock: Clock = clock or SystemClock()
        prove = Prover(key).prove if key is not None and is_relay else None
        self._connection = Connection(self._hello(), self._meter, self._clock, prove=prove)
        self.measured = LinkMeasurements()

    def _hello(self) -> Hello:
        hello = operator_hello("doctor")
        return hello if self._role is None else hello.model_copy(update={"role": self._role})

    def measure(self) -> LinkMeasurements:
        """Run all measurements, then close the connection. Takes at most about ten times the timeout."""
        found = self.measured
        try:
            found.status = self._first_status()
            if found.status is not None:
                self._time_round_trips()
                self._join()
            if found.welcome is not None:
                self._fetch_something()
                self._wait_for_notification()
                self._ask(Leave(), LEAVE_SECONDS)
        finally:
            self._connection.close()
        return found

    # --------------------------------------------------------------------------------------------------------- requests

    def _poll(self, seconds: float) -> list[ClientEvent]:
        events = self._connection.poll(max(0.0, seconds))
        for one in events:
            self.measured.has_notification |= isinstance(one, Notified)
            if isinstance(one, Refused):
                self.measured.refusal = one.text
        return events

    def _ask(self, message: Message, seconds: float) -> Message | None:
        """Send a request and return the reply, or None on timeout or refusal."""
        self._connection.ask(message)
        deadline = self._clock.now() + seconds
        while (left := deadline - self._clock.now()) > 0 and not self.measured.refusal:
            for event in self._poll(left):
                if isinstance(event, Answered) and event.ask is message:
                    return event.reply
        self._connection.client.forget(lambda ask: ask is message)
        return None

    def _first_status(self) -> Status | None:
        reply = self._ask(AskStatus(reports_after=COUNT_MAX), self._first_seconds)
        if isinstance(reply, Error):
            self.measured.refusal = f"{reply.code}: {reply.text}"
        return reply if isinstance(reply, Status) else None

    def _time_round_trips(self) -> None:
        offsets = []
        for _ in range(ROUND_TRIPS):
            asked, asked_unix = self._clock.now(), self._clock.unix()
            reply = self._ask(AskStatus(reports_after=COUNT_MAX), self._timeout_seconds)
            if not isinstance(reply, Status):
                break
            seconds = self._clock.now() - asked
            self.measured.round_trips.append(seconds)
            self.measured.status = reply
            if reply.unix:
                offsets.append((seconds, reply.unix - asked_unix - seconds / 2))
        if offsets:
            # The shortest round trip gives the most accurate offset.
            self.measured.clock_ahead_seconds = min(offsets)[1]

    def _join(self) -> None:
        if self._role is None:
            self.measured.fetch_fault = "with a worker's key nothing can be fetched without joining the run"
            return
        self._connection.start()
        deadline = self._clock.now() + self._timeout_seconds
        while (left := deadline - self._clock.now()) > 0 and not self.measured.refusal:
            for event in self._poll(left):
                if isinstance(event, Welcomed):
                    self.measured.welcome = event.welcome
                    return

    def _wait_for_notification(self) -> None:
        deadline = self._clock.now() + self._timeout_seconds
        while (
            not self.measured.has_notification
            and (left := deadline - self._clock.now()) > 0
            and not self.measured.refusal
        ):
            self._poll(left)

    # -------------------------------------------------------------------------------------------------------- fetching

    def _fetch_something(self) -> None:
        found = self.measured
        assert found.welcome is not None
        if not found.welcome.heads:
            found.fetch_fault = "there is no run yet, so there is nothing to fetch"
            return
        reply = self._ask(AskVersion(fragment=0), self._timeout_seconds)
        blob = _choose_blob(reply) if isinstance(reply, VersionReply) else None
        if blob is None:
            text = reply.text if isinstance(reply, Error) else "the broker listed no blob to download"
            found.fetch_fault = text
            return
        begun, before = self._clock.now(), self._meter.num_bytes
        deadline = begun + FETCH_SECONDS_MAX
        self._connection.fetch(blob, bytes_max=BLOB_BYTES_MAX)
        is_over = False
        while not is_over and (left := deadline - self._clock.now()) > 0 and not found.refusal:
            for event in self._poll(left):
                is_over |= isinstance(event, Fetched)
                if isinstance(event, FetchFailed):
                    found.fetch_fault, is_over = event.text, True
        found.seconds_moving = self._clock.now() - begun
        found.bytes_moved = self._meter.num_bytes - before
        if not found.bytes_moved and not found.fetch_fault:
            found.fetch_fault = f"received 0 of {blob.size_bytes} bytes within {FETCH_SECONDS_MAX:g} s"


def _choose_blob(reply: VersionReply) -> BlobRef | None:
    """Choose the smallest blob that is large enough for a measurement, or else the largest."""
    sources = (reply.snapshot, reply.head)
    blobs = [
        blob for info in sources if info is not None for blob in (info.parameters, info.update) if blob is not None
    ]
    blobs = sorted((blob for blob in (*blobs, *reply.updates) if blob.size_bytes <= BLOB_BYTES_MAX), key=_size)
    large = [blob for blob in blobs if blob.size_bytes >= BLOB_BYTES_WANTED]
    return large[0] if large else blobs[-1] if blobs else None


def _size(blob: BlobRef) -> int:
    return blob.size_bytes
