"""An outer fits its caches to its memory limit, and refuses a model whose merge cannot fit."""

import pytest

from isles.outer.settings import OuterSettings
from isles.outer.state import preflight
from isles.proto.errors import ConfigError
from isles.proto.manifest import Manifest, TensorSpec
from isles.proto.observability.logs import ListLogger
from isles.proto.run_record import Budget, SyncSettings
from isles.proto.runtime.resources import Memory
from isles.proto.sizing import ModelSize
from isles.workers.comm.join import NewRun

GIB = 1 << 30
SIZES = (151_936 * 896, *[60_000_000] * 6)
"""A model of 0.5 B parameters, whose embedding is the largest fragment."""
MANIFEST = Manifest.build([TensorSpec(f"t{n}", (one,), "float32", "parameter") for n, one in enumerate(SIZES)], {}, 7)


@pytest.fixture
def fit(monkeypatch):
    def run(limit):
        monkeypatch.setattr(preflight, "free_memory", lambda: Memory(limit, limit))
        record = NewRun("run", SyncSettings(), Budget(tokens=1)).record(MANIFEST)
        return preflight.check_resources(record, OuterSettings(), ListLogger())

    return run


def test_enough_memory_keeps_the_settings(fit):
    assert fit(16 * GIB) == OuterSettings()


@pytest.mark.parametrize("limit", [5 * GIB, 6 * GIB, 8 * GIB, 9 * GIB])
def test_the_caches_take_what_a_merge_leaves(fit, limit):
    settings = fit(limit)
    needed = ModelSize.of(MANIFEST).outer_memory_bytes(settings.state_cache_bytes, settings.payload_cache_bytes)
    assert needed == pytest.approx(0.9 * limit)


def test_a_merge_that_cannot_fit_is_refused(fit):
    with pytest.raises(ConfigError, match=r"takes about 4\.35 GB.* Give it 9\.18 GB"):
        fit(4 * GIB)
