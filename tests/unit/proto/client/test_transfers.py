"""Concurrent uploads share one window without blocking each other."""

from __future__ import annotations

from dataclasses import dataclass, field

from isles.proto.client.protocol import STALL_SECONDS, Answered, Client, Instruction, Send
from isles.proto.client.window import FIRST_BYTES
from isles.proto.digests import digest_of
from isles.proto.messages import BlobRef, Chunk, Credit, Grant, Hello, Limits, Message, Stored, Upload, Welcome

CHUNK_BYTES = 4096
CREDIT_CHUNKS = 4
WINDOW_BYTES = CREDIT_CHUNKS * CHUNK_BYTES
SESSION = "cd" * 8


@dataclass
class Uploading:
    """A client with uploads, and the broker to which it sends them: it takes a piece when it is told to."""

    client: Client = field(default_factory=lambda: Client(Hello(role="relay", id="relay-us", incarnation="ab" * 8)))
    limits: Limits = field(default_factory=lambda: Limits(chunk_bytes=CHUNK_BYTES, credit_chunks=CREDIT_CHUNKS))
    data: dict[int, bytes] = field(default_factory=dict)
    """By transfer."""
    arrived: dict[int, bytes] = field(default_factory=dict)
    taken: dict[int, int] = field(default_factory=dict)
    in_flight: list[tuple[int, int]] = field(default_factory=list)
    """(transfer, end) of pieces for which no CREDIT was given, in the order in which they were sent."""
    asks: dict[int, tuple[Message, int]] = field(default_factory=dict)
    stored: list[Message] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.join(0.0)

    def join(self, now: float) -> None:
        [hello] = self.client.start(now)
        assert isinstance(hello, Send)
        welcome = Welcome(
            request=hello.message.request,
            new_session=SESSION,
            protocol=(1, 0),
            broker_incarnation="ee" * 8,
            seq=0,
            limits=self.limits,
        )
        self.client.handle(welcome, now)

    def begin(self, transfer: int, num_bytes: int, now: float = 0.0) -> None:
        """One more upload, granted at once."""
        data = bytes([transfer]) * num_bytes
        message = Upload(blob=BlobRef(digest=digest_of(data), size_bytes=num_bytes))
        [ask] = self.client.ask(message, now, data)
        assert isinstance(ask, Send)
        self.data[transfer], self.arrived[transfer], self.taken[transfer] = data, b"", 0
        self.asks[transfer] = message, ask.message.request
        self.grant(transfer, now)

    def grant(self, transfer: int, now: float) -> None:
        grant = Grant(
            request=self.asks[transfer][1],
            transfer=transfer,
            offset=len(self.arrived[transfer]),
            credit_chunks=self.limits.credit_chunks,
        )
        self.hear(self.client.handle(grant, now))

    def hear(self, instructions: list[Instruction]) -> list[int]:
        """What the client sends arrives; of which transfers it was."""
        transfers = []
        for instruction in instructions:
            if isinstance(instruction, Answered):
                self.stored.append(instruction.ask)
            elif isinstance(instruction, Send) and isinstance(instruction.message, Chunk):
                chunk, piece = instruction.message, bytes(instruction.payload or b"")
                assert chunk.offset == len(self.arrived[chunk.transfer]), "every byte once, and in order"
                self.arrived[chunk.transfer] += piece
                self.in_flight.append((chunk.transfer, chunk.offset + len(piece)))
                transfers.append(chunk.transfer)
        return transfers

    def take(self, now: float) -> list[int]:
        """The broker takes the oldest piece; of which transfers more came for it."""
        transfer, end = self.in_flight.pop(0)
        self.taken[transfer] = end
        transfers = self.hear(self.client.handle(Credit(transfer=transfer, offset=end), now))
        if end == len(self.data[transfer]):
            message, request = self.asks[transfer]
            assert isinstance(message, Upload)
            stored = Stored(request=request, digest=message.blob.digest)
            transfers += self.hear(self.client.handle(stored, now))
        return transfers

    @property
    def bytes_in_flight(self) -> int:
        return sum(len(self.arrived[transfer]) - self.taken[transfer] for transfer in self.data)


def test_many_uploads_together_have_under_way_what_one_of_them_may() -> None:
    here = Uploading()
    for transfer in range(24):
        here.begin(transfer, 10 * CHUNK_BYTES + transfer)
        assert here.bytes_in_flight <= WINDOW_BYTES
    now = 0.0
    while here.in_flight:
        now += 0.001
        here.take(now)
        assert here.bytes_in_flight < WINDOW_BYTES + CHUNK_BYTES, "the last piece may run past it"
    assert here.arrived == here.data
    assert len(here.stored) == 24


def test_uploads_that_began_together_advance_together() -> None:
    here = Uploading()
    for transfer in range(3):
        here.begin(transfer, 50 * CHUNK_BYTES)
    for step in range(1, 121):
        here.take(0.001 * step)
        sizes = [len(data) for data in here.arrived.values()]
        assert max(sizes) - min(sizes) <= WINDOW_BYTES, "the first one had the window to itself"


def test_a_short_upload_does_not_wait_for_the_end_of_a_long_one() -> None:
    here = Uploading()
    here.begin(1, 1000 * CHUNK_BYTES)
    here.begin(2, CHUNK_BYTES)
    assert here.arrived[2] == b"", "the window is full"
    here.take(0.01)
    assert here.arrived[2] == here.data[2]


def test_an_upload_without_credit_holds_up_the_others_until_it_is_overdue_and_no_longer() -> None:
    here = Uploading()
    here.begin(1, 100 * CHUNK_BYTES)
    here.begin(2, 2 * CHUNK_BYTES, now=5.0)
    assert here.arrived[2] == b""
    lost, here.in_flight = here.in_flight, []
    assert here.hear(here.client.tick(STALL_SECONDS - 0.1)) == []
    assert 2 in here.hear(here.client.tick(STALL_SECONDS)), "without an answer to what was asked again"
    assert here.arrived[2] == here.data[2]
    while here.in_flight:
        here.take(STALL_SECONDS + 0.1)
    assert [message for message, _ in [here.asks[2]]] == here.stored

    late = Credit(transfer=1, offset=lost[-1][1])
    assert here.hear(here.client.handle(late, STALL_SECONDS + 0.2)) == [], "where it goes on a GRANT says"
    here.taken[1] = len(here.arrived[1])
    here.grant(1, STALL_SECONDS + 0.3)
    while here.in_flight:
        here.take(STALL_SECONDS + 0.4)
    assert here.arrived == here.data


def test_credit_that_comes_late_but_in_time_goes_on_where_it_was() -> None:
    here = Uploading()
    here.begin(1, 20 * CHUNK_BYTES)
    now = 0.0
    while here.in_flight:
        now += 0.9 * STALL_SECONDS
        assert here.hear(here.client.tick(now)) == []
        here.take(now)
    assert here.arrived == here.data


def test_what_was_learnt_of_one_way_to_the_run_says_nothing_of_the_next() -> None:
    here = Uploading(limits=Limits(chunk_bytes=1 << 20, credit_chunks=8))
    here.begin(1, 32 << 20)
    now, most = 0.0, 0
    while here.in_flight:
        now += 0.0001
        here.take(now)
        most = max(most, here.bytes_in_flight)
    assert most > 4 * FIRST_BYTES
    here.join(now)
    here.begin(2, 32 << 20, now)
    assert here.bytes_in_flight <= FIRST_BYTES
