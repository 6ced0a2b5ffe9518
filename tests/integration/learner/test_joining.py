"""Joining a run, and the reasons for which a learner is refused."""

import threading
import time
from typing import Any

import pytest
import torch

from isles.proto.errors import ManifestError, ManifestMismatchError, RefusedError, UnreachableError
from isles.proto.observability.logs import SilentLogger
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.workers.learner.session import join
from support.wait import WAIT_SECONDS


@pytest.mark.long
def test_new_learner_does_not_overwrite_an_existing_run(cluster: Any) -> None:
    cluster.start_outer()
    with cluster.make(seed=1) as first:
        first.train_to(1)
    before = cluster.digests(0)
    with cluster.make("us-1", seed=2, sync=SyncSettings(num_fragments=1), budget=Budget(rounds=5)) as late:
        assert late.learner.record == first.learner.record
        assert late.learner.versions == {fragment: len(cluster.digests(fragment)) - 1 for fragment in range(2)}
        assert not torch.equal(late.values, cluster.make(seed=2).values)
    assert cluster.digests(0) == before


def test_concurrent_starts_agree_on_initial_weights(cluster: Any) -> None:
    toys = [cluster.make(f"us-{index}", seed=index) for index in range(4)]
    threads = [threading.Thread(target=toy.learner.start) for toy in toys]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(torch.equal(toy.values, toys[0].values) for toy in toys)
    for toy in toys:
        toy.learner.close()


def test_learner_without_run_settings_waits_for_the_run(cluster: Any) -> None:
    waiting = cluster.make("us-1", seed=3, run="", sync=None, budget=None)
    thread = threading.Thread(target=waiting.learner.start)
    thread.start()
    first = cluster.make()
    first.learner.start()
    thread.join()
    assert waiting.learner.record == first.learner.record
    assert torch.equal(waiting.values, first.values)
    waiting.learner.close()
    first.learner.close()


def test_waiting_for_a_run_times_out(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, wait, seconds_left = SystemClock(), join.Joiner._wait_for_start, []
    monkeypatch.setattr(clock, "now", lambda: time.monotonic() + 1000 * len(seconds_left))

    def skip_ahead(joiner: join.Joiner, seconds: float) -> None:
        seconds_left.append(seconds)
        wait(joiner, min(seconds, 0.01))

    monkeypatch.setattr(join.Joiner, "_wait_for_start", skip_ahead)
    with pytest.raises(UnreachableError, match="no run yet"):
        cluster.make(run="", sync=None, budget=None, join_timeout_seconds=1500.0, clock=clock).learner.start()
    assert [seconds > 0 for seconds in seconds_left] == [True, True, False]


def test_joining_without_a_broker_times_out_with_advice(cluster: Any) -> None:
    cluster.kill_broker()
    with pytest.raises(UnreachableError, match="Check that it is running"):
        cluster.make(join_timeout_seconds=0.1).learner.start()


def test_stop_ends_the_wait_for_a_broker(cluster: Any) -> None:
    cluster.kill_broker()
    with pytest.raises(UnreachableError, match="stopped before"):
        cluster.make(join_timeout_seconds=3600.0, should_stop=lambda: True).learner.start()


def test_stop_ends_the_wait_for_a_run_and_leaves(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    stop, is_waiting, wait = threading.Event(), threading.Event(), join.Joiner._wait_for_start
    monkeypatch.setattr(join.Joiner, "_wait_for_start", lambda *arguments: is_waiting.set() or wait(*arguments))
    waiting = cluster.make(run="", sync=None, budget=None, join_timeout_seconds=3600.0, should_stop=stop.is_set)
    failed: list[UnreachableError] = []

    def start() -> None:
        try:
            waiting.learner.start()
        except UnreachableError as error:
            failed.append(error)

    thread = threading.Thread(target=start)
    thread.start()
    assert is_waiting.wait(WAIT_SECONDS), "the worker did not join"
    assert cluster.status().learners
    stop.set()
    thread.join()
    assert "stopped before" in str(failed[0])
    assert not any(one.is_live for one in cluster.status().learners)


def test_shape_mismatch_names_the_tensor(cluster: Any) -> None:
    first = cluster.make()
    first.learner.start()
    with pytest.raises(ManifestMismatchError, match=r"'0\.bias' has shape .* Give every worker the same model\.$"):
        cluster.make("us-1", width=9).learner.start()
    first.learner.close()


def test_refused_learner_is_not_live(cluster: Any) -> None:
    first = cluster.make()
    first.learner.start()
    with pytest.raises(ManifestMismatchError):
        cluster.make("us-1", width=9).learner.start()
    assert ["worker us-1" in one.text for one in cluster.status().warnings if one.name == "client.refused"] == [True]
    assert {learner.learner: learner.is_live for learner in cluster.status().learners} == {"us-0": True, "us-1": False}
    first.learner.close()


def test_learner_refused_after_losing_the_init_race_is_not_live(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    first = cluster.make()

    def lose_the_race(*_: object) -> str:
        monkeypatch.undo()
        first.learner.start()
        return ""

    monkeypatch.setattr(join, "offer_first_version", lose_the_race)
    with pytest.raises(RefusedError, match=r"sync\.interval_steps"):
        cluster.make("us-1", stated={"sync.interval_steps": 99}).learner.start()
    assert {learner.learner: learner.is_live for learner in cluster.status().learners} == {"us-0": True, "us-1": False}
    first.learner.close()


def test_different_run_name_is_refused(cluster: Any) -> None:
    first = cluster.make()
    first.learner.start()
    with pytest.raises(RefusedError, match="run"):
        cluster.make("us-1", run="other").learner.start()
    first.learner.close()


def test_conflicting_override_is_refused_by_name(cluster: Any) -> None:
    first = cluster.make()
    first.learner.start()
    with pytest.raises(RefusedError, match=r"sync\.interval_steps"):
        cluster.make("us-1", stated={"sync.interval_steps": 99}).learner.start()
    first.learner.close()


def test_override_of_an_automatic_setting_warns(cluster):
    warnings = []

    class Log(SilentLogger):
        def warning(self, event, **fields):
            warnings.append((event, fields.get("keys")))

    stated = {"sync.interval_steps": 48, "sync.quorum": 1}
    with cluster.make(sync=SyncSettings(num_fragments=2)), cluster.make("us-1", stated=stated, log=Log()):
        assert ("settings.ignored", ["sync.interval_steps"]) in warnings


def test_dtype_mismatch_names_the_tensor(cluster: Any) -> None:
    first = cluster.make()
    first.learner.start()
    with pytest.raises(ManifestMismatchError, match=r"'0\.bias' has dtype bfloat16 in the local .* float32"):
        cluster.make("us-1", dtype=torch.bfloat16).learner.start()
    first.learner.close()


def test_meta_model_is_refused_before_joining(cluster: Any) -> None:
    with pytest.raises(ManifestError, match="no values yet"):
        cluster.make(model=torch.nn.Linear(4, 1, device="meta")).learner.start()
    assert cluster.status().run == ""
