"""Headers are compressed on the wire, unless another release may have to read them."""

import zlib

import pytest

from isles.proto.errors import MessageError
from isles.proto.header_compression import EXPANDED_BYTES_MAX, MARK
from isles.proto.messages import (
    AskStatus,
    Done,
    Error,
    Hello,
    Progress,
    Status,
    SyncCosts,
    pack,
    pack_for_wire,
    unpack,
)

COSTS = SyncCosts(round_trip_seconds=0.08, upload_seconds=0.7, download_seconds=0.6, cycle_bytes=40_000)
HEARTBEAT = Progress(request=9, session="ab" * 16, steps=24, tokens=4096, step_seconds=0.25, costs=COSTS)


def test_a_frequent_header_shrinks_and_both_forms_are_read():
    compressed = pack_for_wire(HEARTBEAT)
    assert len(compressed) < 0.7 * len(pack(HEARTBEAT))
    assert unpack(compressed) == unpack(memoryview(compressed)) == unpack(pack(HEARTBEAT)) == HEARTBEAT


@pytest.mark.parametrize(
    "message",
    [
        Hello(role="worker", id="a" * 40, incarnation="aa" * 16),
        AskStatus(supervisor="aa" * 16),
        Status(run="a" * 40, broker_incarnation="aa" * 16, uptime_seconds=1.0, progress=0.0),
        Error(code="protocol", text="a" * 500),
    ],
    ids=lambda message: type(message).__name__,
)
def test_what_another_release_reads_is_never_compressed(message):
    assert pack_for_wire(message) == pack(message)


def test_a_header_that_would_grow_or_is_over_the_limit_is_sent_as_it_is():
    large = HEARTBEAT.changed(checkpoint_error="a" * EXPANDED_BYTES_MAX)
    assert [pack_for_wire(one) for one in (Done(), large)] == [pack(Done()), pack(large)]


@pytest.mark.parametrize(
    ("header", "text"),
    [
        (MARK + zlib.compress(bytes(EXPANDED_BYTES_MAX + 1), wbits=-12), "at most"),
        (MARK + b"\xff" * 8, "not a valid deflate"),
        (pack_for_wire(HEARTBEAT)[:-2], "whole deflate"),
        (pack_for_wire(HEARTBEAT) * 2, "whole deflate"),
        (MARK, "whole deflate"),
        (MARK + zlib.compress(pack_for_wire(HEARTBEAT), wbits=-12), "msgpack"),
    ],
    ids=["too large", "invalid", "cut", "two streams", "no content", "nested"],
)
def test_an_invalid_stream_is_refused(header, text):
    with pytest.raises(MessageError, match=text):
        unpack(header)
