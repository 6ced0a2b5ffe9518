"""The store's format keeps releases that know no features out of a run that has some."""

from contextlib import closing

import pytest

from isles.brokers.store.store import Store
from isles.proto.run_record import RunRecord
from isles.workers.comm import join


@pytest.mark.parametrize(("changes", "expected"), [({}, b"6"), ({"features": ()}, b"5")])
def test_only_a_run_with_features_has_format_6(world, monkeypatch, changes, expected):
    monkeypatch.setattr(join, "RunRecord", lambda **fields: RunRecord(**fields | changes))
    with world.make():
        pass
    world.kill_broker()
    with closing(Store.open(world.folder)) as store:
        assert store.index.value("format") == expected
