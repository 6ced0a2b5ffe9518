"""A learner mixes its share of a source's shards, and tells an empty source from one from one that others hold."""

from types import SimpleNamespace

import pytest

from isles.proto.errors import UsageError
from isles.workers.trainer.data.mixing.blocks import Block
from isles.workers.trainer.data.mixing.mixed_stream import MixedStream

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


def stream_of(num_shards, weights=(1.0,), *, mixes_files=True):
    """Return a stream whose examples name their shard, and whose shards have more blocks than are ever loaded."""

    def blocks(shard, cursor, seed):
        yield Block(cursor, cursor + 8, [bytes([shard] * 4)] * 8)

    sources = [SimpleNamespace(num_shards=num_shards, pass_length=100, blocks=blocks)] * len(weights)
    return MixedStream(sources, ["web"] * len(weights), weights, 4, list, seed=0, mixes_files=mixes_files)


@pytest.mark.parametrize(
    ("num_shards", "num_learners", "mixes_files", "expected"),
    [(100, 1, True, 4), (100, 25, True, 4), (3, 1, True, 3), (7, 3, True, 2), (2, 3, True, 1), (100, 1, False, 1)],
)
def test_a_batch_mixes_the_learners_share_of_the_shards(num_shards, num_learners, mixes_files, expected):
    stream = stream_of(num_shards, mixes_files=mixes_files)
    stream.share_among(num_learners)
    [group] = stream.wanted(4)
    load(stream, dict.fromkeys(range(group.num_wanted), 0))
    assert len(set(stream.draw())) == group.num_wanted == expected


def test_many_sources_hold_few_shards_each():
    assert [group.num_wanted for group in stream_of(100, [0.91] + [0.01] * 9).wanted(4)] == [4] + [2] * 9


def test_surplus_shards_are_given_back_at_their_cursors_when_a_learner_joins():
    stream = stream_of(4)
    load(stream, dict.fromkeys(range(4), 0))
    stream.draw()
    stream.share_among(2)
    assert (stream.finished_shards(), stream.wanted(4)[0].num_wanted) == ({2: 1, 3: 1}, 2)


@pytest.mark.parametrize(
    ("num_shards", "num_learners", "text"),
    [(2, 3, "2 parts for 3 workers, so some of them wait"), (5, 3, "do not mix"), (6, 3, ""), (1, 1, "")],
)
def test_too_few_parts_for_the_learners_are_named(num_shards, num_learners, text):
    stream = stream_of(num_shards)
    stream.share_among(num_learners)
    assert [text in warning for warning in stream.few_parts_warnings().values()] == [True] * bool(text)
