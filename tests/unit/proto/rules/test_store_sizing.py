"""Estimates of a store's size."""

from isles.proto.rules.sizing import ModelSize
from isles.proto.run.features import AUTO_OUTER_STEP
from isles.proto.run.record import SyncSettings


def test_an_automatic_outer_step_reserves_space_for_momentum():
    size, sync, features = ModelSize(1000, 1000, 1), SyncSettings(outer_momentum=0), (AUTO_OUTER_STEP,)
    assert size.store_bytes_min(sync) == 3 * size.snapshot_bytes
    assert size.store_bytes_min(sync, features) == 4 * size.snapshot_bytes
    assert size.store_bytes(sync, 2, features=features) == size.store_bytes(sync, 2) + 2 * size.snapshot_bytes
