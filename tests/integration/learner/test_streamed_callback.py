"""Learners divide a streamed data set, and continue it where the run left off."""

import os

import datasets
import pytest
from datasets.distributed import split_dataset_by_node

from isles.proto.errors import UsageError
from isles.workers.integrations.leased_stream import LeasedStream
from isles.workers.integrations.script_stream import split_files
from support.framework_scripts import BATCH_SIZE, TransformersScript, make_rows
from support.wait import until

pytestmark = pytest.mark.filterwarnings("ignore:::(torch|transformers|accelerate|datasets).*")
SIZE = 160


@pytest.fixture(autouse=True)
def own_environment(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the trainer sets variables


def rows(num_files):
    return datasets.Dataset.from_list(make_rows(SIZE)).to_iterable_dataset(num_files)


def train(stream, count):
    stream.read_ahead(count)
    examples = stream.draw(count)
    stream.deliver(count)
    stream.step(count)
    return [example["input_ids"][0] for example in examples]


@pytest.mark.parametrize("num_files", [1, 2, 10])
def test_two_learners_train_on_each_example_once_per_epoch(make_cluster, num_files):
    cluster, files = make_cluster(), split_files(rows(num_files).shuffle(seed=1))
    with cluster.make("a") as first, cluster.make("b") as second:
        streams = [LeasedStream(toy.learner, *files) for toy in (first, second)]
        epochs = [[index for stream in streams * (SIZE // 8) for index in train(stream, 4)] for _ in range(2)]
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(SIZE))
    assert epochs[0] != epochs[1]


def test_examples_that_the_script_holds_out_are_in_no_epoch():
    shuffled = rows(8).shuffle(seed=1)
    held_out = {row["input_ids"][0] for row in shuffled.take(16)}
    num_files, read = split_files(shuffled.skip(16).map(dict))
    for epoch in range(2):
        seen = {row["input_ids"][0] for file in range(num_files) for row in read(file, epoch)}
        assert seen == set(range(SIZE)) - held_out


def test_a_learner_without_a_shard_warns_and_takes_over_the_next_free_one(make_cluster, monkeypatch):
    monkeypatch.setattr("isles.workers.integrations.leased_stream.SHARDS_MIN", 1)
    cluster, files = make_cluster(), split_files(rows(1))
    with cluster.make("b") as second:
        stream = LeasedStream(second.learner, *files)
        with cluster.make("a") as first:
            train(LeasedStream(first.learner, *files), 10)
            with pytest.warns(UserWarning, match="repeats their examples"):
                assert train(stream, 2) == [0, 1]
        until(lambda: second.learner.shards, "the lease", between=lambda: stream.read_ahead(0))
        until(lambda: not second.learner.is_awaiting_shards, "the answer")
        assert train(stream, 2) == [10, 11]


@pytest.mark.filterwarnings("ignore:Learner .* left with", "ignore:The training stream has too few")
@pytest.mark.parametrize(
    ("num_files", "is_dispatched", "stop_at", "skipped"),
    [(1, True, 3, ()), (8, False, 3, ()), (8, True, 4, range(32, 40))],  # the last has read ahead past a file's end
)
def test_a_second_trainer_continues_the_stream_and_the_schedule(
    make_cluster, tmp_path, num_files, is_dispatched, stop_at, skipped
):
    cluster, options = make_cluster(), {"rows": rows(num_files)}
    arguments = {"steps": SIZE // BATCH_SIZE // 2, "accumulation": 2}
    arguments["accelerator_config"] = {"dispatch_batches": is_dispatched}
    alone = TransformersScript(tmp_path, None, **options).train(**arguments)
    first = TransformersScript(tmp_path, cluster, stop_at=stop_at, **options).train(**arguments)
    second = TransformersScript(tmp_path, cluster, "eu-0", **options).train(**arguments)
    seen = first.net.seen + second.net.seen
    assert len(seen) == SIZE
    assert set(seen) == set(range(SIZE)) - set(skipped)
    assert first.rates + second.rates == alone.rates
    assert second.learner.is_finished
    with pytest.warns(UserWarning, match="already finished"):
        assert TransformersScript(tmp_path, cluster, **options).train(**arguments).values.equal(second.values)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda stream: stream.shuffle(), "same data set and shuffle seed"),
        (lambda stream: make_rows(SIZE), "has 160 examples, but .* num_shards=8"),
        (lambda stream: split_dataset_by_node(stream, 0, 2), "split_dataset_by_node"),
        (lambda stream: stream.filter(lambda row: False), "has no examples"),
    ],
)
def test_a_stream_that_cannot_be_divided_is_refused(make_cluster, tmp_path, change, message):
    cluster = make_cluster()
    with pytest.warns(UserWarning, match="left with"):
        TransformersScript(tmp_path, cluster, rows=rows(8), stop_at=1).train(steps=4)
    with pytest.raises(UsageError, match=message):
        TransformersScript(tmp_path, cluster, rows=change(rows(8))).train(steps=4)
