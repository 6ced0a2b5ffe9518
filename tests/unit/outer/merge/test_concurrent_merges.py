"""The bits of a version depend neither on the threads within a merge nor on other merges that share its memory pool."""

import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from isles.outer.merge.backends import open_backend
from isles.outer.merge.nesterov import FragmentState
from isles.outer.merge.vector_pool import VectorPool
from isles.proto.codec import encode, parallel
from isles.proto.messages import MergeInput, MergeRecord
from isles.proto.rules.automatic import AUTOMATIC, WHITENED
from isles.proto.run.features import merge_features
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings

SYNC = SyncSettings()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("shape", [(512, 128), pytest.param((14336, 5120), marks=pytest.mark.soak)], ids=str)
def test_concurrent_merges_give_the_digest_of_a_serial_one(shape, make_contribution, monkeypatch):
    noise = np.random.default_rng(1).standard_normal(shape[0] * shape[1], np.float32) * np.float32(1e-3)
    pool = VectorPool(lambda: sys.maxsize)
    backend = open_backend([TensorSlice("weight", 0, noise.size, shape)], SYNC, pool=pool)
    state = FragmentState(np.roll(noise, -1) * 20, np.roll(noise, -2), np.roll(noise, -3) * np.float32(0.1))
    offers = [make_contribution(name).changed(codec=SYNC.codec_up) for name in "abcd"]
    payloads = [encode(SYNC.codec_up, np.roll(noise, 1001 * number)) for number in range(len(offers))]
    record = MergeRecord(
        ingredients=tuple(
            MergeInput(id=one.id, digest=one.blob.digest, base_version=0, tokens=1, steps=1, weight=1) for one in offers
        ),
        fraction=1.0,
        merge_rule=WHITENED,
        learning_rate=0.6,
        momentum=0.7,
        settings_digest=SYNC.digest,
        features=merge_features(AUTOMATIC),
    )

    def version():
        merge = backend.start_merge(record, SYNC)
        merge.add(*(backend.screen(one, data).decoded or data for one, data in zip(offers, payloads, strict=True)))
        made = merge.finish(state)
        pool.give_back(made.state.parameters, made.state.momentum, made.state.remainder)
        return made.parameters_digest

    version()  # fills the pool, and loads the modules that run tasks
    modules = [module for name, module in sys.modules.items() if name.startswith("isles.")]
    with monkeypatch.context() as patch:
        for module in [module for module in modules if vars(module).get("run_all") is parallel.run_all]:
            patch.setattr(module, "run_all", lambda tasks: [task() for task in tasks])
        serial = version()
    with ThreadPoolExecutor(2) as threads:
        assert set(threads.map(lambda _: version(), range(4))) == {serial}
