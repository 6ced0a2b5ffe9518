"""A learner tells an empty source from one whose examples are in the shards of other learners."""

from types import SimpleNamespace

import pytest

from isles.proto.errors import UsageError
from isles.workers.data.sampling.blocks import Block
from isles.workers.data.sampling.mixed_stream import MixedStream

LENGTH = 10


def empty_stream():
    def blocks(shard, cursor, seed):
        yield Block(cursor, (cursor // LENGTH + 1) * LENGTH, [])

    source = SimpleNamespace(num_shards=3, pass_length=LENGTH, blocks=blocks)
    return MixedStream([source], ["small"], [1.0], 1, list, seed=0)


def load(stream, leased):
    arrived = []
    stream.loader = SimpleNamespace(
        request=lambda key, blocks: arrived.append((key, next(blocks))), collect=lambda: arrived
    )
    stream.replace({})
    stream.replace(leased)
    stream.prefetch(1)
    stream.collect()


def test_empty_shards_of_different_passes_only_give_a_warning():
    stream = empty_stream()
    for number in range(100):
        load(stream, dict.fromkeys({0, 1, 2} - {number % 3}, number * LENGTH))
    [warning] = stream.warnings
    assert "no example in 12 shards of source small" in warning


def test_a_source_is_empty_once_each_shard_of_a_pass_was_empty_from_its_start():
    stream = empty_stream()
    for leased in ({0: 0, 1: 0}, {1: 0}, {2: LENGTH - 1}):
        load(stream, leased)
    with pytest.raises(UsageError, match="small has no training examples"):
        load(stream, {2: 0})
