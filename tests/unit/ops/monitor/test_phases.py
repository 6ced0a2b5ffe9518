"""A start, a failure and the end of a script, as the status and the dashboard show them."""

from dataclasses import replace

import pytest

from isles.ops.monitor.end_rules import SETTLE_SECONDS
from isles.ops.monitor.phases import is_outdated, reported_phase, with_phase
from isles.ops.monitor.view import TimelineEvent
from isles.ops.monitor.view_builder import RESUME_SECONDS, ViewBuilder
from isles.ops.run_dir import Phase, RunFolder
from isles.proto.messages import LearnerInfo, ProcessInfo, ProcessReport, RunState, Status, Telemetry
from isles.proto.run.record import Budget

NOW = 1000.0
FINAL = RunState(budget=Budget(rounds=7), is_finished=True, final_versions=(7,))
TRAINED = LearnerInfo(learner="a", region="us", incarnation="cd" * 8, is_live=True, last_seen_unix=NOW, steps=3)


def worker(state, seen=NOW, *, started=NOW - 200, **fields):
    report = ProcessReport(role="worker", state=state, text="it broke" * (state == "abandoned"), **fields)
    return ProcessInfo(report=report, started_unix=started, seen_unix=seen)


def view_of(*processes, is_live=True, **fields):
    fields = {"progress": 0.0, "uptime_seconds": NOW * is_live, "telemetry": Telemetry(), **fields}
    status = Status(run="r", broker_incarnation="ab" * 8, unix=NOW, processes=processes, **fields)
    return ViewBuilder("here").build(status, is_live=is_live)


@pytest.mark.parametrize(
    ("view", "verdict"),
    [
        (view_of(worker("abandoned", NOW - SETTLE_SECONDS)), "failed"),
        (view_of(worker("abandoned"), is_live=False), "failed"),
        (view_of(worker("abandoned")), "critical"),  # another may yet report
        (view_of(worker("abandoned", 900), worker("running", started=990)), "waiting"),
        (view_of(worker("running")), "waiting"),
        (view_of(worker("running", num_restarts=1)), "critical"),
        (view_of(worker("running", started=NOW - RESUME_SECONDS)), "critical"),
        (view_of(worker("running"), learners=(TRAINED,)), "critical"),  # it has no outer
        (view_of(worker("stopped", 900), is_live=False), "stopped"),
        (view_of(worker("ended", 900)), "finished"),
        (view_of(worker("stopped", 900), run_state=FINAL, progress=1.0), "finished"),
        (view_of(run_state=FINAL, progress=1.0, sites_missing=("eu",)), "failed"),
    ],
)
def test_the_supervisors_reports_decide_the_verdict(view, verdict):
    assert with_phase(view, reported_phase(view)).health.verdict == verdict


def test_a_failure_names_its_error_even_after_the_budget():
    health = with_phase(view_of(run_state=FINAL, progress=1.0), Phase("failed", "the disk is full")).health
    assert (health.verdict, health.summary) == ("failed", "the disk is full.")


@pytest.mark.parametrize(
    ("event", "learner", "unix", "expected"),
    [("client.joined", "a", 6, True), ("client.joined", "a", 4, False), ("broker.started", "", 6, False)],
)
def test_only_further_training_outdates_a_failure_and_an_export_does_not(event, learner, unix, expected):
    view = replace(view_of(), events=(TimelineEvent(1, unix, "info", event, learner=learner),))
    assert is_outdated(Phase("failed", "it broke", 5), view) == expected


@pytest.mark.parametrize("text", ["", "[]", '{"name": "failed"}'])
def test_a_damaged_phase_is_ignored(tmp_path, text):
    RunFolder(tmp_path).phase.write_text(text)
    assert RunFolder(tmp_path).read_phase() is None
