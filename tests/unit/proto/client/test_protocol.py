"""Client state machine: timeouts, retries and refusals."""

import pytest

from isles.proto.client.protocol import (
    RETRY_SECONDS,
    STALL_SECONDS,
    Answered,
    Client,
    Fetched,
    FetchFailed,
    Instruction,
    Notified,
    Refused,
    Send,
    Welcomed,
    as_error,
)
from isles.proto.messages import (
    Alive,
    AskHeads,
    AskStatus,
    BlobRef,
    Channel,
    Chunk,
    Credit,
    Done,
    Error,
    ErrorCode,
    Fenced,
    Fetch,
    Grant,
    Heads,
    Hello,
    Hint,
    Limits,
    Message,
    Progress,
    RetryAfter,
    Stored,
    Upload,
    Welcome,
)
from isles.proto.runtime.digests import digest_of
from isles.proto.transport.link_state import LinkState

CHUNK_BYTES = 4096
INCARNATION = "ab" * 8


def make_client() -> Client:
    return Client(Hello(role="worker", id="us-0", incarnation=INCARNATION))


def welcome(request: int, session: str = "cd" * 8, credit_chunks: int = 2) -> Welcome:
    limits = Limits(chunk_bytes=CHUNK_BYTES, credit_chunks=credit_chunks)
    return Welcome(request=request, new_session=session, broker_incarnation="ee" * 8, seq=0, limits=limits)


def sent(instructions: list[Instruction]) -> list[Message]:
    return [instruction.message for instruction in instructions if isinstance(instruction, Send)]


def joined(client: Client, now: float = 0.0, **kwargs: int) -> Client:
    [hello] = sent(client.start(now))
    client.handle(welcome(hello.request, **kwargs), now)
    return client


def blob_of(data: bytes) -> BlobRef:
    return BlobRef(digest=digest_of(data), size_bytes=len(data))


def test_hello_is_repeated_until_there_is_a_welcome() -> None:
    client = make_client()
    [hello] = sent(client.start(0.0))
    assert isinstance(hello, Hello)
    assert client.tick(0.01) == []
    deadline = client.next_deadline
    assert deadline is not None
    assert sent(client.tick(deadline)) == [hello]
    assert client.handle(welcome(hello.request), 1.0) == [Welcomed(welcome(hello.request))]
    assert client.next_deadline is None


def test_a_welcome_that_answers_an_older_hello_is_ignored() -> None:
    client = make_client()
    [old] = sent(client.start(0.0))
    [new] = sent(client.start(1.0))
    assert client.handle(welcome(old.request), 1.1) == []
    assert client.handle(welcome(new.request), 1.2) != []
    assert client.handle(welcome(new.request), 1.3) == []


@pytest.mark.parametrize("code", ["protocol", "run", "manifest", "settings"])
def test_a_refused_hello_ends_the_client(code: ErrorCode) -> None:
    client = make_client()
    [hello] = sent(client.start(0.0))
    client.ask(AskHeads(), 0.0)
    assert client.handle(Error(request=hello.request, code=code, text="no"), 0.1) == [Refused(code, "no")]
    assert client.next_deadline is None
    assert client.tick(1e9) == []


def test_a_damaged_store_refuses_new_clients_but_not_rejoining_ones() -> None:
    client = make_client()
    [hello] = sent(client.start(0.0))
    damaged = Error(request=hello.request, code="damaged", text="the entry of version 3 is damaged")
    assert client.handle(damaged, 0.1) == [Refused("damaged", damaged.text)]
    client = make_client()
    [hello] = sent(client.start(0.0))
    client.handle(welcome(hello.request), 0.1)
    [again] = sent(client.handle(Error(code="unknown-session", text=""), 1.0))
    assert client.handle(damaged.model_copy(update={"request": again.request}), 1.1) == []
    assert client.next_deadline is not None


