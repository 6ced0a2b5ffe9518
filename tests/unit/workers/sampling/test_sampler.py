"""ExampleSampler: coverage, shuffling and cursors."""

import pytest

from isles.proto.errors import UsageError
from isles.proto.messages import COUNT_MAX
from isles.workers.sampling.sampler import ExampleSampler


def holding_all(size, batch_size=4, seed=1):
    return ExampleSampler(size, batch_size, list, seed=seed, shards=dict.fromkeys(range(min(size, 1024)), 0))


def read_all(sampler):
    indices = []
    while not sampler.is_exhausted:
        indices += sampler.next_batch()
    return indices


@pytest.mark.parametrize("size", [1, 2, 3, 40, 1023, 1024, 1025, 5000])
def test_a_pass_covers_every_example_once_and_leaves_equal_cursors(size):
    sampler = holding_all(size, 37)
    assert sampler.num_unread == size
    assert sorted(read_all(sampler)) == list(range(size))
    assert sampler.finished_shards() == dict.fromkeys(range(min(size, 1024)), -(-size // 1024))


@pytest.mark.parametrize("size", [400, 100_000, 10**12])
def test_a_file_sorted_by_class_gives_mixed_batches(size):
    classes = [index * 4 // size for index in holding_all(size, 100).next_batch()]
    assert all(12 <= classes.count(label) <= 38 for label in range(4))


def test_the_order_depends_on_seed_and_pass():
    sampler = holding_all(40, 40)
    first, second = sampler.next_batch(), sampler.next_batch()
    assert sorted(first) == sorted(second)
    assert second != first == holding_all(40, 40).next_batch() != holding_all(40, 40, seed=2).next_batch()


def test_another_reader_continues_from_the_cursors():
    first = ExampleSampler(5000, 3, list, seed=1, shards={0: 0, 1000: 0})
    first.next_batch()
    second = ExampleSampler(5000, 2, list, seed=1, shards=first.cursors)
    first.replace({0: 0, 1000: 0})
    assert second.num_unread == 6
    assert read_all(first) == read_all(second)


def test_the_lowest_pass_is_read_first():
    sampler = ExampleSampler(40, 1, list, seed=1, shards={0: 2, 1: 0, 2: 1})
    sampler.next_batch()
    assert sampler.finished_shards() == {1: 1}


def test_shards_beyond_the_data_set_are_finished_at_once():
    sampler = ExampleSampler(40, 4, list, seed=1, shards={39: 0, 40: 0})
    assert sampler.finished_shards() == {40: COUNT_MAX}
    assert len(sampler.next_batch()) == 1


def test_seek_reads_everything_without_leases_and_resumes():
    sampler = ExampleSampler(10, 4, list, seed=1)
    sampler.seek(0)
    indices = [index for _ in range(5) for index in sampler.next_batch()]
    assert sorted(indices[:10]) == sorted(indices[10:]) == list(range(10))
    assert sampler.cursors == {}
    sampler.seek(3)
    assert sampler.next_batch() == indices[12:16]


def test_no_data_is_an_error():
    with pytest.raises(UsageError, match="from 0 training examples"):
        ExampleSampler(0, 4, list, seed=1)
    with pytest.raises(UsageError, match="no data shard"):
        ExampleSampler(4, 4, list, seed=1).next_batch()


def test_a_batch_that_is_prepared_ahead_is_not_read_and_yields_to_new_leases():
    loads = []
    sampler = ExampleSampler(40, 4, lambda indices: loads.append(indices) or indices, seed=1)
    sampler.replace(dict.fromkeys(range(12), 0))
    expected = holding_all(40)
    sampler.prepare([sampler.preview().next_indices()])
    assert sampler.num_unread == 12
    assert [sampler.next_batch()] == loads == [expected.next_batch()]
    sampler.prepare([sampler.preview().next_indices()])
    sampler.replace(dict.fromkeys(range(8, 12), 0))
    assert sampler.next_batch() == read_all(expected)[4:8]


def test_an_example_that_cannot_be_loaded_fails_only_when_it_is_drawn():
    sampler = ExampleSampler(4, 4, lambda _: 1 / 0, seed=1, shards={0: 0})
    sampler.prepare([sampler.preview().next_indices()])
    with pytest.raises(ZeroDivisionError):
        sampler.next_batch()
