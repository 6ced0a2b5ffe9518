"""A start, a failure and the end of a script, as the status and the dashboard show them."""

from dataclasses import replace

import pytest

from isles.ops.crash import Crash
from isles.ops.monitor.end_rules import SETTLE_SECONDS
from isles.ops.monitor.phases import is_outdated, reported_phase, with_phase
from isles.ops.monitor.view import TimelineEvent
from isles.ops.monitor.view_builder import RESUME_SECONDS, ViewBuilder
from isles.ops.run_dir import Phase, RunFolder
from isles.proto.messages import LearnerInfo, LeaseInfo, ProcessInfo, ProcessReport, RunState, Status, Telemetry
from isles.proto.run.record import Budget

NOW = 1000.0
FINAL = RunState(budget=Budget(rounds=7), is_finished=True, final_versions=(7,))
TRAINED = LearnerInfo(learner="a", region="us", incarnation="cd" * 8, is_live=True, last_seen_unix=NOW, steps=3)
LEASE = LeaseInfo(fragment=0, holder="outer", epoch=1, expires_seconds=9.0)


def worker(state, seen=NOW, *, started=NOW - 200, text="", **fields):
    report = ProcessReport(role="worker", state=state, text=text or "it broke" * (state == "abandoned"), **fields)
    return ProcessInfo(report=report, started_unix=started, seen_unix=seen)


def view_of(*processes, is_live=True, crashes=(), **fields):
    fields = {"run": "r", "progress": 0.0, "uptime_seconds": NOW * is_live, "telemetry": Telemetry(), **fields}
    status = Status(broker_incarnation="ab" * 8, unix=NOW, processes=processes, **fields)
    return ViewBuilder("here").build(status, is_live=is_live, crashes=crashes)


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


def health_of(source, *, is_given_up=False, steps=(0, 3), **fields):
    """Return the view of a run whose worker `b` has crashed, as its launcher or its supervisor says."""
    text, state = "b died: ValueError", "abandoned" if is_given_up else "running"
    learners = tuple(TRAINED.changed(learner=name, steps=count) for name, count in zip("ba", steps, strict=False))
    fields = {"learners": learners, "leases": (LEASE,), **fields}
    if source == "launcher":
        view = view_of(crashes=(Crash("b", "worker", "us", f"{text}.", is_given_up=is_given_up),), **fields)
        return with_phase(view, Phase("running"))
    view = view_of(worker(state, text=text, learner="b", region="us"), worker("running", learner="a"), **fields)
    return with_phase(view, reported_phase(view))


@pytest.mark.parametrize("source", ["launcher", "supervisor"])
@pytest.mark.parametrize(
    ("situation", "verdict", "state"),
    [
        ({"run": "", "steps": ()}, "critical", "crashed"),  # before the join
        ({"steps": (0,)}, "critical", "crashed"),  # in a slow first step
        ({}, "warning", "crashed"),
        ({"steps": (3, 3)}, "warning", "training"),  # it has not contributed again
        ({"is_given_up": True, "steps": (3, 3)}, "warning", "failed"),
        ({"is_given_up": True, "run_state": FINAL, "progress": 1.0}, "finished", "failed"),
        ({"is_given_up": True, "run_state": FINAL, "progress": 1.0, "is_live": False}, "finished", "failed"),
    ],
)
def test_a_crash_comes_first_with_its_error(source, situation, verdict, state):
    view = health_of(source, **situation)
    assert (view.health.verdict, view.health.findings[0].text) == (verdict, "b died: ValueError.")
    assert {one.learner: one.state for one in view.learners}["b"] == state
    assert not [one for one in view.health.findings if "Start workers" in one.remedy]


def test_workers_that_only_start_do_not_make_a_run_healthy():
    views = [view_of(learners=(TRAINED.changed(steps=steps),), leases=(LEASE,)) for steps in (0, 1)]
    assert [view.health.verdict for view in views] == ["waiting", "healthy"]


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
