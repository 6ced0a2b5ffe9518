"""Concurrent uploads share one window without blocking each other."""

from dataclasses import dataclass, field

from isles.proto.client.protocol import STALL_SECONDS, Answered, Client, Instruction, Send
from isles.proto.client.window import FIRST_BYTES
from isles.proto.messages import BlobRef, Chunk, Credit, Grant, Hello, Limits, Message, Stored, Upload, Welcome
from isles.proto.runtime.digests import digest_of

CHUNK_BYTES = 4096
CREDIT_CHUNKS = 4
WINDOW_BYTES = CREDIT_CHUNKS * CHUNK_BYTES
SESSION = "cd" * 8


@dataclass
class Uploader:
    """A client with uploads, and a fake broker that acknowledges chunks on demand."""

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
            broker_incarnation="ee" * 8,
            seq=0,
            limits=self.limits,
        )
        self.client.handle(welcome, now)

    def begin(self, transfer: int, num_bytes: int, now: float = 0.0) -> None:
        """Start an upload and grant it at once."""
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
        self.receive(self.client.handle(grant, now))

    def receive(self, instructions: list[Instruction]) -> list[int]:
        """Receive the client's chunks, and return their transfer numbers."""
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
        """Acknowledge the oldest chunk, and return the transfer numbers of the chunks that follow."""
        transfer, end = self.in_flight.pop(0)
        self.taken[transfer] = end
        transfers = self.receive(self.client.handle(Credit(transfer=transfer, offset=end), now))
        if end == len(self.data[transfer]):
            message, request = self.asks[transfer]
            assert isinstance(message, Upload)
            stored = Stored(request=request, digest=message.blob.digest)
            transfers += self.receive(self.client.handle(stored, now))
        return transfers

    @property
    def bytes_in_flight(self) -> int:
        return sum(len(self.arrived[transfer]) - self.taken[transfer] for transfer in self.data)


def test_concurrent_uploads_share_one_window() -> None:
    uploader = Uploader()
    for transfer in range(24):
        uploader.begin(transfer, 10 * CHUNK_BYTES + transfer)
        assert uploader.bytes_in_flight <= WINDOW_BYTES
    now = 0.0
    while uploader.in_flight:
        now += 0.001
        uploader.take(now)
        assert uploader.bytes_in_flight < WINDOW_BYTES + CHUNK_BYTES, "the last piece may run past it"
    assert uploader.arrived == uploader.data
    assert len(uploader.stored) == 24


def test_similar_uploads_end_in_the_order_of_their_age() -> None:
    uploader = Uploader()
    for transfer in range(3):
        uploader.begin(transfer, 50 * CHUNK_BYTES - transfer)
    order = [transfer for step in range(150) for transfer in uploader.take(0.001 * step)]
    assert order == sorted(order)
    assert len(uploader.stored) == 3


def test_an_upload_that_waits_for_its_turn_does_not_stall() -> None:
    uploader = Uploader()
    for transfer in range(3):
        uploader.begin(transfer, 200 * CHUNK_BYTES)
    now = 0.0
    while uploader.in_flight:
        now += STALL_SECONDS / 50
        assert uploader.client.tick(now) == []
        uploader.take(now)
    assert uploader.arrived == uploader.data


def test_a_short_upload_does_not_wait_for_the_end_of_a_long_one() -> None:
    uploader = Uploader()
    uploader.begin(1, 1000 * CHUNK_BYTES)
    uploader.begin(2, CHUNK_BYTES)
    assert uploader.arrived[2] == b"", "the window is full"
    uploader.take(0.01)
    assert uploader.arrived[2] == uploader.data[2]


def test_a_long_upload_is_not_starved_by_short_ones_that_fill_the_link() -> None:
    uploader = Uploader()
    uploader.begin(0, 100 * CHUNK_BYTES)
    now, num_short = 0.0, 0
    while uploader.arrived[0] != uploader.data[0]:
        while num_short - len(uploader.stored) < 5:
            num_short += 1
            assert num_short < 25, "they have had over twice its size"
            uploader.begin(num_short, 10 * CHUNK_BYTES, now)
        now += 0.001
        uploader.take(now)
    assert len(uploader.stored) >= 10, "short ones go first at the start"


def test_a_stalled_upload_blocks_others_only_until_it_times_out() -> None:
    uploader = Uploader()
    uploader.begin(1, 100 * CHUNK_BYTES)
    uploader.begin(2, 2 * CHUNK_BYTES, now=5.0)
    assert uploader.arrived[2] == b""
    lost, uploader.in_flight = uploader.in_flight, []
    assert uploader.receive(uploader.client.tick(STALL_SECONDS - 0.1)) == []
    assert 2 in uploader.receive(uploader.client.tick(STALL_SECONDS)), "although the repeated request got no reply"
    assert uploader.arrived[2] == uploader.data[2]
    while uploader.in_flight:
        uploader.take(STALL_SECONDS + 0.1)
    assert [message for message, _ in [uploader.asks[2]]] == uploader.stored

    late = Credit(transfer=1, offset=lost[-1][1])
    assert uploader.receive(uploader.client.handle(late, STALL_SECONDS + 0.2)) == [], "only a GRANT resumes the upload"
    uploader.taken[1] = len(uploader.arrived[1])
    uploader.grant(1, STALL_SECONDS + 0.3)
    while uploader.in_flight:
        uploader.take(STALL_SECONDS + 0.4)
    assert uploader.arrived == uploader.data


def test_slow_credit_causes_no_retry() -> None:
    uploader = Uploader()
    uploader.begin(1, 20 * CHUNK_BYTES)
    now = 0.0
    while uploader.in_flight:
        now += 0.9 * STALL_SECONDS
        assert uploader.receive(uploader.client.tick(now)) == []
        uploader.take(now)
    assert uploader.arrived == uploader.data


def test_a_rejoin_resets_the_window() -> None:
    uploader = Uploader(limits=Limits(chunk_bytes=1 << 20, credit_chunks=8))
    uploader.begin(1, 32 << 20)
    now, most = 0.0, 0
    while uploader.in_flight:
        now += 0.0001
        uploader.take(now)
        most = max(most, uploader.bytes_in_flight)
    assert most > 4 * FIRST_BYTES
    uploader.join(now)
    uploader.begin(2, 32 << 20, now)
    assert uploader.bytes_in_flight <= FIRST_BYTES
