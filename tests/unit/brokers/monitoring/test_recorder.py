"""The broker's history and timeline, read through the run view."""

import pytest
from rich.console import Console, Group

from isles.brokers.base.replies import log
from isles.brokers.core.learner_registry import ARCHIVE_SECONDS
from isles.brokers.core.ledger import RUN_RECORD
from isles.brokers.core.membership import ABSENT_MAX
from isles.brokers.monitoring import activity, history, timeline
from isles.brokers.monitoring.recorder import read_telemetry
from isles.ops.dashboard import exporter
from isles.ops.monitor.stored_run import view_of_index
from isles.ops.monitor.sync_text import describe_shares
from isles.ops.monitor.view_builder import ViewBuilder
from isles.ops.terminal.status import render, render_line
from isles.proto.messages import (
    AskStatus,
    Committed,
    Finish,
    LearnerActivity,
    LearnerReport,
    Lease,
    Leave,
    List,
    Progress,
    Rejection,
    RelayBeat,
    RelayFacts,
    Sample,
    Settle,
    Timing,
    Upload,
    pack,
    unpack,
)
from isles.proto.run.record import Budget
from support.broker_harness import blob_of


class Run:
    """Advances time with heartbeats, and follows the broker as a viewer does."""

    def __init__(self, broker, worker, outer):
        self.broker, self.outer, self.steps = broker, outer, 0
        self.peer = broker.client("worker", "founder")
        self.peer.join()
        self.losses = {"founder": 1.0, "us-1": 3.0}
        self.workers = [self.peer, worker]
        self.builder = ViewBuilder("here")

    def go(self, seconds, *, steps=1, step_seconds=1.0):
        for _ in range(seconds):
            self.steps += steps
            for one in self.workers:
                report = LearnerReport(device="H100", metrics={"loss": self.losses[one.id], "<b>": 1e38})
                one.ask(Progress(steps=self.steps, tokens=10 * self.steps, step_seconds=step_seconds, telemetry=report))
            if self.outer:
                self.outer.ask(Lease(fragments=(0, 1)))
            for _ in range(4):
                self.broker.advance(0.25)
        return self.view()

    def view(self, builder=None):
        builder = builder or self.builder
        while not builder.take(status := unpack(pack(self.broker.client("operator", "x").ask(builder.request())))):
            pass
        return builder.build(status)

    def state(self):
        return self.view().learners[-1].state


@pytest.fixture
def run(broker, worker, outer):
    return Run(broker, worker, outer)


@pytest.fixture
def merge(outer, offered, commit_of):
    def cycle(base):
        for fragment in (0, 1):
            contribution = offered(base, fragment=fragment)
            outer.send(Upload(blob=blob_of(b"update")), b"update")
            commit = commit_of([contribution], base=base, fragment=fragment, commit_id=f"{base:015}{fragment}")
            assert isinstance(outer.ask(commit), Committed)

    return cycle


def findings(view):
    return [view.health.verdict, *(one.name for one in view.health.findings if one.name != "round.alone")]


def events(view):
    return [one.event for one in view.events]


def test_reports_become_metrics_and_curves(run):
    view = run.go(6)
    assert view.health.summary == "Training on 2 workers in 2 regions."
    assert [(one.device, one.loss, one.metrics) for one in view.learners] == [
        ("H100", loss, {"<b>": 1e38}) for loss in (1, 3)
    ]
    assert [point.value for point in view.history.train_loss] == [2, 2, 2]
    assert view.tokens_per_second == view.history.tokens_per_second[-1].value == 20
    assert ("Worker us-1 joined.", "us-1", "us") in [(one.text, one.learner, one.region) for one in view.events]
    again = run.view()
    assert again.history is view.history
    assert again.status.telemetry.samples == again.status.telemetry.events == ()


