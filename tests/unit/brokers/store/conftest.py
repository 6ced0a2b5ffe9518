"""Stores on every back end."""

from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from isles.brokers.store.store import Store
from isles.brokers.store.urls import BlobsUrl, IndexUrl


@pytest.fixture
def closed():
    """Return its argument, and close it after the test."""
    with ExitStack() as stack:
        yield lambda thing: stack.enter_context(closing(thing))


@pytest.fixture
def cluster(postgres, s3, closed, tmp_path_factory, monkeypatch):
    """Create a shared store. `open` takes over its lease, which expires at once, with an empty local disk."""
    from isles.brokers.store.shared import SharedStore

    monkeypatch.setattr("isles.brokers.store.cluster.blobs.CLOSE_SECONDS", 60)  # so that closing awaits deletions
    monkeypatch.setattr("isles.brokers.store.cluster.upkeep.PAUSE_SECONDS", 0.1)

    def make(blobs=None, index=None):
        blobs = BlobsUrl.parse(str(blobs or s3.url()))
        shared = closed(SharedStore(IndexUrl.parse(index or postgres.url()), blobs))
        shared.prepare()

        def take_over(**options):
            folder = tmp_path_factory.mktemp("broker")
            store = closed(shared.open(shared.acquire(folder.name, 0.0), folder, **options))
            store.check(60)
            return store

        return SimpleNamespace(shared=shared, place=shared.url, blobs=blobs, open=take_over)

    return make


@pytest.fixture(params=["folder", pytest.param("cluster", marks=pytest.mark.long)])
def backend(request, tmp_path, closed):
    """The place of a durable store, and a function that opens it."""
    if request.param == "cluster":
        return request.getfixturevalue("cluster")()
    return SimpleNamespace(place=tmp_path / "store", open=lambda: closed(Store.open(tmp_path / "store")))