def test_requests_wait_for_the_session() -> None:
    client = make_client()
    [hello] = sent(client.start(0.0))
    assert client.ask(AskHeads(), 0.0) == []
    asks = sent(client.handle(welcome(hello.request), 0.1))
    assert [type(ask) for ask in asks] == [AskHeads]
    assert asks[0].session == "cd" * 8


def test_status_is_asked_without_a_session() -> None:
    client = make_client()
    assert [type(message) for message in sent(client.ask(AskStatus(), 0.0))] == [AskStatus]


def test_a_request_is_retried_with_the_same_number() -> None:
    client = joined(make_client())
    ask = AskHeads()
    [first] = sent(client.ask(ask, 10.0))
    assert client.tick(10.0 + RETRY_SECONDS / 2) == []
    [second] = sent(client.tick(10.0 + RETRY_SECONDS))
    assert second == first
    reply = Heads(request=first.request, broker_incarnation="ee" * 8, seq=1, heads=())
    assert client.handle(reply, 12.0) == [Answered(ask, reply)]
    assert client.handle(reply, 12.1) == []
    assert client.tick(1e9) == []


def test_retry_backoff_grows_and_is_bounded() -> None:
    client = joined(make_client())
    client.ask(AskHeads(), 0.0)
    waits, now = [], 0.0
    for _ in range(8):
        deadline = client.next_deadline
        assert deadline is not None
        waits.append(deadline - now)
        now = deadline
        assert len(sent(client.tick(now))) == 1
    assert waits == sorted(waits)
    assert waits[-1] == waits[-2] == 8.0


def test_open_requests_are_repeated_after_a_lost_session() -> None:
    client = joined(make_client())
    client.ask(AskHeads(), 0.0)
    client.fetch(blob_of(b"x"), 0.0, bytes_max=10)
    [hello] = sent(client.handle(Error(code="unknown-session", text=""), 1.0))
    assert isinstance(hello, Hello)
    assert client.handle(Error(code="unknown-session", text=""), 1.0) == []  # one HELLO is enough
    events = client.handle(welcome(hello.request, session="99" * 8), 1.1)
    assert isinstance(events[0], Welcomed)
    assert [(type(message), message.session) for message in sent(events)] == [(AskHeads, "99" * 8), (Fetch, "99" * 8)]


def test_a_newer_incarnation_ends_the_client() -> None:
    client = joined(make_client())
    [ask] = sent(client.ask(Progress(), 0.0))
    [events] = client.handle(Fenced(request=ask.request), 0.1)
    assert isinstance(events, Refused)
    assert events.code == "fenced"


def test_an_old_epoch_does_not_end_the_client() -> None:
    client = joined(make_client())
    ask = AskHeads()
    [message] = sent(client.ask(ask, 0.0))
    fenced = Fenced(request=message.request, epoch=3)
    assert client.handle(fenced, 0.1) == [Answered(ask, fenced)]
    assert not client.is_refused


def test_retry_after_is_obeyed() -> None:
    client = joined(make_client())
    [message] = sent(client.ask(AskHeads(), 0.0))
    assert client.handle(RetryAfter(request=message.request, seconds=30.0, reason="disk"), 1.0) == []
    assert client.tick(30.9) == []
    assert sent(client.tick(31.0)) == [message]


def test_a_superseded_request_is_not_retried_but_its_late_reply_counts_once() -> None:
    client, report = joined(make_client()), Progress(steps=3)
    [request] = sent(client.ask(report, 0.0))
    client.supersede(Progress)
    assert client.tick(1e9) == []
    alive = Alive(request=request.request)
    assert [client.handle(alive, 1e9) for _ in range(2)] == [[Answered(report, alive)], []]


def test_a_cancelled_request_is_not_retried() -> None:
    client = joined(make_client())
    client.ask(AskHeads(), 0.0)
    assert client.is_asking(AskHeads)
    client.forget(lambda message: isinstance(message, AskHeads))
    assert not client.is_asking(AskHeads)
    assert client.tick(1e9) == []


# ------------------------------------------------------------------------------------------------------------ uploads


