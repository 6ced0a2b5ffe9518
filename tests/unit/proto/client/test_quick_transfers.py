"""A client sends a small payload with its request, and takes up the downloads that the broker pushes."""

import pytest

from isles.proto.client.protocol import (
    RETRY_SECONDS,
    STALL_SECONDS,
    Announced,
    Answered,
    Client,
    Fetched,
    Send,
)
from isles.proto.messages import (
    BASE_CREDIT_CHUNKS,
    PUSH_BYTES_MAX,
    AskHeads,
    BlobRef,
    Channel,
    Chunk,
    Credit,
    Fetch,
    Grant,
    Hello,
    Limits,
    NewVersion,
    RetryAfter,
    Stored,
    Upload,
    VersionInfo,
    Welcome,
)
from isles.proto.transport.link_state import LinkState
from support.broker_harness import blob_of

CHUNK_BYTES = 4096
DATA = bytes(range(256)) * 16


@pytest.fixture
def client():
    client = Client(Hello(role="worker", id="us-0", incarnation="ab" * 8))
    [hello] = client.start(0.0)
    limits = Limits(chunk_bytes=CHUNK_BYTES, credit_chunks=8)
    fields = {"new_session": "cd" * 8, "broker_incarnation": "ee" * 8, "seq": 0, "limits": limits}
    client.handle(Welcome(request=hello.message.request, **fields), 0.0)
    return client


def upload(client, now=0.0, data=DATA, **options):
    [send] = client.ask(Upload(blob=blob_of(data)), now, data, **options)
    return send


def grant(send, offset=0):
    return Grant(request=send.message.request, transfer=5, offset=offset, credit_chunks=2)


def stored(send):
    return Stored(request=send.message.request, digest=send.message.blob.digest)


def payloads(instructions):
    return [bytes(one.payload) for one in instructions if isinstance(one, Send) and one.payload is not None]


def test_a_small_payload_goes_with_its_request(client):
    send = upload(client)
    assert (send.channel, bytes(send.payload)) == (Channel.BULK, DATA)
    assert client.handle(stored(send), 0.1) == [Answered(Upload(blob=blob_of(DATA)), stored(send))]
    assert (client.traffic.sent, client.next_deadline) == (len(DATA), None)


@pytest.mark.parametrize("reason", ["large", "ordered", "bulk closed"])
def test_any_other_payload_waits_for_its_grant(client, reason):
    client.follow(LinkState(is_bulk_closed=reason == "bulk closed"), 0.0)
    send = upload(client, data=DATA + b"!" * (reason == "large"), is_ordered=reason == "ordered")
    assert (send.channel, send.payload) == (Channel.CONTROL, None)


@pytest.mark.parametrize("end", ["stored", "deferred", "cancelled"])
def test_payloads_without_a_grant_stay_within_the_base_credit_until_one_ends(client, end):
    sends = [upload(client) for _ in range(BASE_CREDIT_CHUNKS + 1)]
    assert payloads(sends) == [DATA] * BASE_CREDIT_CHUNKS
    if end == "cancelled":
        client.forget(lambda _: True)
    else:
        deferral = RetryAfter(request=sends[0].message.request, seconds=1.0, reason="full")
        client.handle(stored(sends[0]) if end == "stored" else deferral, 0.1)
    assert upload(client).payload is not None


def test_a_copy_that_overtakes_the_payload_does_not_send_it_again(client):
    send = upload(client)
    assert client.tick(RETRY_SECONDS) == [Send(Channel.CONTROL, send.message)]
    assert client.handle(grant(send), 1.1) == client.tick(STALL_SECONDS - 0.1) == []
    assert [type(one) for one in client.handle(stored(send), STALL_SECONDS - 0.1)] == [Answered]


