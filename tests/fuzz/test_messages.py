"""Untrusted headers give a message or a one-line error, within bounded memory."""

import subprocess
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.proto.errors import MessageError
from isles.proto.messages import Message, pack, unpack

if TYPE_CHECKING:
    from tests.fuzz.conftest import Mutator

BOMB_BYTES_MAX = 160 << 20
"""Memory limit for parsing any header.

It allows HEADER_VALUES_MAX values of 60 bytes plus an 8-byte reference each, two copies of the 8 MiB header, and a
margin of one third.
"""

MakeMutator = Callable[[int], "Mutator"]


def read(header: bytes, check_error_text: Callable[[Exception], None]) -> Message | None:
    """Return the message after checking that it round-trips, or None if the header is rejected."""
    try:
        message = unpack(header)
    except MessageError as error:
        check_error_text(error)
        return None
    assert unpack(pack(message)) == message
    return message


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_mutated_message_round_trips_or_is_rejected(
    make_mutator: MakeMutator,
    sample_messages: tuple[Message, ...],
    check_error_text: Callable[[Exception], None],
    seed: int,
) -> None:
    mutator, num_read = make_mutator(seed), 0
    for _ in range(12):
        for message in sample_messages:
            num_read += read(mutator.mutate_message(message), check_error_text) is not None
    assert num_read > 20, "some mutated messages must remain valid"


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 110))
def test_mutated_messages_soak(
    make_mutator: MakeMutator,
    sample_messages: tuple[Message, ...],
    check_error_text: Callable[[Exception], None],
    seed: int,
) -> None:
    mutator = make_mutator(seed)
    for _ in range(1000):
        for message in sample_messages:
            read(mutator.mutate_message(message), check_error_text)


@given(data=st.binary(max_size=300))
def test_random_bytes_round_trip_or_are_rejected(data: bytes) -> None:
    for header in (data, b"\x92\x01\x80" + data, b"\x92\x05\x81\xa5steps" + data):
        try:
            message = unpack(header)
        except MessageError:
            continue
        assert unpack(pack(message)) == message


BOMBS = """
import resource, sys
import msgpack
from isles.proto.errors import MessageError
from isles.proto.messages import HEADER_BYTES_MAX, unpack
from isles.proto.run.release import RELEASE

SIZE = HEADER_BYTES_MAX - 200
def array(item, num):
    return b"\\xdd" + num.to_bytes(4, "big") + item * num
def arrays(item):
    whole = array(item, 60_000)
    return array(whole, SIZE // len(whole))
def under(tag, field, value):
    return b"\\x92" + msgpack.packb(tag) + b"\\x81" + msgpack.packb(field) + value
ITEMS = [b"\\x80", b"\\x90", b"\\x91\\x00", b"\\x81\\x00\\x00", b"\\xa2ab", b"\\xcd\\x7f\\xff", b"\\xc0",
         b"\\xcb" + bytes(8), b"\\xc4\\x01a", b"\\xd6\\xff" + bytes(4)]
FIELDS = [(32, "unknown"), (3, "versions"), (10, "contribution"), (46, "recipe"), (40, "fragments"), (1, "stated")]
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
for number, item in enumerate(ITEMS):
    maps = b"\\xdf" + (4000).to_bytes(4, "big") + b"".join(b"\\xcd" + n.to_bytes(2, "big") + item for n in range(4000))
    bomb = (array(item, SIZE // len(item)), arrays(item), array(maps, SIZE // len(maps)))[number % 3]
    try:
        unpack(under(*FIELDS[number % len(FIELDS)], bomb))
    except MessageError:
        pass
wrong = {"cursor": {str(n): [] for n in range(4000)}}
for tag, fields in ((2, {"rows": [wrong] * 14 + [{}] * 4000}), (10, {"contribution": wrong}),
                    (46, {"recipe": {"ingredients": [{}] * 4000}}), (1, {"stated": {str(n): [] for n in range(4000)}})):
    try:
        unpack(msgpack.packb([tag, fields | {"release": RELEASE}]))
    except MessageError:
        pass
print((resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) << (0 if sys.platform == "darwin" else 10))
"""


@pytest.mark.long
def test_header_bombs_stay_within_memory_limit() -> None:
    done = subprocess.run([sys.executable, "-P", "-c", BOMBS], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    assert int(done.stdout) <= BOMB_BYTES_MAX
