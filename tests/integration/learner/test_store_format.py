"""The store's format keeps releases out of a run whose features they cannot store."""

from contextlib import closing

import pytest

from isles.brokers.core import ledger
from isles.brokers.store.store import Store
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm import new_run


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"features": ()}, b"5"),
        ({"features": ("fixed-order-sums",)}, b"6"),
        ({"features": ("fixed-order-sums", "auto-interval", "auto-codec")}, b"7"),
        ({"features": ("fixed-order-sums", "bounded-influence")}, b"7"),
    ],
)
def test_a_new_run_has_format_11_and_a_released_one_the_lowest_for_its_features(
    cluster, monkeypatch, changes, expected
):
    monkeypatch.setattr(new_run, "RunRecord", lambda **fields: RunRecord(**fields | changes))
    with cluster.make():
        pass
    cluster.kill_broker()
    with closing(Store.open(cluster.folder)) as store:
        assert store.index.value("format") == b"11"
        store.index.put_value("format", b"5")
        ledger.put_run_record(store.index, ledger.run_record(store.index))
        assert store.index.value("format") == expected
