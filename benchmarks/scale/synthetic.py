"""Generate a synthetic model and its deltas from a seed.

Only one fragment is held at a time, so any model needs only the memory of its largest fragment.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from benchmarks.scale.pool import LearnerPool, expect
from isles.proto.codec import encode, encode_state
from isles.proto.messages import BlobRef, Contribution, Init, Initialised, Stored, Upload, VersionInfo
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, MergeRule, RunRecord, SyncSettings
from isles.proto.runtime.digests import digest_of

Vector = npt.NDArray[np.float32]

CHUNK_VALUES: Final = 1 << 20
"""Values drawn at a time."""
WIDTH_MAX: Final = 4096
"""Columns of the matrices of a large model."""
PARAMETER_SCALE: Final = 0.02
DELTA_SCALE: Final = 1e-3
"""Standard deviations of the first parameters and of a learner's work."""
ROUNDS_MAX: Final = 1_000_000
"""A budget that is never reached, so no learner drains."""
ASK_SECONDS: Final = 120.0
"""Timeout of one request, including the upload of a whole fragment."""
TOKENS: Final = 4096
STEPS: Final = 48
SECONDS: Final = 10.0


def block_shapes(num_values: int, num_fragments: int) -> dict[str, tuple[int, ...]]:
    """Return tensor shapes for at least `num_values` values, with two matrices and a vector per block.

    Raises SystemExit if the model is too small for that.
    """
    width = WIDTH_MAX
    while width > 1 and num_values < 64 * width * num_fragments:
        width //= 2
    rows = -(-num_values // (num_fragments * width)) - 1
    if rows < 3:
        raise SystemExit(f"{num_values} values are too few for {num_fragments} fragments: give --size a larger number")
    shapes: dict[str, tuple[int, ...]] = {}
    for block in range(num_fragments):
        shapes[f"blocks.{block}.narrow"] = (rows // 3, width)
        shapes[f"blocks.{block}.scale"] = (width,)
        shapes[f"blocks.{block}.wide"] = (rows - rows // 3, width)
    return shapes


def make_manifest(num_values: int, num_fragments: int) -> Manifest:
    """Build the manifest of a synthetic model."""
    specs = [
        TensorSpec(name, shape, "float32", "parameter")
        for name, shape in block_shapes(num_values, num_fragments).items()
    ]
    return Manifest.build(specs, {}, num_fragments)


def draw(seed: Sequence[int], out: Vector, scale: float) -> Vector:
    """Fill `out` with normal values of standard deviation `scale`."""
    generator = np.random.default_rng(seed)
    for start in range(0, out.size, CHUNK_VALUES):
        part = out[start : start + CHUNK_VALUES]
        generator.standard_normal(dtype=np.float32, out=part)
        part *= np.float32(scale)
    return out


def first_parameters(seed: int, fragment: int, out: Vector) -> Vector:
    """Generate version 0 of a fragment in `out`."""
    return draw((seed, 0, fragment), out, PARAMETER_SCALE)


def delta(seed: int, learner: int, fragment: int, round_number: int, out: Vector) -> Vector:
    """Generate a learner's delta for a fragment and round in `out` [n]."""
    return draw((seed, 1 + learner, fragment, round_number), out, DELTA_SCALE)


def contribution(name: ContributionId, base_version: int, values: Vector, codec: str) -> tuple[Contribution, bytes]:
    """Encode a delta [n] and return its metadata and payload."""
    payload = encode(codec, values)
    blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
    metadata = Contribution(
        id=name,
        base_version=base_version,
        blob=blob,
        codec=codec,
        tokens=TOKENS,
        steps=STEPS,
        seconds=SECONDS,
    )
    return metadata, payload


def start_run(
    pool: LearnerPool,
    manifest: Manifest,
    seed: int,
    quorum: int,
    *,
    codec: str = "step1.5",
    merge_rule: MergeRule = "rda",
    features: tuple[str, ...] = (),
) -> None:
    """Create the run as the first member, with rounds of `quorum` learners and no grace window."""
    member, versions = pool.members[0], []
    values = np.empty(max(fragment.num_values for fragment in manifest.fragments), np.float32)
    for fragment in manifest.fragments:
        part = first_parameters(seed, fragment.fragment_id, values[: fragment.num_values])
        payload = encode_state(part)
        blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
        expect(pool.ask(member, Upload(blob=blob), ASK_SECONDS, payload), Stored)
        digest = digest_of(part.astype("<f4", copy=False).view("u1").data)
        info = VersionInfo(fragment=fragment.fragment_id, version=0, parameters_digest=digest, parameters=blob)
        versions.append(info)
    sync = SyncSettings(
        num_fragments=len(manifest.fragments),
        quorum=quorum,
        codec_up=codec,
        codec_down=codec,
        merge_rule=merge_rule,
        grace_max_seconds=0.0,
        interval_steps=ROUNDS_MAX,
        sync_requests=False,
        apply_rule="rebase",
    )
    record = RunRecord(
        run="scale",
        seed=seed,
        sync=sync,
        budget=Budget(rounds=ROUNDS_MAX),
        manifest_digest=manifest.digest,
        manifest=manifest.to_text(),
        features=features,
    )
    expect(pool.ask(member, Init(run_record=record, versions=tuple(versions)), ASK_SECONDS), Initialised)
