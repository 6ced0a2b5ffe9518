"""Split a model into fragments, and estimate the memory and disk that its run needs. Pure.

The start-up checks, the broker's limits and `isles plan` share these formulas. A size is a number of values.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from isles.proto.rules.automatic import CODECS
from isles.proto.run.codec_names import step_hundredths
from isles.proto.run.features import AUTO_CODEC, AUTO_OUTER_STEP
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.quantities import bytes_text as bytes_text  # noqa: PLC0414

FRAGMENT_VALUES: Final = 1 << 26
"""Target fragment size, 256 MiB in float32. Working memory and the latency of a round grow with it."""
FRAGMENTS_TARGET: Final = 256
"""Fragments grow rather than exceed this count, since each one adds to every heartbeat and to the outer's polling."""
UNSPLIT_FRAGMENTS: Final = 4
"""A model of up to this many target fragments keeps its preset's count, even if that is 1."""
STREAMED_FRAGMENTS: Final = 16
"""Fewest fragments without a preset. Each version is then back early in its interval, even on a full link."""
FRAGMENT_VALUES_MIN: Final = 24_576
"""No fragment is added for fewer values. Its messages would take over a fifth of its bytes, and a lone bias has too
noisy a norm to screen.
"""
STRIPE_ASPECT_MIN: Final = 8
"""Fewest rows per column in a stripe below the target size. Each stripe is whitened alone and has its own factors.
This also keeps a transformer's hidden matrices whole.
"""

VALUE_BYTES: Final = 4
STATE_PARTS: Final = 3
"""The outer's vectors per fragment: parameters, momentum and downlink residual."""
STATE_BYTES_PER_VALUE: Final = STATE_PARTS * VALUE_BYTES
MERGE_BYTES_PER_VALUE: Final = 30
"""The outer's working memory per value of the fragment that it merges."""
CHECKPOINT_BYTES_PER_VALUE: Final = STATE_BYTES_PER_VALUE + VALUE_BYTES
"""A checkpoint holds a state that a merge may have superseded, and one encoded part."""
MERGES_MIN: Final = 2
"""Even on one core, one merge computes while the next fetches its payloads."""
MERGES_MAX: Final = 16
"""Each merge uses several cores. With as many checkpoints, this many fill `broker.uploads_per_client_max`."""
STATE_CACHE_BYTES: Final = 4 << 30
"""Size from which an automatic state cache grows into spare memory."""
CHECKPOINT_VERSIONS: Final = 16
"""Most versions between automatic checkpoints."""
CHECKPOINT_VERSIONS_MIN: Final = 4
"""Fewest versions between automatic checkpoints. The store keeps all within `broker.versions_kept`, here three."""
REPLAY_SECONDS_MIN: Final = 30.0
"""A replay of all fragments that is shorter than this is not worth more frequent checkpoints."""
BUFFERED_BYTES: Final = 256 << 20
"""Downloads that a learner or an outer holds in memory."""
ROUND_FRAGMENTS: Final = 5
"""GPU memory for a round's snapshot and temporaries, in float32 copies of the largest fragment."""
ROUND_BYTES_MAX: Final = 640 << 20
"""A large fragment is computed in windows of 64 MiB, of which ten exist at a time."""

MEASURED_BITS: Final[dict[str, float]] = {"fp32": 27.1, "bf16": 11.0, "int8": 7.67, "int4": 3.55}
"""Codec -> bits per Gaussian value, including zstd."""
STEP_BITS: Final[tuple[tuple[int, float], ...]] = (
    (50, 3.07), (75, 2.46), (100, 2.04), (125, 1.65), (150, 1.35), (175, 1.11), (200, 0.86), (225, 0.60), (250, 0.42),
)  # fmt: skip
"""Pairs of 100 S and the bits per value of `step<S>`, interpolated linearly."""


