"""Time the outer's and the learner's arithmetic on this machine, for `isles plan --measure`."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np

from isles.ops.planning.capacity.settings import Rates
from isles.outer.merge.adaptive_whitening import whiten_adaptively
from isles.outer.merge.backends import open_backend
from isles.outer.merge.interface import PARTS
from isles.proto.codec import add_decoded, decode
from isles.proto.codec.dispatch import encode_contribution
from isles.proto.codec.parallel import vector_digest
from isles.proto.digests import digest_of
from isles.proto.ids import ContributionId
from isles.proto.manifest import Manifest, TensorSpec
from isles.proto.messages import BlobRef, Contribution, MergeInput, MergeRecord
from isles.proto.run_record import FIXED_ORDER_SUMS, SyncSettings

VALUES_MIN: Final = 1 << 16
VALUES_MAX: Final = 1 << 24
"""Bounds of the timed fragment. The larger one uses the compiled kernels and exceeds most caches."""
NUM_CONTRIBUTIONS: Final = 8
REPEATS: Final = 5
"""Timed runs, whose median is used. The first includes compilation, and the fastest can omit page faults."""


class _Fragment:
    """A fragment of Gaussian values, and the CPU seconds per 10^9 values of each operation on it."""

    def __init__(self, num_values: int, sync: SyncSettings) -> None:
        width = math.isqrt(num_values // 4)  # of a transformer, whose largest matrices have this shape
        manifest = Manifest.build([TensorSpec("weight", (4 * width, width), "float32", "parameter")], {}, 1)
        self._sync, self._backend = sync, open_backend(manifest.slices(0), sync)
        self._slices = manifest.slices(0)
        self._anchor, noise = np.random.default_rng(0).standard_normal((2, manifest.num_values), np.float32)
        self._live = self._anchor - noise / 1000
        self._state = self._backend.join({"parameters": self._anchor.copy()})
        self.seconds: dict[str, list[float]] = {}

    def run(self) -> None:
        with self._timing("send"):
            payload = encode_contribution(self._sync.codec_up, self._live.copy(), self._anchor, None).payload
            blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
        with self._timing("merge one"):
            self._merge(payload, blob, 1)
        with self._timing("merge many"):
            update = self._merge(payload, blob, NUM_CONTRIBUTIONS)
        gradient = self._anchor - self._live
        with self._timing("whiten"):
            whiten_adaptively(gradient, self._slices, self._live, {0: 1.0}, has_wide_rule=True)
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
            add_decoded(payload, np.subtract(self._anchor, values, out=values), sign=-1)

    def _merge(self, payload: bytes, blob: BlobRef, count: int) -> bytes:
        sync, ids = self._sync, [ContributionId(f"site-{number}", 0, "ab" * 8, 1) for number in range(count)]
        inputs = tuple(
            MergeInput(id=one, digest=digest_of(payload), base_version=0, tokens=1, steps=1, weight=1.0) for one in ids
        )
        record = MergeRecord(
            ingredients=inputs,
            fraction=1.0,
            merge_rule=sync.merge_rule,
            settings_digest=sync.digest,
            features=(FIXED_ORDER_SUMS,),
        )
        merge = self._backend.start_merge(record, sync)
        for one in ids:
            offer = Contribution(id=one, base_version=0, blob=blob, codec=sync.codec_up, tokens=1, steps=1, seconds=1.0)
            screening = self._backend.screen(offer, payload)
            assert not screening.reason, screening.reason
            merge.add(screening.decoded or payload)
        result = merge.finish(self._state)
        assert not isinstance(result, str), result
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
    contribution = max(0.0, seconds["merge many"] - seconds["merge one"]) / (NUM_CONTRIBUTIONS - 1)
    return Rates(
        contribution=contribution,
        version=max(0.0, seconds["merge one"] - contribution) + seconds["whiten"],
        checkpoint=seconds["checkpoint"],
        learner=seconds["send"] + seconds["receive"],
        load=seconds["load"],
        is_local=True,
    )
