"""When a follower without a launcher takes a run to have ended."""

from dataclasses import replace

import pytest

from isles.ops.follow.ending import VALIDATION_SECONDS, EndingWatch
from isles.ops.monitor.end_rules import SETTLE_SECONDS
from isles.ops.monitor.processes import SILENT_SECONDS, abandoned, restarts
from isles.ops.monitor.view_builder import ViewBuilder
from isles.proto.messages import (
    LearnerInfo,
    ProcessInfo,
    ProcessReport,
    RunState,
    Status,
    Telemetry,
    TimelineEntry,
    Totals,
)
from isles.proto.run.record import Budget

NOW = 1000.0
FINAL = RunState(budget=Budget(rounds=7), is_finished=True, final_versions=(7,))


def process(state, seen, *, started=0.0, role="worker", code=1, **fields):
    report = ProcessReport(role=role, state=state, code=code, text="it broke" * (state == "abandoned"), **fields)
    return ProcessInfo(report=report, started_unix=started, seen_unix=seen)


def learner(name, seen, *, is_live=False):
    return LearnerInfo(learner=name, region="us", incarnation="cd" * 8, is_live=is_live, last_seen_unix=seen)


def view_of(*processes, events=(), uptime=NOW, **fields):
    entries = [TimelineEntry(seq=n, unix=0, level="info", event=e, fields=f) for n, (e, f) in enumerate(events, 1)]
    status = Status(
        run="",
        broker_incarnation="ab" * 8,
        uptime_seconds=uptime,
        progress=0.0,
        unix=NOW,
        processes=processes,
        totals=Totals(rounds_committed=7),
        telemetry=Telemetry(store="s", events=tuple(entries)),
        **fields,
    )
    builder = ViewBuilder("here")
    builder.take(status)
    return builder.build(status)


@pytest.mark.parametrize(
    ("is_refused", "has_joined", "is_replaced", "status"),
    [
        (True, True, False, "failed"),
        (False, True, False, "finished"),
        (True, False, False, "finished"),
        (True, True, True, "finished"),
    ],
)
def test_a_refused_script_fails_the_run_even_after_the_budget(is_refused, has_joined, is_replaced, status):
    processes = [process("abandoned", 20, learner="a", is_refused=is_refused)]
    processes += [process("ended", 40, started=30, learner="a")] * is_replaced
    view = view_of(*processes, learners=(learner("a", 20),) * has_joined, run_state=FINAL)
    assert EndingWatch().judge(view, 0.0).end.status == status


def test_the_last_workers_failure_fails_the_run_once_no_other_has_appeared():
    watch, view = EndingWatch(), view_of(process("stopped", 10), process("abandoned", 20))
    assert watch.judge(view, 0.0).awaited == "other workers"
    ending = watch.judge(view, SETTLE_SECONDS)
    assert (ending.end.status, ending.end.text, ending.awaited) == ("failed", "no worker is left: it broke", "")


@pytest.mark.parametrize(
    "view",
    [
        pytest.param(view_of(), id="no worker yet"),
        pytest.param(view_of(process("stopped", 20)), id="scaled to zero"),
        pytest.param(view_of(process("abandoned", 10), process("stopped", 20)), id="scaled to zero after a failure"),
        pytest.param(view_of(process("abandoned", NOW), process("running", NOW - 1)), id="another is loading"),
        pytest.param(view_of(process("abandoned", 20), process("running", 10), uptime=1), id="broker restarted"),
        pytest.param(view_of(process("abandoned", 20), learners=(learner("a", 10, is_live=True),)), id="invited"),
        pytest.param(view_of(process("abandoned", 20), learners=(learner("a", 30),)), id="invited, and left later"),
        pytest.param(view_of(process("abandoned", 20, role="evaluator")), id="only the evaluator failed"),
        pytest.param(view_of(run_state=FINAL.changed(final_versions=())), id="the model is not final"),
    ],
)
def test_a_run_that_may_still_train_has_no_ending(view):
    assert EndingWatch().judge(view, 0.0) is None


def test_workers_that_wait_for_a_failed_region_fail_the_run():
    failed, waiting = process("abandoned", 20, region="eu"), process("running", NOW, region="us", is_waiting=True)
    assert (
        EndingWatch().judge(view_of(failed, waiting), 0.0).end.text.startswith("the other workers wait for region eu")
    )
    replica = process("running", NOW, region="eu", is_waiting=True)  # so they all wait for an invited site
    assert EndingWatch().judge(view_of(failed, waiting, replica), 0.0) is None


def test_a_failure_that_leaves_too_few_learners_fails_the_run():
    processes = process("abandoned", 20), process("running", NOW)
    assert "--require-learners 2" in EndingWatch().judge(view_of(*processes, num_required=2), 0.0).end.text
    assert EndingWatch().judge(view_of(*processes, process("running", NOW), num_required=2), 0.0) is None


def test_a_supervisor_that_was_killed_long_ago_does_not_keep_a_run_alive():
    view = view_of(process("running", NOW - SILENT_SECONDS), process("abandoned", NOW))
    assert EndingWatch().judge(view, 0.0).end.status == "failed"


