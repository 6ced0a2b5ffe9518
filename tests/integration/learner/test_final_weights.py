"""`Learner.load_final_weights` and late work, against a real broker and outer."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event, Semaphore

import pytest
import torch
from torch import nn

from isles import Budget
from isles.proto.errors import UsageError
from isles.proto.messages import RaiseBudget
from isles.proto.observability.logs import ListLogger
from isles.proto.runtime.clock import SystemClock
from isles.workers.learner.comm import run_end
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.session import leader
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long

BUDGET = Budget(tokens=200)
"""Twenty steps."""


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch):
    monkeypatch.setattr(run_end, "POLL_SECONDS", 0.02)


class SkippingClock(SystemClock):
    skipped = step = 0

    def now(self):
        self.skipped += self.step
        return super().now() + self.skipped


def tied_model_with_buffers():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 1))
    model[2].weight = model[0].weight
    return model


def holds_export(cluster, toy):
    exported, own = cluster.parameters(toy.learner.record).tensors(), toy.model.state_dict()
    assert exported.keys() == own.keys()
    return all(own[name].dtype == one.dtype and torch.equal(own[name], one) for name, one in exported.items())


def warnings_of(log):
    """Leave out the warning that every run here deserves: it is short."""
    warnings = [(event, fields) for level, event, fields in log.records if level == "warning" and event != "steps.few"]
    return [(event, fields["text"]) for event, fields in warnings if "text" in fields]


def on_wait(monkeypatch):
    """Return an event that is set once a drained learner has asked the broker whether the model is final."""
    is_waiting, poll = Event(), CommThread.poll_run
    monkeypatch.setattr(CommThread, "poll_run", lambda thread: is_waiting.set() or poll(thread))
    return is_waiting


@pytest.mark.parametrize(
    ("dtype", "sync"),
    [(torch.float32, {}), (torch.bfloat16, {}), (torch.float32, {"apply_rule": "blend"})],
)
def test_all_learners_hold_the_export_bit_for_bit(make_cluster, dtype, sync):
    cluster, log = make_cluster(**sync), ListLogger()
    toys = [cluster.make(name, model=tied_model_with_buffers(), dtype=dtype, budget=BUDGET, log=log) for name in "ab"]
    with toys[0], toys[1], ThreadPoolExecutor(2) as pool:
        for toy in toys:
            toy.model.register_forward_pre_hook(lambda _, inputs: inputs[0].to(dtype))
        while not all(toy.learner.budget_reached for toy in toys):
            for toy in toys:
                toy.train()
        assert all(pool.map(lambda toy: toy.learner.load_final_weights(), toys))
    assert all(holds_export(cluster, toy) for toy in toys)
    assert warnings_of(log) == []


def test_final_weights_wait_for_a_slow_peer(make_cluster, monkeypatch):
    cluster, log, is_waiting = make_cluster(interval_steps=1000), ListLogger(), on_wait(monkeypatch)
    with cluster.make("slow", budget=BUDGET) as slow, cluster.make(budget=BUDGET, log=log) as fast:
        slow.train()
        fast.train(20)
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(fast.learner.load_final_weights)
            assert is_waiting.wait(WAIT_SECONDS)
            slow.train(2)
            assert slow.learner.drain()
            assert result.result()
    assert cluster.status().totals.tokens_merged == 230
    assert holds_export(cluster, fast)
    assert not warnings_of(log)


@pytest.mark.parametrize("is_hung", [False, True])
def test_a_step_of_a_peer_may_outlast_the_drain_timeout(make_cluster, monkeypatch, is_hung):
    cluster, polls, poll = make_cluster(interval_steps=1000), Semaphore(0), CommThread.poll_run
    clock = SkippingClock()
    monkeypatch.setattr(CommThread, "poll_run", lambda thread: polls.release() or poll(thread))
    monkeypatch.setattr(leader, "RunEnd", lambda *parts: run_end.RunEnd(*parts[:3], clock, parts[4]))
    with (
        cluster.make("slow", budget=BUDGET) as slow,
        cluster.make(budget=BUDGET) as fast,
        ThreadPoolExecutor(1) as pool,
    ):
        slow.train()
        fast.train(20)
        result = pool.submit(fast.learner.load_final_weights)
        assert polls.acquire(timeout=WAIT_SECONDS)
        clock.skipped = 2000 if is_hung else 600
        if is_hung:
            clock.step = 100  # the drain timeout follows
        else:
            while polls.acquire(blocking=False):
                pass
            assert all(polls.acquire(timeout=WAIT_SECONDS) for _ in range(2))
            slow.learner.drain()
        assert result.result(WAIT_SECONDS) is not is_hung


def test_a_paused_peers_work_reaches_the_budget_and_holds_up_no_step(make_cluster):
    cluster = make_cluster(interval_steps=1000, sync_requests=False)
    with (
        cluster.make("peer", budget=BUDGET) as peer,
        cluster.make(budget=BUDGET) as own,
        ThreadPoolExecutor(1) as own_thread,
    ):
        until(lambda: own.learner.workload and own.learner.workload.num_peers, "the peer")
        own_thread.submit(own.train, 14).result(WAIT_SECONDS)
        peer.learner.ignore_peers()
        peer.train(6)
        until(lambda: own.learner.progress == 1, "the peer's work")
        until(lambda: own.learner.budget_reached, "the peer's pause")
        own_thread.submit(own.train).result(WAIT_SECONDS)
        assert own.learner.budget_reached  # a wait would have lasted until the peer counted as stalled


def test_a_learner_that_joins_a_finished_run_gets_its_weights(make_cluster):
    cluster = make_cluster(is_deterministic=True, overlap_steps=2.0)
    with cluster.make(budget=BUDGET) as first:
        first.train(20)
    assert not holds_export(cluster, first), "a drained model keeps its quantisation error"
    with pytest.raises(UsageError, match="instead of drain"):
        first.learner.load_final_weights()
    with cluster.make("late", seed=5, budget=None) as late:
        assert late.learner.load_final_weights()
    assert late.learner.load_final_weights()
    assert holds_export(cluster, late)


def test_late_work_gives_one_warning_and_the_final_weights(make_cluster):
    cluster, log = make_cluster(), ListLogger()
    with cluster.make(budget=BUDGET) as first:
        first.train(20)
        assert first.learner.load_final_weights()
    with cluster.make("late", log=log) as late:
        late.train(9)
        assert late.learner.load_final_weights()
    assert torch.equal(late.values, first.values)
    assert holds_export(cluster, late)
    assert (log.events().count("work.unused"), log.events().count("learner.reset")) == (1, 0)


def test_a_run_that_a_dead_peer_left_unfinished_is_reported(make_cluster):
    cluster, log = make_cluster(interval_steps=1000), ListLogger()
    with (
        cluster.make("dead", budget=BUDGET) as dead,
        cluster.make(budget=BUDGET, log=log, drain_timeout_seconds=3600) as toy,
    ):
        dead.train(10)
        toy.train(10)
        while not toy.learner.budget_reached:
            toy.learner.flush(0.02)
        dead.learner.engine.parts.comm_thread.stop(leave_seconds=WAIT_SECONDS)  # as when its lease expires
        dead.learner.close()
        assert not toy.learner.load_final_weights()
    [(event, text)] = warnings_of(log)
    assert event == "weights.not_final"
    assert "only 50.0% of the budget of 200 tokens is merged" in text
    assert holds_export(cluster, toy)


@pytest.mark.parametrize("ending", ["stop", "timeout", "raised budget", "early"])
def test_the_wait_for_a_peer_that_never_drains_ends(make_cluster, monkeypatch, ending):
    cluster, log, stop, is_waiting = make_cluster(), ListLogger(), Event(), on_wait(monkeypatch)
    toy = cluster.make(budget=BUDGET, log=log, should_stop=stop.is_set, drain_timeout_seconds=3600)
    with cluster.make("hung", budget=BUDGET) as hung, toy, ThreadPoolExecutor(1) as pool:
        hung.train()
        toy.train(5 if ending == "early" else 20)
        while not toy.learner.flush(0.02):
            pass
        result = pool.submit(toy.learner.load_final_weights, 0.3 if ending == "timeout" else None)
        if ending in {"stop", "raised budget"}:
            assert is_waiting.wait(WAIT_SECONDS)
            stop.set() if ending == "stop" else cluster.ask(RaiseBudget(budget=Budget(tokens=400)))
        assert result.result(WAIT_SECONDS) is False
    expected = {"timeout": "the last work of the other", "raised budget": "of 400 tokens", "early": "only 25.0%"}
    texts = [text for event, text in warnings_of(log) if event == "weights.not_final"]
    assert [expected[ending] in text for text in texts] == [True] * (ending != "stop")


def test_unmerged_work_stays_in_the_model(cluster):
    log = ListLogger()
    with cluster.make(budget=BUDGET, log=log) as toy:
        toy.train(20)
        trained = toy.values
        assert not toy.learner.load_final_weights(timeout_seconds=0.0)
    assert torch.equal(toy.values, trained)
    assert "its own work was not merged" in warnings_of(log)[-1][1]


def test_loading_final_weights_does_not_change_a_resumed_run(make_cluster, tmp_path):
    histories = []
    for ending in ("drain", "load_final_weights"):
        cluster = make_cluster(is_deterministic=True, overlap_steps=2.0)
        for tokens in (400, 600):
            with cluster.make(budget=BUDGET, checkpoint_dir=tmp_path / ending) as toy:
                toy.train(20)
                assert getattr(toy.learner, ending)()
            cluster.ask(RaiseBudget(budget=Budget(tokens=tokens)))
        assert cluster.status().totals.tokens_merged == 400
        histories.append([cluster.digests(0), cluster.digests(1)])
    assert histories[0] == histories[1]