def pieces(instructions: list[Instruction]) -> list[tuple[int, bytes]]:
    return [
        (instruction.message.offset, bytes(instruction.payload or b""))
        for instruction in instructions
        if isinstance(instruction, Send) and isinstance(instruction.message, Chunk)
    ]


def test_an_upload_sends_no_more_than_its_credit_and_every_byte_once() -> None:
    client = joined(make_client())
    data = bytes(range(256)) * 80  # five chunks
    upload = Upload(blob=blob_of(data))
    [ask] = sent(client.ask(upload, 0.0, data))
    arrived = b""
    instructions = client.handle(Grant(request=ask.request, transfer=5, offset=0, credit_chunks=2), 0.1)
    while len(arrived) < len(data):
        chunks = pieces(instructions)
        assert 1 <= len(chunks) <= 2
        instructions = []
        for offset, piece in chunks:
            assert offset == len(arrived)
            arrived += piece
            instructions += client.handle(Credit(transfer=5, offset=len(arrived)), 0.2)
    assert arrived == data
    stored = Stored(request=ask.request, digest=upload.blob.digest)
    assert client.handle(stored, 0.3) == [Answered(upload, stored)]


def test_duplicate_uploads_send_once_and_answer_both() -> None:
    client = joined(make_client())
    data, other = bytes(CHUNK_BYTES), bytes([1]) * CHUNK_BYTES
    first, second = Upload(blob=blob_of(data)), Upload(blob=blob_of(data))
    [ask] = sent(client.ask(first, 0.0, data, is_ordered=True))
    [again] = sent(client.ask(second, 0.0, data, is_ordered=True))
    [third] = sent(client.ask(Upload(blob=blob_of(other)), 0.0, other, is_ordered=True))
    instructions = client.handle(Grant(request=ask.request, transfer=5, offset=0, credit_chunks=1), 0.1)
    instructions += client.handle(Grant(request=again.request, transfer=5, offset=0, credit_chunks=1), 0.1)
    assert pieces(instructions) == [(0, data)]
    assert pieces(client.handle(Grant(request=third.request, transfer=6, offset=0, credit_chunks=1), 0.1)) == []
    instructions = client.handle(Stored(request=ask.request, digest=first.blob.digest), 0.3)
    assert again in sent(instructions)
    assert pieces(instructions) == [(0, other)]
    stored = Stored(request=again.request, digest=first.blob.digest)
    assert client.handle(stored, 0.4) == [Answered(second, stored)]


def test_a_stalled_upload_resumes_at_the_brokers_offset() -> None:
    client = joined(make_client())
    data = bytes(5 * CHUNK_BYTES)
    [ask] = sent(client.ask(Upload(blob=blob_of(data)), 0.0, data, is_ordered=True))
    client.handle(Grant(request=ask.request, transfer=5, offset=0, credit_chunks=2), 0.0)
    assert sent(client.tick(STALL_SECONDS - 0.1)) == []
    assert sent(client.tick(STALL_SECONDS)) == [ask]
    chunks = pieces(client.handle(Grant(request=ask.request, transfer=6, offset=CHUNK_BYTES, credit_chunks=2), 20.0))
    assert [offset for offset, _ in chunks] == [CHUNK_BYTES, 2 * CHUNK_BYTES]


def test_late_grants_for_retries_resend_nothing_but_a_further_one_does() -> None:
    client = joined(make_client())
    data = bytes(CHUNK_BYTES)
    [ask] = sent(client.ask(Upload(blob=blob_of(data)), 0.0, data, is_ordered=True))
    assert sent(client.tick(1.0)) == sent(client.tick(3.0)) == [ask]
    grant = Grant(request=ask.request, transfer=5, offset=0, credit_chunks=2)
    assert [pieces(client.handle(grant, now)) for now in (4.0, 5.0, 7.0, 8.0)] == [[(0, data)], [], [], [(0, data)]]


