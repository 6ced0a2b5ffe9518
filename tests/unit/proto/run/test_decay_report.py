"""The report of a delta's weight decay is small, never too high, and refused if it is malformed."""

import base64
import random
import zlib

import pytest

from isles.proto.run.decay import DECAY_CHARACTERS_MAX, pack_decay, unpack_decay
from isles.proto.run.manifest import TENSORS_MAX


def test_shares_are_rounded_down_by_less_than_a_percent():
    shares = [0.0, 1e-9, 3e-4, 0.0123, 0.999, 1.0]
    for found, share in zip(unpack_decay(pack_decay(shares), 6), shares, strict=True):
        assert 0.99 * share <= found <= share


def test_a_stored_report_keeps_its_meaning():
    assert unpack_decay("c$~9qU|_Ik000Dd0R8", 4) == [0.25, 0.0, 0.5, 0.0]


def test_no_decay_is_no_report():
    assert pack_decay([0.0] * 9) == pack_decay([]) == ""
    assert unpack_decay("", 2) == [0, 0]


def test_the_largest_fragment_fits_if_its_tensors_share_a_few_values():
    shares = [0.25, 0.25, 0.0, 0.5, 0.0] * (TENSORS_MAX // 5)
    assert unpack_decay(pack_decay(shares), TENSORS_MAX) == shares


@pytest.mark.parametrize(("count", "least"), [(1000, 0.95), (2500, 0.8), (5000, 0.49)])
def test_experts_that_skip_steps_all_keep_a_similar_share(count, least):
    source = random.Random(1)
    shares = [0.0 if at % 8 == 0 else 1e-4 * source.randrange(50, 100) for at in range(count)]
    text = pack_decay(shares)
    assert len(text) <= DECAY_CHARACTERS_MAX
    for found, share in zip(unpack_decay(text, count), shares, strict=True):
        assert least * share <= found <= share


def test_the_last_tensors_are_omitted_only_if_the_zeros_alone_have_no_room():
    shares = random.Random(1).choices([0, 0.25], k=8000)
    assert unpack_decay(pack_decay(shares), 8000) == shares[:4000] + [0] * 4000


@pytest.mark.parametrize("raw", [b"\xbf\x00", b"\x40\x00", b"\x7f\xc0", b"\x3f", bytes(6), bytes(1 << 20)], ids=len)
def test_a_share_outside_0_to_1_or_a_wrong_length_is_refused(raw):
    with pytest.raises(ValueError, match="share"):
        unpack_decay(base64.b85encode(zlib.compress(raw)).decode(), 2)


@pytest.mark.parametrize("text", ["plain", "é", " ", pack_decay([0.5, 0.25])[:-5]])
def test_other_text_is_refused(text):
    with pytest.raises(ValueError):
        unpack_decay(text, 2)