def bits_of(codec: str) -> float:
    """Return the typical bits per value of a valid codec."""
    hundredths = step_hundredths(codec)
    if hundredths is None:
        return MEASURED_BITS[codec]
    for (low, more), (high, fewer) in pairwise(STEP_BITS):
        if hundredths <= high:
            return more + (fewer - more) * (hundredths - low) / (high - low)
    return STEP_BITS[-1][1]


def blob_bytes_bound(num_values: int) -> int:
    """Return an upper bound on any payload of a fragment: float32, zstd's worst case, the header and padding."""
    return VALUE_BYTES * num_values + num_values // 64 + 1024


def round_device_bytes(largest_values: int) -> int:
    """Return the GPU memory that a worker's rounds need. The anchor takes more only where there is ample room."""
    return min(ROUND_FRAGMENTS * VALUE_BYTES * largest_values, ROUND_BYTES_MAX)


def concurrent_merges(num_cores: int) -> int:
    """Return how many fragments an outer with enough memory merges at once. It checkpoints as many."""
    return max(MERGES_MIN, min(num_cores, MERGES_MAX))


def split_model(specs: Collection[TensorSpec], aliases: Mapping[str, str], sync: SyncSettings) -> Manifest:
    """Return the manifest of a new run. With a preset or an explicit count, all tensors stay whole.

    Raises ManifestError if an explicit count is impossible.
    """
    trained = [spec for spec in specs if spec.is_synchronised]
    total = sum(spec.num_values for spec in trained)
    keeps_whole = sync.has_explicit_fragments or "preset" in sync.model_fields_set
    counts = {spec.name: 1 if keeps_whole else _num_stripes(spec, total) for spec in trained}
    sizes = [spec.num_values // counts[spec.name] for spec in trained for _ in range(counts[spec.name])]
    return Manifest.build(specs, aliases, max([choose_num_fragments(sizes, sync), *counts.values()]), counts)


def _num_stripes(spec: TensorSpec, total: int) -> int:
    """Return how many fair fragments a tensor fills, in a model of `total` values. Below two, it stays whole."""
    num_rows = math.prod(spec.shape[:1])
    tall = STRIPE_ASPECT_MIN * (spec.num_values // num_rows) ** 2
    fair = min(max(total // STREAMED_FRAGMENTS, FRAGMENT_VALUES_MIN, tall), _target_values(total))
    return max(1, min(spec.num_values // fair, num_rows))


def _target_values(total: int) -> int:
    return max(FRAGMENT_VALUES, math.ceil(total / FRAGMENTS_TARGET))


def choose_num_fragments(tensor_sizes: Sequence[int], sync: SyncSettings) -> int:
    """Return the fragment count of a new run whose trainable tensors and stripes have these sizes.

    An explicit count wins. Otherwise a tensor of at least the target size gets its own fragment, and the others fill
    fragments of about that size. The result is at least the preset's count or STREAMED_FRAGMENTS, if the tensors
    can fill that many.
    """
    if sync.has_explicit_fragments:
        return sync.num_fragments
    total, count = sum(tensor_sizes), sync.num_fragments
    if "preset" not in sync.model_fields_set:
        num_filled = sum(min(size, FRAGMENT_VALUES_MIN) for size in tensor_sizes) // FRAGMENT_VALUES_MIN
        count = max(count, min(STREAMED_FRAGMENTS, num_filled))
    if total > UNSPLIT_FRAGMENTS * FRAGMENT_VALUES:
        target = _target_values(total)
        count = max(count, math.ceil(sum(min(size, target) for size in tensor_sizes) / target))
    return max(1, min(count, len(tensor_sizes)))


@dataclass(frozen=True, slots=True)
class ModelSize:
    """The number of values in all fragments and in the largest, and the resulting needs in bytes."""

    num_values: int
    largest_values: int
    num_fragments: int

    @classmethod
    def of(cls, manifest: Manifest) -> ModelSize:
        sizes = [fragment.num_values for fragment in manifest.fragments]
        return cls(sum(sizes), max(sizes), len(sizes))

    @property
    def blob_bytes(self) -> int:
        """Upper bound on one payload. Checkpoints come close to it even if version 0 compresses well."""
        return blob_bytes_bound(self.largest_values)

    @property
    def snapshot_bytes(self) -> int:
        """Typical size of the full parameters in the store, which is what a late joiner downloads."""
        return self.payload_bytes("fp32")

    @property
    def state_bytes(self) -> int:
        """The outer's state of all fragments, in memory or in its scratch file."""
        return STATE_BYTES_PER_VALUE * self.num_values

    def payload_bytes(self, codec: str) -> int:
        """Return the typical size of one payload of every fragment."""
        return math.ceil(self.num_values * bits_of(codec) / 8)

    def store_bytes_min(self, sync: SyncSettings, features: Collection[str] = ()) -> int:
        """Return the size of version 0 and one checkpoint. A smaller store can never prune."""
        has_momentum = AUTO_OUTER_STEP in features or sync.outer_momentum > 0
        num_parts = 1 + has_momentum + (sync.codec_down != "fp32")
        return (1 + num_parts) * self.snapshot_bytes

    def store_bytes(
        self, sync: SyncSettings, num_learners: int, num_versions: int = 24, features: Collection[str] = ()
    ) -> int:
        """Return the store's peak: version 0, two checkpoints and the payloads of `num_versions` versions.

        `num_versions` is `outer.checkpoint_versions` plus `broker.versions_kept`. `features` are those of the run.
        """
        up, down = (CODECS[-1], CODECS[-1]) if AUTO_CODEC in features else (sync.codec_up, sync.codec_down)
        version = num_learners * self.payload_bytes(up) + self.payload_bytes(down)
        return 2 * self.store_bytes_min(sync, features) - self.snapshot_bytes + num_versions * version

    def learner_memory_bytes(self, sync: SyncSettings) -> int:
        """Return a learner's host memory for versions, anchors, payloads and two fragments.

        The model, its optimizer, 16-bit rounding residuals and the copy for a checkpoint come on top.
        """
        num_copies = 2 if sync.apply_rule == "rebase" else 3
        if self.num_fragments > 1 and SyncSettings(preset=sync.preset).num_fragments == 1:
            num_copies += 1  # a whole-model preset snapshots all fragments at once
        vectors = VALUE_BYTES * (num_copies * self.num_values + 2 * self.largest_values)
        return vectors + self.payload_bytes(sync.codec_up) + min(BUFFERED_BYTES, self.snapshot_bytes)

    def outer_memory_bytes(
        self, state_cache_bytes: int, payload_cache_bytes: int, num_outers: int = 1, num_merges: int = 1
    ) -> int:
        """Return the memory of one outer that merges the largest fragment and `num_merges` - 1 typical ones."""
        cached = min(self.state_bytes // num_outers, state_cache_bytes)
        payloads = min(payload_cache_bytes + BUFFERED_BYTES, self.state_bytes)
        further_values = self.values_at_once(num_merges) - self.largest_values
        further = (MERGE_BYTES_PER_VALUE + CHECKPOINT_BYTES_PER_VALUE) * further_values
        return cached + payloads + MERGE_BYTES_PER_VALUE * self.largest_values + further

    def values_at_once(self, num_merges: int) -> int:
        """Return the size of the largest fragment and `num_merges` - 1 typical ones."""
        typical = math.ceil(self.num_values / self.num_fragments)
        return min(self.num_values, self.largest_values + (num_merges - 1) * typical)

    def outer_scratch_bytes(self, state_cache_bytes: int, num_outers: int = 1) -> int:
        """Return the scratch file of one outer. A merge and a checkpoint each keep a superseded state for a while."""
        superseded = 2 * STATE_BYTES_PER_VALUE * self.largest_values
        return max(0, self.state_bytes // num_outers + superseded - state_cache_bytes)
