"""Tests for metadata and payload screening and its rejection messages."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from isles.outer.merge.numpy_backend import screen_payload
from isles.outer.screening.metadata import codec_error, screen_metadata
from isles.proto.codec import encode
from isles.proto.messages import Contribution
from isles.proto.rules.automatic import CODECS
from isles.proto.run.decay import pack_decay
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings

SLICES = (TensorSlice("a.weight", 0, 6, (2, 3)), TensorSlice("b.bias", 6, 10, (4,)))
SYNC = SyncSettings(codec_up="fp32", merge_rule="mean")
Make = Callable[..., Contribution]


@pytest.fixture
def contribution(make_contribution: Make) -> Contribution:
    return make_contribution("eu-1", codec="fp32", base_version=3)


def payload_with(value: float, place: int) -> bytes:
    vector = np.ones(10, np.float32)
    payload = bytearray(encode("fp32", vector))
    if np.isfinite(value):
        return bytes(payload)
    return _encode_not_finite(value, place)


def _encode_not_finite(value: float, place: int) -> bytes:
    """Build a well-formed fp32 payload with a non-finite value, which the encoder would refuse."""
    from isles.proto.codec.frame import pack
    from isles.proto.codec.registry import codec_named

    vector = np.ones(10, np.float32)
    vector[place] = value
    planes = np.ascontiguousarray(vector.view(np.uint8).reshape(-1, 4).T)
    return pack(codec_named("fp32"), num_values=10, scale_exponent=0, raw=planes.tobytes())


def test_a_valid_contribution_passes(contribution: Contribution) -> None:
    assert screen_metadata(contribution, head_version=3, slices=SLICES, sync=SYNC) == ""
    assert screen_payload(contribution, payload_with(1.0, 0), slices=SLICES, sync=SYNC).reason == ""


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize(("place", "tensor"), [(0, "a.weight"), (5, "a.weight"), (6, "b.bias"), (9, "b.bias")])
def test_a_value_that_is_not_finite_names_learner_fragment_and_tensor(
    value: float, place: int, tensor: str, contribution: Contribution
) -> None:
    reason = screen_payload(contribution, payload_with(value, place), slices=SLICES, sync=SYNC).reason
    assert "worker eu-1, fragment 0" in reason
    assert f"tensor {tensor} is not finite" in reason


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"no payload at all, just some arbitrary bytes",
        encode("fp32", np.ones(9, np.float32)),
        encode("fp32", np.ones(10, np.float32))[:-1],
        encode("int4", np.ones(10, np.float32)),
    ],
    ids=["empty", "garbage", "another length", "cut short", "another codec"],
)
def test_an_invalid_payload_is_refused_with_a_reason(payload: bytes, contribution: Contribution) -> None:
    reason = screen_payload(contribution, payload, slices=SLICES, sync=SYNC).reason
    assert reason.startswith("worker eu-1, fragment 0: ")


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"base_version": 4}, "newer than the head"),
        ({"codec": "int4"}, "codec int4"),
    ],
)
def test_invalid_metadata_is_refused(changes: dict[str, Any], word: str, contribution: Contribution) -> None:
    reason = screen_metadata(contribution.model_copy(update=changes), head_version=3, slices=SLICES, sync=SYNC)
    assert reason.startswith("worker eu-1, fragment 0: ")
    assert word in reason


def test_buffers_use_their_own_codec(contribution: Contribution) -> None:
    slices = (TensorSlice("mean", 0, 10, (10,), "buffer_average"),)
    sync = SyncSettings(codec_up="int4", merge_rule="mean")
    assert screen_metadata(contribution, head_version=3, slices=slices, sync=sync) == ""
    assert screen_payload(contribution, payload_with(1.0, 0), slices=slices, sync=sync).reason == ""
    assert (
        "the run uses fp32"
        in screen_payload(contribution, encode("int4", np.ones(10, np.float32)), slices=slices, sync=sync).reason
    )


def test_a_reason_fits_the_wire(contribution: Contribution) -> None:
    slices = (TensorSlice("n" * 256, 0, 10, (10,)),)
    reason = screen_payload(contribution, payload_with(np.nan, 3), slices=slices, sync=SYNC).reason
    assert len(reason) <= 2000


def test_a_contribution_made_under_earlier_settings_of_the_run_passes(contribution: Contribution) -> None:
    sync, past = SyncSettings(codec_up="int4", merge_rule="mean"), (SYNC, SyncSettings(codec_up="int8"))
    assert screen_metadata(contribution, head_version=3, slices=SLICES, sync=sync, past=past) == ""
    assert screen_payload(contribution, payload_with(1.0, 0), slices=SLICES, sync=sync, past=past).reason == ""


def test_a_wrong_codec_error_lists_the_runs_codecs(contribution: Contribution) -> None:
    sync, past = SyncSettings(codec_up="int4", merge_rule="mean"), (SyncSettings(codec_up="int8"),)
    reason = screen_payload(contribution, payload_with(1.0, 0), slices=SLICES, sync=sync, past=past).reason
    assert "its payload uses codec fp32, but the run uses int4 (previously int8)" in reason
    assert "it uses codec fp32" in screen_metadata(contribution, head_version=3, slices=SLICES, sync=sync, past=past)


@pytest.mark.parametrize("codec", CODECS)
def test_automatic_codecs_stay_accepted_after_one_is_fixed(codec):
    automatic, fixed = SyncSettings(), SyncSettings(codec_up="int8")
    assert codec_error("it", codec, SLICES, automatic, ()) == ""
    assert codec_error("it", codec, SLICES, fixed, [automatic]) == ""
    assert f"uses codec {codec}" in codec_error("it", codec, SLICES, fixed, ())


@pytest.mark.parametrize("report", ["words", pack_decay([2.0]), pack_decay([0.5] * 3)])
def test_a_malformed_report_of_the_decay_is_rejected(contribution, report):
    def reason(decay):
        return screen_metadata(contribution.changed(decay=decay), head_version=3, slices=SLICES, sync=SYNC)

    assert "worker eu-1, fragment 0: its report of the weight decay is invalid" in reason(report)
    assert reason(pack_decay([1.0, 0.5])) == ""
