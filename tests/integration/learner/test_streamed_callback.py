"""Learners divide a streamed data set, and continue it where the run left off."""

import asyncio
import gc
import os
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import datasets
import pytest
from datasets.distributed import split_dataset_by_node
from torch.utils.data import get_worker_info

from isles.proto.errors import UsageError
from isles.workers.learner.data.leased_stream import LeasedStream
from isles.workers.learner.data.stream_files import DividedStream
from support.framework_scripts import BATCH_SIZE, Net, TransformersScript, make_rows
from support.stream_operations import Files
from support.wait import WAIT_SECONDS, until

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings(
        "ignore:::(torch|transformers|accelerate|datasets).*", "ignore:The training stream( has too few|'s files count)"
    ),
]
SIZE = 160


@pytest.fixture(autouse=True)
def own_environment(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the trainer sets variables
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)


def rows(num_files):
    return datasets.Dataset.from_list(make_rows(SIZE)).to_iterable_dataset(num_files)


def leased(toy, stream):
    return LeasedStream(toy.learner.engine, DividedStream(stream).files())


def train(stream, count):
    stream.read_ahead(count)
    examples = stream.draw(count)
    stream.deliver(count)
    stream.step(count)
    return [example["number"] if "number" in example else example["input_ids"][0] for example in examples]


def meet(*toys):
    until(lambda: all(toy.learner.workload and toy.learner.workload.num_peers for toy in toys), "a heartbeat")


