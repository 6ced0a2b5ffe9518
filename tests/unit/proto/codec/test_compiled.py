"""The compiled codecs give the bytes, values and errors of the numpy reference."""

import numpy as np
import pytest
import torch
import zstandard

from isles.proto.codec import dispatch, frame, numpy_codec, parallel, torch_levels
from isles.proto.codec.registry import codec_named, step_codec
from isles.proto.errors import PayloadError
from tests.support.kernels import KINDS, compiled, draw, outcome

pytestmark = pytest.mark.long
NAMES = ("step0.5", "step1.19", "step1.2", "step1.5", "step2", "fp32", "bf16", "int4")
SIZE = 2000


@pytest.fixture(autouse=True)
def _kernels():
    with compiled():
        yield


def assert_equal_to_numpy(name, values):
    encoded = numpy_codec.encode_with_stats(name, values)
    assert dispatch.encode_with_stats(name, values) == encoded
    decoded = numpy_codec.decode(encoded.payload, num_values=values.size)
    out = np.full(values.size + 2, 7, np.float32)
    dispatch.decode(encoded.payload, num_values=values.size, out=out[1:-1])
    assert out.tobytes() == np.pad(decoded, 1, constant_values=7).tobytes()
    for sign, expected in ((1, values + decoded), (-1, values - decoded)):
        total = values.copy()
        dispatch.add_decoded(encoded.payload, total, sign=sign)
        assert total.tobytes() == expected.tobytes()


def decoded_alike(payload, **options):
    expected = outcome(numpy_codec.decode, payload, num_values=SIZE, **options)
    assert outcome(dispatch.decode, payload, num_values=SIZE, **options) == expected
    return expected


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_and_size_of_input(kind):
    for name in NAMES:
        for size in (1, 959, 960, 961, 20_001):
            assert_equal_to_numpy(name, draw(kind, size))


def test_every_packed_step():
    for hundredths in range(50, 160):
        assert_equal_to_numpy(step_codec(hundredths).name, draw("ties", 9000, hundredths))


@pytest.mark.parametrize("magnitude", [1.0, 2.0**-70])
def test_summation_order_matches_at_rounding_borders(magnitude):
    blocks = draw("gaussian", 300 * 960).reshape(300, 960).astype(np.float64)
    blocks *= magnitude * (1 + 1 / 32 - 2.0**-24) / 1.5 / np.sqrt(np.square(blocks).mean(axis=1, keepdims=True))
    values = blocks.astype(np.float32).reshape(-1)
    decoded = numpy_codec.decode(numpy_codec.encode("step1.5", values), num_values=values.size)
    assert {1.0, 1 + 1 / 16} <= set(np.unique(decoded / magnitude))
    assert_equal_to_numpy("step1.5", values)


def test_no_byte_depends_on_the_number_of_cores(monkeypatch):
    values, found = draw("gaussian", 5 * parallel.TASK_VALUES + 5), set()
    update, codec = numpy_codec.encode("step1.5", values), step_codec(150)
    state = values[: parallel.TASK_VALUES + 5]
    for cores in (1, 2, 7):
        for module in (parallel, torch_levels):
            monkeypatch.setattr(module, "available_cores", lambda cores=cores: cores)
        assert dispatch.encode("step1.5", values) == update
        sent = torch_levels.compress(codec, values.size, torch_levels.quantise(codec, torch.tensor(values)))
        found.add((sent.payload, dispatch.encode_state(state), parallel.vector_digest(values)))
    [(contribution, checkpoint, _)] = found
    assert frame.unpack(contribution, num_values=values.size)[1] == frame.unpack(update, num_values=values.size)[1]
    for decode in (dispatch.decode, numpy_codec.decode):
        assert decode(checkpoint, num_values=state.size).tobytes() == state.tobytes()
    assert_equal_to_numpy("step1", state)


@pytest.mark.parametrize("value", [np.nan, -np.nan, np.inf, -np.inf, 3e38])
def test_values_that_cannot_be_encoded(value):
    values = draw("gaussian", SIZE)
    values[1000] = value
    kind, text = outcome(numpy_codec.encode, "step1.5", values)
    assert outcome(dispatch.encode, "step1.5", values) == (kind, text)
    if not np.isfinite(value):
        assert outcome(dispatch.encode_state, values) == outcome(numpy_codec.encode, "fp32", values)


@pytest.mark.parametrize("name", NAMES)
def test_arbitrary_content_in_a_valid_frame(name):
    header, valid = frame.unpack(numpy_codec.encode(name, draw("gaussian", SIZE)), num_values=SIZE)
    kinds = set()
    for byte in range(256):
        for span in (slice(6, None), slice(byte % 6, byte % 6 + 1)):  # the levels; part of a scale
            raw = np.frombuffer(valid, np.uint8).copy()
            raw[span] = byte
            payload = frame.pack(codec_named(name), num_values=SIZE, scale_exponent=header.scale_exponent, raw=raw.data)
            kinds.add(type(decoded_alike(payload)))
            if byte == 255:
                decoded_alike(payload, allow_nonfinite=True)
    assert kinds == {bytes, tuple}


def test_damaged_frames():
    valid = numpy_codec.encode("step1.5", draw("gaussian", SIZE))
    for suffix in (b"\0", zstandard.compress(b""), b"\x50\x2a\x4d\x18\0\0\0\0"):
        assert decoded_alike(valid + suffix)[0] is PayloadError
    for place, byte in enumerate(valid):
        assert decoded_alike(valid[:place])[0] is PayloadError
        decoded_alike(valid[:place] + bytes([byte ^ 1 << place % 8]) + valid[place + 1 :])
    with pytest.raises(PayloadError, match="were expected"):
        dispatch.add_decoded(valid, np.zeros(SIZE + 1, np.float32))


@pytest.mark.parametrize("kind", ["gaussian", "zeros"])
def test_own_frames_are_decompressed_in_place(kind, monkeypatch):
    values = draw(kind, 200_000)
    monkeypatch.delattr(frame, "unpack")
    assert dispatch.decode(dispatch.encode_state(values), num_values=values.size).tobytes() == values.tobytes()
