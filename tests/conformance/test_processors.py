"""Versions do not depend on the processor, even where a block's scale is on a rounding boundary."""

import os
import subprocess
import sys
from functools import reduce
from operator import add
from types import SimpleNamespace

import numpy as np
import pytest

from isles.outer.drivers.compute import with_blob_ref
from isles.outer.drivers.context import SharedResources, Unavailable
from isles.outer.drivers.recovery import RecoveryDriver
from isles.outer.drivers.state_cache import StateCache
from isles.outer.merge.nesterov import FragmentState, make_version, parameters_digest
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.rounds.recovery import Recovery
from isles.outer.screening.payload_cache import PayloadCache
from isles.proto.codec import encode
from isles.proto.codec.sums import row_sums, sum_of_squares
from isles.proto.messages import History, MergeInput, MergeRecord, VersionInfo
from isles.proto.run.features import RUN_FEATURES, merge_features
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.digests import digest_of

GOLDEN = "5be12a08b0652b2e085f40a8dbf34535ca5e9e8efc9608a4c173fe7b3045b5b8"
"""Digest of versions with `fixed-order-sums`. Never changed."""
BOUNDED_GOLDEN = "be2dc2c94cc9b85fdd3d7203808bdabd06b517c4ed6c1e38a195516c98fa77e5"
"""The same with `sync.bounded_influence`."""


def boundary_blocks():
    """Blocks whose step1.5 scale is 1 + 1/32, halfway between two stored scales."""
    whole = (np.arange(100 * 960, dtype=np.int64) ** 2 * 7919 % 200_003 - 100_001).reshape(-1, 960)
    rms = np.sqrt((whole * whole).sum(axis=1, keepdims=True) / 960)
    return (whole / rms * (33 / 32 / 1.5)).astype(np.float32).reshape(-1)


DELTA = boundary_blocks()
START = FragmentState(np.zeros_like(DELTA))
SLICES = (TensorSlice("a", 0, DELTA.size, DELTA.shape),)
SYNC = SyncSettings(outer_learning_rate=1.0, outer_momentum=0.0)
FEATURES = merge_features(RUN_FEATURES)


def merge_record_of(features, sync=SYNC, fraction=1.0):
    name, digest = ContributionId("a", 0, "ab" * 8, 1), digest_of(encode("fp32", DELTA))
    one = MergeInput(id=name, digest=digest, base_version=0, tokens=1, steps=1, weight=1)
    return MergeRecord(
        ingredients=(one,), fraction=fraction, merge_rule="rda", settings_digest=sync.digest, features=features
    )


def version_of(features):
    return make_version(START, [DELTA], merge_record_of(features), SYNC, SLICES)


def digest_of_versions():
    versions = [version_of(FEATURES)]
    for codec in ("step0.5", "step1.5", "step1.6", "step2", "int4"):
        sync = SyncSettings(codec_down=codec)
        state = START
        for scale in (2.0**-70, 1.0, 0.3):
            versions.append(make_version(state, [DELTA * scale], merge_record_of(FEATURES, sync, 0.3), sync, SLICES))
            state = versions[-1].state
    return digest_of("".join(one.parameters_digest + one.optimizer_digest for one in versions).encode())


def digest_of_bounded_version():
    sync, half = SyncSettings(bounded_influence=True), DELTA.size // 2
    slices = (TensorSlice("a", 0, half, (half,)), TensorSlice("b", half, DELTA.size, (half,), "embedding"))
    record, deltas = merge_record_of(("fixed-order-sums",), sync), [np.roll(DELTA, n) * n for n in (1, 3, 7, 500)]
    version = make_version(START, deltas, record.changed(ingredients=4 * record.ingredients), sync, slices)
    return digest_of((version.parameters_digest + version.optimizer_digest).encode())


def use_another_blas(monkeypatch):
    monkeypatch.setattr(np, "vecdot", lambda left, right: (left * right)[:, ::-1].cumsum(axis=1)[:, -1])


def test_new_versions_have_fixed_bits_and_use_no_dot_product(monkeypatch):
    for name in ("vecdot", "dot", "einsum"):
        monkeypatch.delattr(np, name)
    assert digest_of_versions() == GOLDEN
    assert digest_of_bounded_version() == BOUNDED_GOLDEN


def test_new_versions_have_the_same_bits_with_the_kernels_of_an_old_processor():
    found = np.show_config(mode="dicts")["SIMD Extensions"].get("found", [])
    old = os.environ | {"OPENBLAS_CORETYPE": "Nehalem", "NPY_DISABLE_CPU_FEATURES": " ".join(found)}
    assert subprocess.check_output([sys.executable, __file__], env=old, text=True).split() == [GOLDEN, BOUNDED_GOLDEN]


def test_sums_follow_the_documented_order():
    terms = list(DELTA[:960])
    while len(terms) % 2 == 0:
        terms = list(map(add, terms[::2], terms[1::2], strict=True))
    assert row_sums(DELTA.reshape(-1, 960))[0] == reduce(add, map(float, terms))
    lanes = reduce(add, np.square(DELTA[: 1 << 16]).reshape(-1, 1024))
    assert sum_of_squares(DELTA[: 1 << 16], np.float32) == reduce(add, lanes.tolist())


@pytest.mark.parametrize("size", [1, 1025, DELTA.size])
def test_a_sum_of_squares_is_accurate(size):
    assert sum_of_squares(DELTA[:size], np.float32) == pytest.approx(np.square(DELTA[:size], dtype=float).sum())


def recover(version, features, failure=None):
    """Recover version 1 from version 0. `failure` is the answer to a fetch of its update."""
    stored = [with_blob_ref(one) for one in (encode("fp32", START.parameters), encode("fp32", DELTA), version.update)]
    blobs = {one.blob.digest: one.payload for one in stored} | {stored[2].blob.digest: failure or version.update}
    first = VersionInfo(
        fragment=0, version=0, parameters_digest=parameters_digest(START.parameters), parameters=stored[0].blob
    )
    digests = {"parameters_digest": version.parameters_digest, "optimizer_digest": version.optimizer_digest}
    head = VersionInfo(fragment=0, version=1, update=stored[2].blob, recipe=merge_record_of(features), **digests)
    context = SimpleNamespace(
        ask=lambda _, then: then(History(versions=(head,))),
        fetch=lambda blob, then, **_: then(blobs[blob.digest]),
        work=lambda call, then: then(call()),
    )
    resources, results = SharedResources(StateCache(1 << 24), PayloadCache(0)), []
    recovery = Recovery(head, first, None, lambda _: SYNC)
    RecoveryDriver(recovery, 0, context, resources, NumpyBackend(SLICES, SYNC), results.append).start(None)
    [result] = results
    return result.held.point.is_of(head), result.is_lost


def test_an_old_version_is_recovered_on_a_processor_that_quantises_differently(monkeypatch):
    version = version_of(())
    use_another_blas(monkeypatch)
    assert version_of(()).parameters_digest != version.parameters_digest
    assert recover(version, ()) == (True, False)


@pytest.mark.parametrize(("code", "is_recovered"), [("not-found", True), ("internal", False)])
def test_a_lost_update_is_encoded_again_and_a_deferred_one_is_retried(monkeypatch, code, is_recovered):
    version = version_of(FEATURES)
    use_another_blas(monkeypatch)
    assert recover(version, FEATURES, Unavailable(code, "no blob")) == (is_recovered, False)


if __name__ == "__main__":
    sys.stdout.write(f"{digest_of_versions()} {digest_of_bounded_version()}")