@pytest.mark.long
def test_rates_and_time_left_ignore_the_time_without_a_broker(run, broker, merge, payload, worker):
    for base in range(8):
        if base == 6:
            broker.now += 86_400
            broker.restart()
            for client in (*run.workers, run.outer):
                client.join()
        merge(base)
        view = run.go(10)
    assert view.eta_seconds == pytest.approx(20)
    assert view.goodput == 0.5
    assert view.history.goodput[-1].value == 700 / 1480, "gains since the first sample"
    assert view.participation == 1
    assert view.bytes_up_per_second == 2 * len(payload(worker, 0)) / 10
    assert [one.last_contribution_seconds for one in view.learners if one.learner == "us-1"] == [10]
    assert findings(run.go(60)) == ["critical", "rounds.overdue"]
    assert run.view().eta_seconds is None
    merge(8)
    merge(9)
    assert findings(run.view()) == ["finished"]


@pytest.mark.long
def test_spot_churn_is_healthy_and_folded_until_half_of_the_learners_are_lost(run, broker):
    for number in range(12):
        spot = broker.client("worker", f"a-{number}")
        spot.join()
        run.workers[2:], run.losses[spot.id] = [spot], 2.0
        assert run.go(4).health.verdict == "healthy"
    console = Console(width=120, record=True)
    console.print(Group(*render(run.view())))
    table, _ = console.export_text().split("not shown: 8 silent")
    assert "3 of 3 workers working" in table
    assert run.view().num_learners_peak <= 4, "a replacement may overlap for two heartbeats"
    states = [word for word in table.split() if word in ("training", "silent")]
    assert states[-6:] == ["training"] * 3 + ["silent"] * 3
    del run.workers[1:]
    assert findings(run.go(20)) == ["warning", "learner.silent"]


def test_a_dead_worker_is_silent_after_two_heartbeats_and_later_gone(run, broker):
    run.go(3)
    run.workers.pop()
    assert findings(run.go(1)) == ["healthy"]
    broker.advance(0.25)
    view = run.view()
    assert (run.state(), findings(view), view.tokens_per_second) == ("silent", ["warning", "learner.silent"], 10)
    assert view.status.learners[-1].is_live, "the lease is not affected"
    assert events(run.go(10))[-2:] == ["learner.silent", "learner.expired"]
    assert (run.state(), run.view().train_loss) == ("silent", 1)
    broker.now += 900
    assert (findings(run.go(1)), run.state()) == (["warning", "rounds.overdue"], "gone")  # this run merges nothing


def test_slow_steps_loading_leaving_and_a_paused_broker_are_not_silence(run, broker):
    run.go(1, step_seconds=60)
    run.go(30, steps=0, step_seconds=60)
    broker.advance(5)
    broker.client("worker", "loading").join()
    run.workers.pop().ask(Leave())
    view = run.go(5)
    assert [one.state for one in view.learners] == ["training", "starting", "left"]
    assert "learner.silent" not in events(view)


def test_a_worker_that_vanishes_with_the_broker_is_missed_if_another_has_outlived_both(run, broker):
    run.go(3)
    run.workers.pop()
    broker.restart()
    for client in (run.peer, run.outer):
        client.join()
    view = run.go(12)
    assert (run.state(), view.health.findings[0].name) == ("silent", "learner.silent")
    assert next(one.text for one in view.events if one.level == "warning").startswith("The broker started again")
    assert [one.text for one in view.events if one.learner == "founder"][-1] == "Worker founder reconnected."


def test_a_killed_worker_that_loads_after_a_resume_is_not_silent(run, broker):
    run.go(3)
    run.workers.pop()
    broker.now += 1
    broker.restart()
    run.peer.incarnation = "c3" * 8  # a resume starts all processes again
    for client in (run.peer, run.outer):
        client.join()
    assert "learner.silent" not in findings(run.go(20))
    broker.client("worker", "us-1", "b2" * 8).join()  # and then it loads its checkpoint
    assert "learner.silent" not in findings(run.go(20))
    assert {one.learner: one.state for one in run.view().learners}["us-1"] == "starting"


def test_a_restart_of_the_broker_does_not_hide_an_earlier_outage(run, broker):
    run.go(3)
    run.workers.pop()
    assert "learner.silent" in findings(run.go(20))
    broker.now += 1
    broker.restart()
    assert "learner.silent" not in findings(run.view())  # all workers may be loading
    for client in (run.peer, run.outer):
        client.join()
    assert "learner.silent" in findings(run.go(20))


