"""Time the outer's and the learner's arithmetic on this machine, for `isles plan --measure`."""

import math
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np

from isles.ops.planning.capacity.settings import Rates
from isles.outer.merge.backends import open_backend
from isles.outer.merge.interface import PARTS
from isles.outer.merge.vector_pool import VectorPool
from isles.proto.codec import add_decoded, decode, encode
from isles.proto.codec.frame import pack, unpack
from isles.proto.codec.parallel import vector_digest
from isles.proto.codec.registry import codec_named
from isles.proto.messages import BlobRef, Contribution, MergeInput, MergeRecord
from isles.proto.rules.automatic import AUTOMATIC, WHITENED
from isles.proto.run.features import merge_features
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.digests import digest_of

VALUES_MIN: Final = 1 << 16
VALUES_MAX: Final = 1 << 24
"""Bounds of the timed fragment. The larger one uses the compiled kernels and exceeds most caches."""
NUM_CONTRIBUTIONS: Final = 8
REPEATS: Final = 5
"""Timed runs, whose median is used. The first includes compilation, and the fastest can omit page faults."""
PROCESS_FACTOR: Final = 1.25
"""A real outer's CPU time for a version, relative to the arithmetic alone, by `benchmarks/scale/outer_process.py`."""


class _Fragment:
    """A fragment of Gaussian values, and the CPU seconds per 10^9 values of each operation on it."""

    def __init__(self, num_values: int, sync: SyncSettings) -> None:
        width = math.isqrt(num_values // 4)  # of a transformer, whose largest matrices have this shape
        manifest = Manifest.build([TensorSpec("weight", (4 * width, width), "float32", "parameter")], {}, 1)
        self._sync, self._backend = sync, open_backend(manifest.slices(0), sync)
        self._pool = VectorPool(lambda: 2 * self._backend.state_bytes)
        self._merger = open_backend(manifest.slices(0), sync, pool=self._pool)
        """Reuses its vectors, as an outer does. A checkpoint or a restart needs fresh ones."""
        self._anchor, noise = np.random.default_rng(0).standard_normal((2, manifest.num_values), np.float32)
        self._live = self._anchor - noise / 1000
        parts = {name: np.multiply(self._anchor, 0.02, out=self._pool.take(noise.size)) for name in PARTS}
        self._state = self._backend.join(parts)
        self.seconds: dict[str, list[float]] = {}

    def run(self) -> None:
        with self._timing("send"):
            payload = encode(self._sync.codec_up, self._anchor - self._live)
            blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
        self._merge(payload, blob, "rda")
        update = self._merge(payload, blob, WHITENED)
        with self._timing("checkpoint"):
            for name in PARTS:
                if (part := getattr(self._state, name)) is not None:
                    digest_of(self._backend.encode_part(part))
        stored = self._backend.encode_part(self._state.parameters)
        with self._timing("load"):
            digest_of(stored)
            vector_digest(decode(stored, num_values=self._anchor.size))
        with self._timing("receive"):
            values = decode(update, num_values=self._anchor.size)
            values += self._anchor
            vector_digest(values)
            correction = decode(update, num_values=values.size)
            values += correction  # the worker's own anchor
            add_decoded(payload, correction)
        header, levels = unpack(payload, num_values=values.size)
        with self._timing("beside a GPU"):
            digest_of(pack(codec_named(header.codec), num_values=values.size, scale_exponent=0, raw=levels))
            add_decoded(update, values)
            vector_digest(values)
            values.view(np.int32).sum(dtype=np.int32)  # the checksum that the device can compute too

    def _merge(self, payload: bytes, blob: BlobRef, rule: str) -> bytes:
        sync, ids = self._sync, [ContributionId(f"site-{n}", 0, "ab" * 8, 1) for n in range(NUM_CONTRIBUTIONS)]
        inputs = tuple(
            MergeInput(id=one, digest=digest_of(payload), base_version=0, tokens=1, steps=1, weight=1.0) for one in ids
        )
        record = MergeRecord(
            ingredients=inputs,
            fraction=1.0,
            merge_rule=rule,
            settings_digest=sync.digest,
            features=merge_features(AUTOMATIC),
        )
        offer = Contribution(id=ids[0], base_version=0, blob=blob, codec=sync.codec_up, tokens=1, steps=1, seconds=1.0)
        with self._timing("contributions"):  # the merge sums as many as these at once, without waiting for `finish`
            merge = self._merger.start_merge(record, sync)
            for _ in ids:
                screening = self._merger.screen(offer, payload)
                assert not screening.reason, screening.reason
                merge.add(screening.decoded or payload)
        with self._timing(rule):
            result = merge.finish(self._state)
        assert not isinstance(result, str), result
        self._pool.give_back(*(getattr(self._state, name) for name in PARTS))
        self._state = result.state
        return result.update

    @contextmanager
    def _timing(self, name: str) -> Iterator[None]:
        begun = time.process_time()
        yield
        seconds = (time.process_time() - begun) * 1e9 / self._anchor.size
        self.seconds.setdefault(name, []).append(seconds)


def measure_rates(fragment_values: int, sync: SyncSettings) -> Rates:
    """Measure with the codecs of `sync`, on a fragment of about this size. Takes seconds, and under 1 GB."""
    fragment = _Fragment(min(max(fragment_values, VALUES_MIN), VALUES_MAX), sync)
    for _ in range(REPEATS):
        fragment.run()
    seconds = {name: statistics.median(times) for name, times in fragment.seconds.items()}
    return Rates(
        contribution=seconds["contributions"] / NUM_CONTRIBUTIONS,
        version=PROCESS_FACTOR * seconds[WHITENED],
        unwhitened_version=PROCESS_FACTOR * seconds["rda"],
        checkpoint=seconds["checkpoint"],
        learner=seconds["beside a GPU"],
        cpu_learner=seconds["send"] + seconds["receive"],
        load=seconds["load"],
        is_local=True,
    )