def test_an_unknown_upload_is_retried_without_blocking_others() -> None:
    client = joined(make_client())
    data, other = bytes(CHUNK_BYTES), bytes([1]) * CHUNK_BYTES
    [ask] = sent(client.ask(Upload(blob=blob_of(data)), 0.0, data, is_ordered=True))
    [second] = sent(client.ask(Upload(blob=blob_of(other)), 0.0, other, is_ordered=True))
    client.handle(Grant(request=ask.request, transfer=5, offset=0, credit_chunks=1), 0.1)
    assert pieces(client.handle(Grant(request=second.request, transfer=6, offset=0, credit_chunks=1), 0.1)) == []
    forgotten = Error(request=5, code="unknown-upload", text="there is no open upload 5")
    instructions = client.handle(forgotten, 0.2)
    assert ask in sent(instructions)
    assert pieces(instructions) == [(0, other)]
    assert client.handle(forgotten, 0.3) == [], "repeated errors for its other chunks are ignored"


@pytest.mark.parametrize("num_requests", [1, 2])
def test_a_grant_for_another_transfer_frees_the_window_once_no_request_needs_the_old_one(num_requests) -> None:
    client = joined(make_client())
    data = bytes(CHUNK_BYTES)
    asks = [sent(client.ask(Upload(blob=blob_of(data)), 0.0, data, is_ordered=True))[0] for _ in range(num_requests)]

    def grant_all(transfer, now):
        grants = [Grant(request=ask.request, transfer=transfer, offset=0, credit_chunks=1) for ask in asks]
        return [[chunk.transfer for chunk in sent(client.handle(grant, now))] for grant in grants]

    others = (num_requests - 1) * [[]]
    assert grant_all(5, 0.1) == [[5], *others]  # this chunk is lost
    assert grant_all(6, 0.2) == [*others, [6]]


def test_a_late_grant_for_a_dropped_transfer_does_not_stop_the_upload() -> None:
    client = joined(make_client())
    data = bytes(2 * CHUNK_BYTES)
    [ask] = sent(client.ask(Upload(blob=blob_of(data)), 0.0, data, is_ordered=True))
    client.handle(Grant(request=ask.request, transfer=6, offset=0, credit_chunks=1), 0.1)
    client.handle(Grant(request=ask.request, transfer=5, offset=0, credit_chunks=1), 0.2)
    assert sent(client.handle(Error(request=5, code="unknown-upload", text="there is no open upload 5"), 0.3)) == [ask]
    resumed = client.handle(Grant(request=ask.request, transfer=6, offset=CHUNK_BYTES, credit_chunks=1), 0.4)
    assert pieces(resumed) == [(CHUNK_BYTES, data[CHUNK_BYTES:])]


def test_a_grant_beyond_the_end_sends_nothing() -> None:
    client = joined(make_client())
    [ask] = sent(client.ask(Upload(blob=blob_of(b"abc")), 0.0, b"abc", is_ordered=True))
    assert client.handle(Grant(request=ask.request, transfer=5, offset=3, credit_chunks=2), 0.1) == []
    assert client.handle(Credit(transfer=5, offset=1 << 40), 0.1) == []


def test_an_upload_that_arrives_damaged_is_repeated_and_then_given_up() -> None:
    client = joined(make_client())
    upload = Upload(blob=blob_of(b"abc"))
    [ask] = sent(client.ask(upload, 0.0, b"abc", is_ordered=True))
    damaged = Error(request=ask.request, code="damaged", text="digest")
    for _ in range(3):
        assert sent(client.handle(damaged, 0.1)) == [ask]
    assert client.handle(damaged, 0.1) == [Answered(upload, damaged)]


# ---------------------------------------------------------------------------------------------------------- downloads