def test_a_congested_link_raises_one_alarm(run, worker):
    for _ in range(4):
        run.go(1)
        run.workers.remove(worker)
        run.go(3)
        run.workers.append(worker)
    assert [one for one in events(run.view()) if one.startswith("learner.")] == ["learner.silent", "learner.returned"]


def test_each_fault_has_a_finding_with_a_remedy(run, broker, offered):
    relay = broker.client("relay", "relay-1")
    relay.join()
    relay.ask(RelayBeat())
    run.losses["us-1"] = None
    run.outer.ask(Settle(fragment=0, epoch=1, rejections=(Rejection(id=offered(0).id, reason="too large"),)))
    view, faults = run.go(12), ["loss.not_finite", "contribution.rejected", "relay.silent"]
    assert findings(view) == ["warning", *faults]
    assert sorted(one.event for one in view.events if one.level == "warning") == sorted(faults)
    assert (view.train_loss, view.learners[-1].not_finite) == (1, ("loss",))
    run.outer, run.workers = None, []
    view = run.go(5)
    assert findings(view)[:3] == ["critical", "learners.missing", "outer.missing"]
    assert all(one.remedy for one in view.health.findings)


def test_a_loss_that_is_nan_on_all_workers_is_never_shown_as_its_last_finite_value(run, broker):
    run.go(6)
    run.losses = dict.fromkeys(run.losses)
    live = run.go(4)
    run.workers = []
    run.go(30)
    for view in (live, view_of_index(broker.index, "folder")):
        assert (view.train_loss, view.not_finite, view.history.train_loss[-1].value) == (None, {"loss"}, 2)
        assert any(str(line).startswith("training loss   not finite") for line in render(view))
        assert render_line(view).plain.endswith("loss not finite")
        assert b'isles_train_loss{run="trial"} NaN' in exporter.render(view)


def test_a_loss_that_is_finite_again_is_shown(run):
    run.losses = dict.fromkeys(run.losses)
    assert run.go(4).not_finite == {"loss"}
    run.losses["us-1"] = 3.0
    view = run.go(4)
    assert (view.train_loss, view.not_finite) == (3, set())


def test_a_finished_run_reports_its_missing_outer_until_the_model_is_final(run, broker, offered):
    offered(0)
    operator = broker.client("operator", "finish")
    operator.join()
    operator.ask(Finish())
    assert findings(run.go(1)) == ["finished"]
    run.outer = None
    assert findings(run.go(15)) == ["finished", "outer.missing"]


def test_a_new_run_waits_for_its_outer_for_a_minute(broker, worker):
    run = Run(broker, worker, outer=None)
    assert findings(run.go(5)) == ["waiting"]
    assert findings(run.go(60)) == ["critical", "outer.missing"]


def test_everything_survives_a_crash_and_is_readable_without_a_broker(run, broker, merge):
    merge(0)
    run.go(4)
    run.workers.pop().ask(Leave())
    before = run.go(2)
    stored = view_of_index(broker.index, "folder")
    assert (stored.history, stored.events, stored.totals) == (before.history, before.events, before.totals)
    assert stored.health.verdict == "stopped"
    broker.restart()
    broker.advance(0.25)
    after = run.view(ViewBuilder("here"))
    assert (after.history, after.events[:-1]) == (before.history, before.events)
    assert (after.events[-1].event, after.events[-1].seq) == ("broker.started", before.events[-1].seq + 1)
    assert (after.learners[-1].state, after.learners[-1].loss) == ("left", 3)


def test_a_damaged_row_affects_no_others(run, broker):
    run.go(6)
    with broker.index.transaction():
        broker.index.put_telemetry([("sample", 1, b"\xc1"), ("event", 1, b"\x01"), ("learners", 0, b"")])
    broker.restart()
    assert len(run.view(ViewBuilder("here")).history.train_loss) == 2


def test_an_idle_run_adds_no_samples(run):
    run.go(4)
    while run.workers:
        run.workers.pop().ask(Leave())
    idle = run.go(2).history
    assert idle.learners[-1].value == 0
    assert run.go(10).history is idle


