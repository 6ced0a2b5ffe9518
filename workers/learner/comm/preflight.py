"""Compare the broker's limits and this machine's resources with the model before any parameters move.

What cannot work raises ConfigError. What is only estimated to be too small logs a warning.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.messages import COUNT_MAX, Limits, Status
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import CHECKPOINT_VERSIONS_MIN, VALUE_BYTES, ModelSize, blob_bytes_bound, bytes_text
from isles.proto.run.ids import FRAGMENTS_MAX
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Features, SyncSettings
from isles.proto.runtime.resources import free_disk_bytes, free_memory

CHECKPOINT_BYTES_PER_VALUE: Final = 16
"""A learner's checkpoint with AdamW in float32: parameters, two moments and anchors."""


def check_limits(manifest: Manifest, limits: Limits) -> None:
    """Check that configured limits admit version 0 and every later checkpoint."""
    size = ModelSize.of(manifest)
    if 0 < limits.blob_bytes_max < size.blob_bytes:
        raise ConfigError(
            f"The largest fragment needs payloads of up to {size.blob_bytes} bytes, but broker.blob_bytes_max is "
            f"{limits.blob_bytes_max}. Unset that limit{_other_remedy(manifest, limits.blob_bytes_max)}."
        )
    if 0 < limits.unused_bytes_max < size.snapshot_bytes:
        raise ConfigError(
            f"The initial parameters take about {size.snapshot_bytes} bytes, but broker.unused_bytes_per_key_max is "
            f"{limits.unused_bytes_max}. Unset that limit, so that it follows the model."
        )


def _other_remedy(manifest: Manifest, bytes_max: int) -> str:
    trained = [spec for spec in manifest.tensors if spec.is_synchronised]
    largest = max(trained, key=lambda spec: spec.num_values)
    if blob_bytes_bound(largest.num_values) > bytes_max:
        return f"; tensor {largest.name!r} alone exceeds it, so no value of sync.num_fragments would help"
    count, count_max = manifest.num_parameter_fragments, min(len(trained), FRAGMENTS_MAX)
    while count < count_max:
        count = min(2 * count, count_max)
        if ModelSize.of(Manifest.build(trained, {}, count)).blob_bytes <= bytes_max:
            return f", or set sync.num_fragments = {count}"
    return ""


def check_store(size: ModelSize, sync: SyncSettings, status: Status, log: Logger, features: Features = ()) -> None:
    """Check the space in a store that has no run yet. Blobs of an interrupted start count as free."""
    if (store := status.store) is None:
        return
    space = max(0, store.disk_free_bytes + store.stored_bytes - store.disk_free_bytes_min)
    remedy = "Free disk space on the broker's machine, or put its --store on a larger disk."
    if status.limits is not None and status.limits.has_object_store and space >= size.blob_bytes:
        space = COUNT_MAX
    if store.stored_bytes_max is not None and store.stored_bytes_max < space:
        space, remedy = store.stored_bytes_max, "Raise broker.stored_bytes_max."
    least = size.store_bytes_min(sync, features=features)
    num_learners = max(1, len(status.learners))
    # With the most frequent checkpoints, the store has a third one and fewer payloads.
    with_three = (
        size.store_bytes(sync, num_learners, 3 * CHECKPOINT_VERSIONS_MIN, features) + least - size.snapshot_bytes
    )
    peak = max(with_three, size.store_bytes(sync, num_learners, features=features))
    text = (
        f"The broker's store has space for {bytes_text(space)}, but this model needs {bytes_text(least)} for its first "
        f"checkpoint and about {bytes_text(peak)} later. {remedy}"
    )
    if space < least:
        raise ConfigError(text)
    if space < peak:
        log.warning("resources.low", text=text)


def check_machine(size: ModelSize, sync: SyncSettings, checkpoint_dir: Path | None, log: Logger) -> None:
    """Check the host memory and the checkpoint disk of a learner whose model is already built."""
    checkpoint = 0 if checkpoint_dir is None else CHECKPOINT_BYTES_PER_VALUE * size.num_values
    needed, memory = size.learner_memory_bytes(sync), free_memory()
    text = (
        f"This worker needs about {bytes_text(needed)} of host memory besides its model"
        + (f", and up to {bytes_text(checkpoint)} more for a checkpoint" if checkpoint else "")
        + f", but {bytes_text(memory.available)} are available. Give it more memory, or train fewer parameters."
    )
    if VALUE_BYTES * size.num_values > memory.possible:
        raise ConfigError(text)
    if needed + checkpoint > memory.available:
        log.warning("resources.low", text=text)
    if checkpoint_dir is None:
        return
    space = free_disk_bytes(checkpoint_dir)
    with suppress(OSError):
        space += sum(path.stat().st_size for path in checkpoint_dir.rglob("*.safetensors"))
    if space < 2 * checkpoint:  # the old checkpoint stays until the new one is complete
        text = (
            f"Checkpoints with AdamW need about {bytes_text(2 * checkpoint)} in {checkpoint_dir}, which has space for "
            f"{bytes_text(space)}. Set checkpoint_dir to a larger disk."
        )
        log.warning("resources.low", text=text)