@pytest.mark.parametrize("num_files", [1, 2, 8])
@pytest.mark.in_ci("1", "8")
def test_two_learners_train_on_each_example_once_per_epoch(make_cluster, num_files):
    cluster = make_cluster()
    with cluster.make("a") as first, cluster.make("b") as second:
        meet(first, second)
        streams = [leased(toy, rows(num_files).shuffle(seed=1)) for toy in (first, second)]
        epochs = [[index for stream in streams * (SIZE // 8) for index in train(stream, 4)] for _ in range(2)]
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(SIZE))
    assert epochs[0] != epochs[1]


def test_the_files_of_a_slow_learner_are_read_as_often_as_the_others(make_cluster):
    cluster, seen = make_cluster(interval_steps=1000), Counter()
    with cluster.make("a") as first, cluster.make("b") as second:
        meet(first, second)
        fast, slow = (leased(toy, rows(16).shuffle(seed=1, buffer_size=20)) for toy in (first, second))
        for _ in range(30):
            seen.update(train(fast, 24) + train(slow, 8))
    assert len(seen) == SIZE
    assert set(seen.values()) <= {5, 6, 7}


def test_examples_that_the_script_holds_out_are_in_no_epoch(make_cluster):
    shuffled = rows(8).shuffle(seed=1)
    held_out = {row["input_ids"][0] for row in shuffled.take(16)}
    with make_cluster().make() as toy:
        stream = leased(toy, shuffled.skip(16).map(dict).shuffle(seed=2))
        epochs = [train(stream, SIZE - 16) for _ in range(2)]
    assert set(epochs[0]) == set(epochs[1]) == set(range(SIZE)) - held_out
    assert epochs[0] != epochs[1]


def test_a_learner_reads_a_file_once_for_all_of_its_shards(make_cluster):
    read = []
    with make_cluster().make() as toy:
        assert train(leased(toy, rows(1).map(lambda row: read.append(1) or row)), SIZE) == list(range(SIZE))
    assert len(read) == SIZE


def test_a_stream_that_repeats_itself_hides_no_example_in_the_shards_that_nobody_holds(make_cluster):
    def cycle():
        while True:
            yield from ({"number": number} for number in range(16))

    cluster = make_cluster()
    with cluster.make("a") as first, cluster.make("b") as second:
        meet(first, second)
        assert set(train(leased(first, datasets.IterableDataset.from_generator(cycle)), 200)) == set(range(16))
        assert len(first.learner.shards) == 2


@pytest.mark.filterwarnings("ignore:unclosed (event loop|<socket):ResourceWarning")
def test_the_event_loops_of_an_async_map_end_with_their_files(make_cluster):
    loops = weakref.WeakSet()

    async def note_loop(row):
        loops.add(asyncio.get_running_loop())
        return row

    def num_loops():
        gc.collect()  # does nothing while another thread collects, so one call is not enough
        return len(loops)

    with make_cluster().make() as toy:
        stream = leased(toy, rows(8).map(note_loop))
        train(stream, SIZE)
        until(lambda: num_loops() == 1, "all loops but that of the open file to end")
        del stream
        until(lambda: num_loops() == 0, "the last loop to end")
    gc.collect()  # their warnings belong to this test


def test_shuffled_parquet_files_end_without_the_pause_of_the_library(make_cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", "a pause, which raises TypeError")
    with make_cluster().make() as toy:
        assert len(set(train(leased(toy, Files(tmp_path, "parquet")(0, 8, 4).shuffle(1)), 40))) == 32


def test_a_learner_that_holds_all_shards_hands_some_to_a_new_one(make_cluster):
    cluster = make_cluster()
    with cluster.make("a") as first, ThreadPoolExecutor(1) as pool:
        early = leased(first, rows(1))
        seen = train(early, 16)
        assert len(first.learner.shards) == 8
        with cluster.make("b") as second:
            late = leased(second, rows(1))
            waiting = pool.submit(train, late, 4)
            meet(first, second)
            seen += train(early, 4) + waiting.result(WAIT_SECONDS)
            for _ in range(SIZE // 8 - 3):
                seen += train(early, 4) + train(late, 4)
    assert sorted(seen) == list(range(SIZE))


def test_a_learner_without_a_shard_warns_and_takes_over_the_next_free_one(make_cluster, monkeypatch):
    monkeypatch.setattr("isles.workers.learner.data.stream_shards.SHARDS_MIN", 1)
    cluster = make_cluster()
    with cluster.make("b") as second:
        stream = leased(second, rows(1))
        with cluster.make("a") as first:
            train(leased(first, rows(1)), 10)
            with pytest.warns(UserWarning, match="repeats their examples.*more files"):
                assert train(stream, 2) == [0, 1]
        until(lambda: second.learner.shards, "the lease", between=lambda: stream.read_ahead(0))
        until(lambda: not second.learner.is_awaiting_shards, "the answer")
        assert train(stream, 2) == [10, 11]


def test_a_learner_stops_waiting_for_a_peer_that_holds_all_shards_and_does_not_step(make_cluster, monkeypatch):
    monkeypatch.setattr("isles.workers.learner.data.leased_stream.HANDOVER_SECONDS", 0)
    cluster = make_cluster()
    with cluster.make("a") as first:
        early = leased(first, rows(8).shuffle(seed=1))
        early.read_ahead(4)
        with cluster.make("b") as second:
            meet(first, second)
            late = leased(second, rows(8).shuffle(seed=1))
            with pytest.warns(UserWarning, match="hold all 8 shards.*after their next step"):
                assert len(train(late, 4)) == 4
            train(early, 4)
            until(lambda: second.learner.shards, "the lease", between=lambda: late.read_ahead(0))


def test_a_learner_goes_on_while_the_broker_is_away_and_then_leases_again(make_cluster):
    cluster = make_cluster(interval_steps=1000)
    with cluster.make() as toy:
        stream = leased(toy, rows(8))
        seen = train(stream, 10)
        cluster.kill_broker()
        until(lambda: not toy.learner.is_connected, "the loss of the broker")
        seen += train(stream, 50)
        cluster.start_broker()
        until(lambda: not toy.learner.is_awaiting_shards, "the answer")
        assert seen[:20] == list(range(20))
        assert train(stream, 20) == list(range(20, 40))


def test_a_restart_continues_every_file_of_a_mixture(make_cluster, tmp_path):
    cluster, files, seen = make_cluster(), Files(tmp_path, "jsonl"), []
    stream = datasets.interleave_datasets([files(), files(1, 4)], [0.8, 0.2], seed=1).shuffle(2, buffer_size=40)
    stream = split_dataset_by_node(stream, 0, 1)  # as torchtitan does
    for name in "ab":
        with cluster.make(name) as toy:
            seen += train(leased(toy, stream), 50)
    assert len(set(seen)) == 100
    assert sum(number >= 100_000 for number in seen) == pytest.approx(20, abs=4)


def test_an_empty_source_is_named_and_the_others_go_on(make_cluster):
    stream = datasets.interleave_datasets([rows(8), rows(8).filter(lambda row: False)])
    with make_cluster().make() as toy, pytest.warns(UserWarning, match="No examples come from source 2"):
        assert train(leased(toy, stream), 30) == list(range(30))


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_the_loaders_processes_read_the_stream(make_cluster, tmp_path):
    stream = rows(8).filter(lambda _: get_worker_info() is not None)
    script = TransformersScript(tmp_path, make_cluster(), rows=stream).train(2, workers=2)
    assert len(set(script.net.seen)) == len(script.net.seen) == 8


@pytest.mark.filterwarnings("ignore:Worker .* left with")
def test_a_run_of_release_0_5_keeps_its_examples_and_names_what_it_gets_wrong(make_cluster, tmp_path):
    cluster, stream = make_cluster(), rows(2).map(lambda _, index: {"input_ids": [index] * 5}, with_indices=True)
    options = {"model": Net(), "task_settings": {"script_stream": "num_shards=2 and no shuffle"}, "run": "default"}
    with cluster.make("a", **options) as toy:
        toy.learner.request_shards(2, total=8)
        until(lambda: toy.learner.shards, "the leases")
        toy.learner.request_shards(0, {0: 1 << 32, 1: 16}, total=8)
        until(lambda: not toy.learner.shards, "the return")
    with pytest.warns(UserWarning, match="began with isles 0.5, and keeps applying with_indices"):
        script = TransformersScript(tmp_path, cluster, rows=stream, stop_at=6, run="default").train(steps=100)
    assert script.net.seen == [*range(1, 80, 4), 1, 5, 9, 13]  # shards 2 and 3: the second of every four in each file


@pytest.mark.filterwarnings("ignore:Worker .* left with")
@pytest.mark.parametrize(
    ("num_files", "is_dispatched", "stop_at", "skipped"),
    [(1, True, 3, ()), (8, False, 3, ()), (8, True, 4, range(32, 40))],  # the last has read ahead past a file's end
)
@pytest.mark.in_ci("8-False-3-skipped1", "8-True-4-skipped2")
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