def test_a_flood_of_one_event_is_bounded_and_keeps_the_others(run, broker):
    before = events(run.go(1))
    for _ in range(timeline.EVENTS_MAX + 50):
        broker.client("worker", "stray").join(run="another")
    view = run.go(1)
    assert (events(view)[: len(before)], len(view.events)) == (before, timeline.EVENTS_MAX)
    assert view_of_index(broker.index, "folder").events == view.events


@pytest.fixture
def short_history(monkeypatch):
    monkeypatch.setattr(history, "SAMPLES_MAX", 20)
    monkeypatch.setattr(history, "RECENT_SAMPLES", 5)


def test_old_samples_are_averaged_evenly(short_history):
    samples = []
    for seq in range(1, 2001):
        history.add_sample(samples, Sample(seq=seq, unix=seq, metrics={"loss": seq, f"only{seq}": 1}))
    assert (len(samples), samples[0].seq, sum(one.weight for one in samples)) == (20, 1, 2000)
    assert [one.seq for one in samples[-5:]] == list(range(1996, 2001))
    assert max(one.weight for one in samples) <= 2 * 2000 / 14
    for one in samples:
        assert Sample(**one.model_dump()).metrics["loss"] == pytest.approx(one.seq - (one.weight - 1) / 2)


@pytest.mark.long
def test_the_store_and_a_viewer_downsample_alike(run, broker, short_history):
    for loss in range(40):
        run.losses["us-1"] = loss
        view = run.go(2)
    assert sum(kind == "sample" for kind, _, _ in broker.index.telemetry()) == 20
    assert view_of_index(broker.index, "folder").history == view.history


def test_a_reply_without_telemetry_still_gives_a_view(run):
    run.go(2)
    status = run.peer.ask(AskStatus())
    assert status.telemetry is None
    assert findings(ViewBuilder("broker").build(status)) == ["healthy"]


def test_a_run_that_never_merges_is_not_healthy(run):
    run.go(4)
    run.builder.add_telemetry([Sample(seq=999, unix=0, seconds=1000)], ())
    assert findings(run.view()) == ["warning", "rounds.overdue"]


def test_a_second_flush_at_the_same_instant_adds_no_sample(run, broker):
    run.go(3)
    broker.router.flush()
    samples = read_telemetry(broker.index).samples
    broker.router.flush()
    assert read_telemetry(broker.index).samples == samples != []


def test_samples_follow_a_raised_budget(run, broker, merge, record):
    merge(0)
    run.go(2)
    before = read_telemetry(broker.index).samples[-1].progress
    broker.index.put_value(RUN_RECORD, record.with_budget(Budget(tokens=2000)).model_dump_json().encode())
    broker.router.state.recorder.observe([log("info", "run.changed")], broker.unix)
    run.go(2)
    assert (before, read_telemetry(broker.index).samples[-1].progress) == (0.1, 0.05)


def test_a_worker_keeps_its_share_long_after_it_has_left(run, broker, merge):
    merge(0)
    run.go(2)
    run.workers.pop().ask(Leave())
    broker.now += ARCHIVE_SECONDS + 1
    for view in (run.go(70), view_of_index(broker.index, "folder")):
        assert [one.learner for one in view.learners] == ["founder"]
        assert [(one.learner, one.merged_share) for one in view.workers] == [("us-1", 1), ("founder", 0)]


def test_the_smallest_shares_of_archived_workers_are_summed(monkeypatch):
    monkeypatch.setattr(activity, "ARCHIVED_MAX", 1)
    stored = [LearnerActivity(learner=f"eu-{n}", region="eu", tokens_merged=n) for n in (0, 1, 2, 3, 9)]
    known = activity.Activity(stored, 1.0, 0.0)
    for _ in range(2):
        known.retain(lambda name: name == "eu-1")
        assert {one.learner: one.tokens_merged for one in known.listing()} == {"eu-1": 1, "eu-9": 9, "eu.others": 5}
        assert known.learners["eu.others"].num_learners == 3
    known.observe("eu-3", log("info", "client.joined", region="eu"), 0.0)
    shares = {one.learner: (one.tokens_merged, one.num_learners) for one in known.listing()}
    assert shares == {"eu-1": (1, 1), "eu-3": (3, 1), "eu-9": (9, 1), "eu.others": (2, 2)}


