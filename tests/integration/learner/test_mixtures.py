"""Mixtures and streamed data, counted document by document against a real broker and outer."""

import gzip
import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import torch

from isles.proto.errors import UsageError
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget
from isles.workers.learner.comm import thread
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.data.dataset import load_text
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.streaming import parts, retry
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.training.trainer import Trainer, TrainerRuntime, TrainerSettings
from support.data_server import DataServer
from support.wait import WAIT_SECONDS, time_limit, until

pytestmark = pytest.mark.long

LENGTHS = {"a": 10, "b": 40}
"""Tokens of a document, by source."""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Write sources of numbered documents, such as `a0007`, and load them."""
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setattr(parts, "PART_BYTES_MIN", 1500)

    def load(counts, prefix=tmp_path, suffix=".jsonl", **settings):
        for name, count in counts.items():
            rows = [
                {"prompt": f"{name}{number:04}", "completion": "x" * (LENGTHS[name] - 6)} for number in range(count)
            ]
            text = "".join(json.dumps(row) + "\n" for row in rows).encode()
            (tmp_path / f"{name}{suffix}").write_bytes(gzip.compress(text) if suffix.endswith("gz") else text)
        data = "\n".join(f"{prefix}/{name}{suffix}" for name in counts)
        return load_text(DataSettings(data=data, **settings), None, 64)

    return load


def names_of(examples):
    return [bytes(ids[:5].tolist()).decode() for ids, _ in examples]


class Worker:
    """A trainer and its task."""

    gradient_norm_max = 1.0
    schedule = LearningRateSchedule(peak=0.001)

    def __init__(self, cluster, name, data, tokens, batch_size=8, **settings):
        self.seen, self.on_batch, self.stop_after, self.logger = [], lambda: None, float("inf"), ListLogger()
        toy = cluster.make(name, budget=Budget(tokens=tokens))
        self.learner, self.batches = toy.learner, data.mixture.batches(batch_size, names_of, 1, {})
        self.learner.start()
        is_late = time_limit()
        self.trainer = Trainer(
            toy.learner,
            self,
            toy.model,
            toy.optimizer,
            self.batches,
            TrainerSettings(
                WorkerSettings(**settings),
                name,
                rate_fractions=[1.0],
                is_deterministic=cluster.sync.is_deterministic,
                epochs=tokens / data.num_tokens,
            ),
            TrainerRuntime(self.logger, lambda: len(self.seen) >= self.stop_after or is_late()),
        )

    def count_tokens(self, batch):
        return sum(LENGTHS[name[0]] for name in batch)

    def loss(self, model, batch):
        self.on_batch()
        self.seen += batch
        return model(torch.tensor([float(name[1:]) for name in batch]).sin().unsqueeze(1).expand(-1, 4)).mean()

    def finish(self):
        try:
            assert self.trainer.train() or len(self.seen) >= self.stop_after
            assert self.learner.drain()
        finally:
            self.learner.close()
            self.batches.close()


def count(*workers):
    with ThreadPoolExecutor(len(workers)) as pool:
        list(pool.map(Worker.finish, workers))
    return Counter(name for worker in workers for name in worker.seen)


def assert_even(seen, data, counts):
    """Check that no document was trained on twice more, or once more than a pass ahead of another of its source."""
    held_out = set(names_of(data.validation))
    assert held_out
    assert held_out.isdisjoint(seen)
    for source, size in counts.items():
        times = [number for name, number in seen.items() if name[0] == source]
        assert max(times) == 1 or (max(times) - min(times) <= 1 and len(times) >= 0.93 * size)


def token_share(seen, source):
    return sum(LENGTHS[source] * n for name, n in seen.items() if name[0] == source) / sum(
        LENGTHS[name[0]] * n for name, n in seen.items()
    )


@pytest.mark.parametrize("streaming", [True, False])
@pytest.mark.in_ci("True")
def test_weights_are_shares_of_tokens_and_only_the_small_source_repeats(make_cluster, load, streaming):
    # `a` is three times what the run needs. Near its end, peers would hold its last shards, and `b` would stand in.
    counts, cluster = {"a": 9500, "b": 100}, make_cluster(interval_steps=16)
    data = load(counts, data_weights="3,1", streaming=streaming)
    workers = [Worker(cluster, name, data, 40_000, size) for name, size in (("x", 8), ("y", 13), ("z", 32))]
    seen = count(*workers)
    assert_even(seen, data, counts)
    assert [max(n for name, n in seen.items() if name[0] == source) > 1 for source in "ab"] == [False, True]
    assert 0.15 < token_share(seen, "b") < 0.26  # less while peers hold the last shards of a pass
    texts = [str(line) for worker in workers for line in worker.logger.records]
    assert any("b.jsonl was read to its end" in text for text in texts)
    assert not any("a.jsonl" in text for text in texts)


def test_a_single_learner_keeps_the_weights_and_reports_them(make_cluster, load):
    worker = Worker(
        make_cluster(interval_steps=16), "x", load({"a": 3000, "b": 100}, data_weights="3,1", streaming=True), 30_000
    )
    share = token_share(count(worker), "b")
    assert share == pytest.approx(0.25, abs=0.01)
    expected = {"data_share/1 a.jsonl": 1 - share, "data_share/2 b.jsonl": share, "data_pass/2 b.jsonl": 2}
    assert worker.batches.metrics() == pytest.approx(expected)


def test_sources_without_weights_form_one_epoch(make_cluster, load):
    data = load({"a": 200, "b": 100})
    worker = Worker(make_cluster(), "x", data, data.num_tokens)
    seen = count(worker)
    assert set(seen.values()) == {1}
    assert len(seen) == 285
    assert worker.batches.metrics() == pytest.approx({"data_share/1 a.jsonl": 1 / 3, "data_share/2 b.jsonl": 2 / 3})


@pytest.mark.parametrize("suffix", [".jsonl", pytest.param(".jsonl.gz", marks=pytest.mark.soak)])
def test_clean_stops_lose_and_repeat_nothing(make_cluster, load, suffix):
    cluster, data, seen = make_cluster(interval_steps=1000), load({"a": 600}, suffix=suffix, streaming=True), Counter()
    size = 600 - len(data.validation)
    for name, stop_after in (("x", 50), ("y", 130), ("x", float("inf"))):
        worker = Worker(cluster, name, data, 10 * size, batch_size=1)
        worker.stop_after = stop_after
        seen += count(worker)
    assert len(seen) == size
    assert set(seen.values()) == {1}


def test_learners_without_a_shard_wait_instead_of_repeating(make_cluster, load):
    cluster, data = make_cluster(), load({"a": 300}, suffix=".jsonl.gz", streaming=True)
    assert set(count(*(Worker(cluster, name, data, 2500) for name in "xyz")).values()) == {1}


def test_a_learner_hands_files_to_those_that_join_and_says_that_they_are_too_few(make_cluster, load, tmp_path):
    load({"a": 400, "b": 400}, suffix=".jsonl.gz", streaming=True)
    data = load_text(DataSettings(data=f"{tmp_path}/*.gz", streaming=True), None, 64)
    cluster, tokens = make_cluster(interval_steps=16), sum(LENGTHS.values()) * 350
    first, has_both, may_go_on = Worker(cluster, "x", data, tokens), Event(), Event()

    def pause_with_both_files():
        if len(first.batches.cursors) == 2 and len(first.seen) >= 16 and not has_both.is_set():
            has_both.set()
            assert may_go_on.wait(WAIT_SECONDS)
            until(lambda: first.learner.workload and first.learner.workload.num_peers == 2, "the others to be seen")
        elif len(first.batches.cursors) == 1 and has_both.is_set():
            until(lambda: any(worker.seen for worker in others), "another worker to take the file")

    first.on_batch = pause_with_both_files
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(first.finish)
        assert has_both.wait(WAIT_SECONDS)
        others = [Worker(cluster, name, data, tokens) for name in "yz"]
        may_go_on.set()
        seen = count(*others)
        done.result()
    assert seen
    assert set(seen).isdisjoint(first.seen[:100])
    assert sum("only 2 parts for 3 workers" in str(line) for line in first.logger.records) == 1


def test_a_step_may_take_many_shards(make_cluster, load):
    worker = Worker(make_cluster(), "x", load({"a": 3000}, streaming=True), 15_000, 100, gradient_accumulation=3)
    assert set(count(worker).values()) == {1}
    assert len(worker.seen) == 300 * worker.learner.num_steps


@pytest.mark.soak
def test_a_deterministic_run_repeats_its_order_and_bits(make_cluster, load):
    results, data = [], load({"a": 500, "b": 40}, data_weights="1,1", streaming=True)
    for _ in range(2):
        cluster = make_cluster(is_deterministic=True, overlap_steps=2.0)
        count(worker := Worker(cluster, "x", data, 8000))
        results.append((worker.seen, cluster.digests(0)))
    assert results[0] == results[1]


def test_a_disconnected_learner_goes_on(make_cluster, load, monkeypatch):
    monkeypatch.setattr(thread, "LOST_SECONDS", 0.3)
    cluster = make_cluster()
    worker = Worker(cluster, "x", load({"a": 600}, streaming=True), 5000)
    events = [(400, cluster.start_broker), (8, cluster.kill_broker)]
    worker.on_batch = lambda: events and len(worker.seen) >= events[-1][0] and events.pop()[1]()
    assert count(worker).total() >= 500
    assert not events


def test_a_learner_that_waits_for_its_source_is_idle_and_can_stop(
    make_cluster, load, tmp_path, monkeypatch, leak_watch
):
    monkeypatch.setattr("isles.workers.trainer.training.data_supply.LOADING_SECONDS", 0.1)
    monkeypatch.setattr(retry, "FIRST_DELAY_SECONDS", 1000.0)
    with DataServer(tmp_path) as server:
        cluster = make_cluster(interval_steps=1000)
        worker = Worker(cluster, "x", load({"a": 3000}, f"{server.endpoint}/files", streaming=True), 30_000)
        worker.on_batch = lambda: setattr(server, "fault", lambda _: 503)
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(worker.finish)

            def is_idle():
                return cluster.status().totals.tokens_merged and cluster.status().learners[0].is_draining

            until(lambda: done.done() or is_idle(), "the worker to submit its work")
            assert not done.done()
            worker.stop_after = 0
            done.result()
    assert not leak_watch.threads("data-loader")


def test_a_source_with_only_its_validation_sample_is_an_error(make_cluster, load):
    with pytest.raises(UsageError, match="no training examples"):
        count(Worker(make_cluster(), "x", load({"a": 1}, streaming=True), 100))