def test_a_fetched_blob_is_whole_and_has_its_digest() -> None:
    client = joined(make_client())
    data = bytes(range(256)) * 40
    blob = blob_of(data)
    [fetch] = sent(client.fetch(blob, 0.0, bytes_max=1 << 20))
    assert isinstance(fetch, Fetch)
    events: list[Instruction] = []
    for offset in range(0, len(data), CHUNK_BYTES):
        events = client.handle(Chunk(transfer=fetch.transfer, offset=offset), 0.1, data[offset : offset + CHUNK_BYTES])
        assert isinstance(sent(events)[0], Credit)
    assert events[-1] == Fetched(blob, bytearray(data))
    assert client.next_deadline is None


def test_a_chunk_out_of_order_is_dropped_and_fetched_again() -> None:
    client = joined(make_client())
    data = bytes(3 * CHUNK_BYTES)
    [fetch] = sent(client.fetch(blob_of(data), 0.0, bytes_max=1 << 20))
    assert isinstance(fetch, Fetch)
    client.handle(Chunk(transfer=fetch.transfer, offset=0), 0.1, data[:CHUNK_BYTES])
    assert client.handle(Chunk(transfer=fetch.transfer, offset=2 * CHUNK_BYTES), 0.2, data[:CHUNK_BYTES]) == []
    [again] = sent(client.tick(0.1 + STALL_SECONDS))
    assert isinstance(again, Fetch)
    assert again.offset == CHUNK_BYTES


def test_overlapping_chunks_of_two_fetches_make_one_blob() -> None:
    client = joined(make_client())
    data = bytes(range(256)) * 40
    [fetch] = sent(client.fetch(blob_of(data), 0.0, bytes_max=1 << 20))
    assert isinstance(fetch, Fetch)
    earlier, later = [(0, 3000), (3000, 4000)], [(0, 2500), (2500, 3500), (3500, 6500), (6500, len(data))]
    client.tick(STALL_SECONDS)
    events: list[Instruction] = []
    arrived = []
    for start, end in earlier + later:
        events = client.handle(Chunk(transfer=fetch.transfer, offset=start), STALL_SECONDS, data[start:end])
        [credit] = sent(events)
        assert isinstance(credit, Credit)
        arrived.append(credit.offset)
    assert arrived == [3000, 4000, 4000, 4000, 6500, len(data)]
    assert events[-1] == Fetched(blob_of(data), bytearray(data))


def test_an_oversized_blob_is_not_fetched() -> None:
    client = joined(make_client())
    [events] = client.fetch(BlobRef(digest="0" * 64, size_bytes=1 << 50), 0.0, bytes_max=1 << 20)
    assert isinstance(events, FetchFailed)
    assert client.next_deadline is None


def test_a_corrupt_fetch_fails_after_retries() -> None:
    for payload in (b"toolong", b"xyz"):
        client = joined(make_client())
        [fetch] = sent(client.fetch(blob_of(b"abc"), 0.0, bytes_max=10))
        assert isinstance(fetch, Fetch)
        events: list[Instruction] = []
        for _ in range(4):
            events = client.handle(Chunk(transfer=fetch.transfer, offset=0), 0.1, payload)
        assert isinstance(events[-1], FetchFailed)


def test_duplicate_fetches_are_merged() -> None:
    client = joined(make_client())
    assert len(client.fetch(blob_of(b"abc"), 0.0, bytes_max=10)) == 1
    assert client.fetch(blob_of(b"abc"), 0.0, bytes_max=10) == []


def test_a_blob_the_broker_does_not_have_is_reported() -> None:
    client = joined(make_client())
    blob = blob_of(b"abc")
    [fetch] = sent(client.fetch(blob, 0.0, bytes_max=10))
    events = client.handle(Error(request=fetch.request, code="not-found", text="gone"), 0.1)
    assert events == [FetchFailed(blob, "gone", "not-found")]


def test_a_deferred_fetch_obeys_retry_after() -> None:
    client = joined(make_client())
    [fetch] = sent(client.fetch(blob_of(b"abc"), 0.0, bytes_max=10))
    assert client.handle(RetryAfter(request=fetch.request, seconds=2.0, reason="busy"), 0.1) == []
    assert client.tick(2.0) == []
    [again] = sent(client.tick(2.1))
    assert isinstance(again, Fetch)