@pytest.mark.parametrize(
    ("code", "later", "is_named"),
    [
        (1, {"learner": "a"}, False),
        (1, {"learner": "b"}, True),
        (2, {"learner": "b"}, False),
        (2, {"region": "eu"}, True),
    ],
)
def test_a_failure_is_named_until_its_worker_is_started_again(code, later, is_named):
    view = view_of(process("abandoned", 10, code=code, learner="a"), process("running", NOW, started=20, **later))
    assert bool(abandoned(view.status)) == is_named
    assert ("child.abandoned" in [finding.name for finding in view.health.findings]) == is_named


@pytest.mark.parametrize(
    ("processes", "events", "waits"),
    [
        ([], [], False),
        ([process("running", NOW, role="evaluator")], [], True),
        ([process("abandoned", NOW, role="evaluator")], [("client.joined", {"role": "evaluator"})], False),
        ([process("running", NOW, role="evaluator")], [("evaluator.finished", {"round": 6})], True),
        ([process("running", NOW, role="evaluator")], [("evaluator.finished", {"round": 7})], False),
        ([], [("client.joined", {"role": "evaluator"})], True),
        ([], [("client.joined", {"role": "evaluator"}), ("client.left", {"role": "evaluator"})], False),
    ],
)
def test_the_results_wait_for_a_working_evaluator_but_not_for_ever(processes, events, waits):
    watch, view = EndingWatch(), view_of(*processes, events=events, run_state=FINAL)
    assert bool(watch.judge(view, 0.0).awaited) == waits
    ending = watch.judge(view, VALIDATION_SECONDS)
    assert (ending.end.status, ending.awaited) == ("finished", "")


def test_an_outer_that_cannot_run_fails_the_run_although_workers_train():
    outer = process("abandoned", 20, role="outer")
    watch, view = EndingWatch(), view_of(process("running", NOW), outers=(outer,), outer_failure=outer)
    assert watch.judge(view, 0.0).awaited == "another outer"
    ending = watch.judge(view, SETTLE_SECONDS)
    assert (ending.end.status, ending.end.text, ending.end.warnings, ending.awaited) == ("failed", "it broke", (), "")


def test_an_outer_that_another_covers_for_is_only_a_warning():
    outers = process("abandoned", 20, role="outer"), process("running", NOW, role="outer")
    assert EndingWatch().judge(view_of(outers=outers), 0.0) is None
    assert EndingWatch().judge(view_of(outers=outers, run_state=FINAL), 0.0).end.warnings == ("it broke.",)


def test_restarts_include_kills_and_reboots_but_no_replica_or_reopening():
    view = view_of(
        process("running", 10, learner="a", num_restarts=2),  # its container was killed
        process("stopped", 30, started=20, learner="a", code=-15),
        process("stopped", 50, started=40, learner="a", code=0),  # the run had finished
        process("running", NOW, started=60, learner="a"),
        outers=(process("running", NOW, role="outer"), process("running", NOW, started=1, role="outer")),
    )
    assert +restarts(view.status) == {"a": 4}


def test_a_worker_that_waits_out_an_outage_is_an_alert_and_no_ending():
    view = view_of(process("running", NOW, region="eu", obstacle="The Hub does not answer."))
    assert [one.text for one in view.health.findings] == ["worker-eu cannot start yet: The Hub does not answer."]
    assert EndingWatch().judge(view, 0.0) is None


def test_another_run_with_as_many_rounds_has_another_ending():
    view = view_of(run_state=FINAL)
    assert EndingWatch().judge(view, 0.0).key != EndingWatch().judge(replace(view, store="t"), 0.0).key


@pytest.mark.parametrize(("missing", "status"), [((), "finished"), (("clinic",), "failed")])
def test_a_final_model_that_lacks_a_site_is_a_failure(missing, status):
    end = EndingWatch().judge(view_of(run_state=FINAL, sites_missing=missing), 0.0).end
    assert (end.status, "isles keys revoke clinic" in end.text) == (status, bool(missing))


def test_scripts_that_have_returned_without_a_site_are_a_failure():
    end = EndingWatch().judge(view_of(process("ended", NOW, code=0), sites_missing=("clinic",)), 0.0).end
    assert (end.status, "without the private data of clinic" in end.text) == ("failed", True)


def test_a_run_ends_short_of_its_budget_once_its_last_script_has_returned():
    watch, ended = EndingWatch(), process("ended", NOW - 5, code=0)
    assert watch.judge(view_of(ended, process("running", NOW)), 0.0) is None
    assert watch.judge(view_of(ended, process("stopped", NOW)), 0.0) is None
    assert watch.judge(view_of(ended, learners=(learner("invited", NOW, is_live=True),)), 0.0) is None
    assert watch.judge(view_of(ended), 0.0).awaited == "other workers"
    ending = watch.judge(view_of(ended), SETTLE_SECONDS)
    assert (ending.end.status, ending.end.text, ending.awaited) == ("finished", "the script has ended", "")
