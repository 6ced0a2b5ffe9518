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
def cluster(postgres, s3, closed, tmp_path_factory):
    """Create a shared store. `open` takes over its lease, which expires at once, with an empty local disk."""
    from isles.brokers.store.shared import SharedStore

    def make(blobs=None):
        blobs = BlobsUrl.parse(blobs or s3.url())
        shared = closed(SharedStore(IndexUrl.parse(postgres.url()), blobs))
        shared.prepare()

        def take_over():
            folder = tmp_path_factory.mktemp("broker")
            return closed(shared.open(shared.acquire(folder.name, 0.0), folder))

        return SimpleNamespace(shared=shared, place=shared.url, blobs=blobs, open=take_over)

    return make


@pytest.fixture(params=["folder", pytest.param("cluster", marks=pytest.mark.long)])
def backend(request, tmp_path, closed):
    """The place of a durable store, and a function that opens it."""
    if request.param == "cluster":
        return request.getfixturevalue("cluster")()
    return SimpleNamespace(place=tmp_path / "store", open=lambda: closed(Store.open(tmp_path / "store")))
