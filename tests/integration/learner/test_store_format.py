"""The store's format keeps earlier releases out of its runs."""

from contextlib import closing

from isles.brokers.core import ledger
from isles.brokers.store.store import Store


def test_a_new_run_has_format_17_and_a_released_one_gets_it_with_its_next_record(cluster):
    with cluster.make():
        pass
    cluster.kill_broker()
    with closing(Store.open(cluster.folder)) as store:
        assert store.index.value("format") == b"17"
        store.index.put_value("format", b"5")
        ledger.put_run_record(store.index, ledger.run_record(store.index))
        assert store.index.value("format") == b"17"