def test_a_lost_payload_is_sent_again_after_a_stall(client):
    send = upload(client)
    client.tick(RETRY_SECONDS)
    client.handle(grant(send), 1.1)
    assert client.tick(STALL_SECONDS) == [Send(Channel.CONTROL, send.message)]
    assert payloads(client.handle(grant(send), STALL_SECONDS)) == [DATA]


@pytest.mark.parametrize(("link", "expected"), [(LinkState(bulk_resets=1), [DATA]), (LinkState(control_resets=1), [])])
def test_a_payload_is_sent_again_at_once_only_if_its_own_connection_was_reset(client, link, expected):
    send = upload(client)
    assert client.follow(link, 0.1)[0] == Send(Channel.CONTROL, send.message)
    assert payloads(client.handle(grant(send), 0.2)) == expected


def test_a_payload_that_the_broker_has_deferred_follows_the_next_grant(client):
    send = upload(client)
    client.handle(RetryAfter(request=send.message.request, seconds=1.0, reason="memory"), 0.1)
    assert client.tick(1.1) == [Send(Channel.CONTROL, send.message)]
    assert payloads(client.handle(grant(send), 1.2)) == [DATA]


def test_a_relays_grant_at_the_end_acknowledges_the_payload(client):
    send = upload(client)
    assert client.handle(grant(send, len(DATA)), 0.1) == []
    assert client.traffic.sent == len(DATA)


def test_requests_are_not_repeated_while_they_may_be_queued_behind_payloads(client):
    client.handle(stored(upload(client)), 1.5)
    client.ask(AskHeads(), 2.0)
    assert client.next_deadline == 2.0 + 2 * 1.5
    client.forget(lambda _: True)
    for _ in range(12):
        client.handle(stored(upload(client, 3.0)), 3.0)
    client.ask(AskHeads(), 4.0)
    assert client.next_deadline == 4.0 + RETRY_SECONDS


def version_of(blob):
    return NewVersion(head=VersionInfo(fragment=0, version=1, parameters_digest="1" * 64), updates=(blob,))


def events(instructions):
    return [one for one in instructions if not isinstance(one, Send)]


def test_a_pushed_update_arrives_without_a_request(client):
    version = version_of(blob_of(2 * DATA))
    announced, credit = client.handle(version, 0.1, DATA)
    assert announced == Announced(version, is_pushed=True)
    assert (type(credit.message), credit.message.offset) == (Credit, len(DATA))
    rest = client.handle(Chunk(transfer=version.transfer, offset=len(DATA)), 0.2, DATA)
    assert events(rest) == [Fetched(blob_of(2 * DATA), bytearray(2 * DATA))]


@pytest.mark.parametrize(
    ("first_chunk", "size", "offset"), [(DATA, 2, len(DATA)), (DATA[::-1], 1, 0)], ids=["cut", "bad"]
)
def test_a_push_that_fails_continues_as_a_fetch(client, first_chunk, size, offset):
    output = [*client.handle(version_of(blob_of(size * DATA)), 0.0, first_chunk), *client.tick(STALL_SECONDS)]
    assert {one.message.offset for one in output if isinstance(one, Send) and type(one.message) is Fetch} == {offset}


def test_a_version_without_a_payload_starts_no_download(client):
    version = version_of(blob_of(DATA))
    assert (client.handle(version, 0.1), client.next_deadline) == ([Announced(version, is_pushed=False)], None)


@pytest.mark.parametrize("is_fetched", [True, False], ids=["being fetched", "too large"])
def test_an_unwanted_push_is_acknowledged_whole(client, is_fetched):
    blob = blob_of(2 * DATA) if is_fetched else BlobRef(digest="5e" * 32, size_bytes=PUSH_BYTES_MAX + 1)
    client.fetch(blob, 0.0, bytes_max=PUSH_BYTES_MAX)
    announced, credit = client.handle(version_of(blob), 0.1, DATA)
    assert announced.is_pushed is is_fetched
    assert (credit.message.transfer, credit.message.offset) == (announced.version.transfer, blob.size_bytes)
