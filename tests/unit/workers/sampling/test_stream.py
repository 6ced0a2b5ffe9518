"""The interface that all kinds of data stream share."""

from types import SimpleNamespace

from isles.workers.sampling.sampler import ExampleSampler
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.sampling.stream import as_stream


def test_a_tasks_own_stream_needs_only_the_members_of_batches():
    batches, held = iter("ab"), []
    stream = as_stream(SimpleNamespace(next_batch=batches.__next__, replace=held.append))
    stream.prepare_ahead(lambda copy: [copy.draw()])
    assert [stream.collate(stream.draw()), stream.next_batch()] == ["a", "b"]
    assert (stream.is_exhausted, stream.has_epochs, stream.metrics()) == (False, False, {})
    stream.seek(7)
    assert held == [dict.fromkeys(range(NUM_SHARDS), 0)]


def test_preparing_ahead_moves_no_cursor_and_loads_each_batch_once():
    loads = []
    stream = as_stream(ExampleSampler(5000, 2, lambda indices: loads.append(indices) or indices, seed=1, shards={0: 0}))
    stream.prepare_ahead(lambda copy: [copy.draw()])
    assert (stream.cursors, len(loads)) == ({0: 0}, 1)
    assert [stream.next_batch()] == loads