def test_the_status_lists_only_the_last_of_many_vanished_workers_and_counts_all(run, broker, merge, monkeypatch):
    monkeypatch.setattr(activity, "ARCHIVED_MAX", 4)
    merge(0)
    for number in range(ABSENT_MAX + 20):
        spot = broker.client("worker", f"spot-{number}", f"{number:016x}")
        spot.join(region="spot")
        spot.ask(Progress(steps=1, tokens=7, telemetry=LearnerReport(host=f"node-{number}")))
        broker.now += 0.01
    assert len(run.go(20).learners) == ABSENT_MAX + 22, "an outage is shown whole at first"
    for view in (run.go(50), view_of_index(broker.index, "folder")):
        assert {one.learner for one in view.learners} == {
            "founder",
            "us-1",
            *(f"spot-{20 + n}" for n in range(ABSENT_MAX)),
        }
        assert view.status.num_learners == ABSENT_MAX + 22
        assert f"spot, {ABSENT_MAX + 20} workers" in describe_shares(view.workers)[1].value
        [lost] = [one for one in view.events if (one.event, one.learner) == ("learner.expired", "spot-0")]
        assert "on the host node-0" in lost.text


def test_the_traffic_of_a_relay_is_summed_over_its_restarts_and_the_brokers(run, broker):
    def total(incarnation, num_bytes):
        relay = broker.client("relay", "relay-1", incarnation * 8)
        relay.join()
        relay.ask(RelayBeat(facts=RelayFacts(bytes_up=num_bytes, bytes_down=2 * num_bytes)))
        [found] = run.view().status.relays
        assert found.facts.bytes_down == 2 * found.facts.bytes_up
        return found.facts.bytes_up

    assert [total("a1", 60), total("a1", 100), total("b2", 5)] == [60, 100, 105]
    broker.advance(2)
    broker.restart()
    assert [total("b2", 7), total("c3", 1)] == [107, 108]


def test_the_final_model_is_checkpointed_without_waiting_for_a_stop(run, broker, merge):
    merge(0)
    assert run.outer.ask(List(fragment=0)).checkpoint_wanted == 0
    while run.workers:
        run.workers.pop().ask(Leave())
    operator = broker.client("operator", "finish")
    operator.join()
    operator.ask(Finish())
    assert run.go(2).status.run_state.final_versions == (1, 1)
    assert run.outer.ask(List(fragment=0)).checkpoint_wanted == 1


def test_a_stopping_broker_stores_the_shares(run, broker, merge):
    merge(0)
    shares = run.go(2).workers
    with broker.index.transaction():
        broker.router.flush(is_last=True)
    assert view_of_index(broker.index, "folder").workers == shares != ()


def test_work_that_is_merged_after_all_have_left_is_in_the_stored_shares(run, broker, offered, commit_of):
    contribution = offered(0)
    while run.workers:
        run.workers.pop().ask(Leave())
    run.go(2)
    run.outer.send(Upload(blob=blob_of(b"update")), b"update")
    assert isinstance(run.outer.ask(commit_of([contribution])), Committed)
    assert run.go(2).workers == view_of_index(broker.index, "folder").workers != ()


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_report_that_an_outage_held_up_does_not_raise_the_throughput(run, broker, worker, is_restarted):
    def report(seconds):
        broker.now += 1
        worker.ask(Progress(steps=seconds, tokens=10 * seconds, step_seconds=1, timing=Timing(trained_seconds=seconds)))
        return run.view().tokens_per_second

    assert [report(seconds) for seconds in (1, 2, 3)] == [0, 10, 10]
    broker.now += 40
    if is_restarted:
        broker.restart()
        worker.join()
    assert report(4) <= 10
    assert [report(45), report(46)] == pytest.approx([10, 10], rel=0.03)


@pytest.mark.parametrize("first_tokens", [5, 75])
def test_a_short_first_sample_does_not_decide_the_throughput(run, broker, worker, first_tokens):
    worker.ask(Progress(steps=1, tokens=1))
    for second in range(6):
        broker.now += 1 if second else 0.25
        worker.ask(Progress(steps=2 + second, tokens=1 + first_tokens + 100 * second))
    assert run.view().tokens_per_second == pytest.approx(100, rel=0.1)