def test_notifications_are_delivered_and_stray_messages_ignored() -> None:
    client = joined(make_client())
    hint = Hint(broker_incarnation="ee" * 8, seq=1, kind="beat")
    assert client.handle(hint, 0.1) == [Notified(hint)]
    assert client.heard_at == 0.1
    for stray in (Done(request=77), Credit(transfer=77, offset=1), Chunk(transfer=77, offset=0)):
        assert client.handle(stray, 0.2, b"x") == []


def test_requests_use_control_and_payloads_use_bulk() -> None:
    client = joined(make_client())
    channels = {}
    for instruction in client.ask(AskHeads(), 0.0) + client.fetch(blob_of(b"abc"), 0.0, bytes_max=10):
        assert isinstance(instruction, Send)
        channels[type(instruction.message)] = instruction.channel
    assert channels == {AskHeads: Channel.CONTROL, Fetch: Channel.BULK}


def test_an_unexpected_reply_becomes_an_error() -> None:
    own = Error(code="damaged", text="blob 12 is damaged")
    assert as_error(own) is own
    assert (as_error(Done()).code, as_error(Done()).text) == ("bad-message", "Unexpected reply Done")


def transferring():
    """Return a client in the middle of an upload and a download."""
    client, data = joined(make_client()), bytes(9 * CHUNK_BYTES)
    [upload] = sent(client.ask(Upload(blob=blob_of(data)), 0.0, data))
    client.handle(Grant(request=upload.request, transfer=77, offset=0, credit_chunks=2), 0.0)
    [fetch] = sent(client.fetch(blob_of(data), 0.0, bytes_max=len(data)))
    client.handle(Chunk(transfer=fetch.transfer, offset=0), 0.0, data[:CHUNK_BYTES])
    return client, upload, fetch


def test_a_reset_resumes_transfers_at_once_and_only_once():
    client, upload, fetch = transferring()
    assert sent(client.follow(LinkState(bulk_resets=1), 0.0)) == [upload, fetch.changed(offset=CHUNK_BYTES)]
    assert client.follow(LinkState(bulk_resets=1), 0.0) == []


def test_an_idle_worker_shows_the_broker_its_new_bulk_connection():
    [send] = joined(make_client()).follow(LinkState(bulk_resets=1), 0.0)
    assert (send.channel, type(send.message)) == (Channel.BULK, Credit)


def test_the_heartbeat_reports_a_closed_bulk_port_and_an_upload_that_stands_still():
    client, upload, _ = transferring()

    def is_blocked(now):
        return sent(client.ask(Progress(), now))[0].is_bulk_blocked

    for now, expected in ((STALL_SECONDS, False), (2 * STALL_SECONDS, True)):
        client.tick(now)
        client.handle(Grant(request=upload.request, transfer=77, offset=0, credit_chunks=2), now)
        assert is_blocked(now) is expected
    client.handle(Credit(transfer=77, offset=CHUNK_BYTES), now)
    assert not is_blocked(now)
    client.follow(LinkState(is_bulk_closed=True), now)
    assert is_blocked(now)


def test_a_reset_of_control_alone_repeats_no_chunks():
    client, _, _ = transferring()
    asked = client.ask(AskHeads(), 0.0)
    assert client.follow(LinkState(control_resets=1), 0.0) == asked


def test_a_download_waits_two_turns_for_others_on_a_slow_link():
    client, data = joined(make_client()), bytes(9 * CHUNK_BYTES)
    [served], [waiting] = (sent(client.fetch(blob_of(one), 0.0, bytes_max=len(one))) for one in (data, b"other"))
    repeated = []
    for number in range(6):
        now = 10.0 * (number + 1)
        client.handle(Chunk(transfer=served.transfer, offset=number * CHUNK_BYTES), now, data[:CHUNK_BYTES])
        repeated.append(sent(client.tick(now)))
    assert repeated == [[]] * 5 + [[waiting]]
