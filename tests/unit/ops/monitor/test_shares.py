"""The status, the dashboard and the summary say who did the work, and what limits the run."""

import pytest
from rich.console import Console, Group

from isles.ops.dashboard.documents import state_document
from isles.ops.follow.summary import Summary, summarise
from isles.ops.follow.summary_text import render_summary
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.status_json import view_as_json
from isles.ops.monitor.view_builder import ViewBuilder
from isles.ops.terminal.status import render
from isles.proto.messages import (
    LearnerActivity,
    LearnerInfo,
    LearnerReport,
    LeaseInfo,
    Status,
    Straggler,
    SyncCosts,
    Telemetry,
    Timing,
    VersionInfo,
)


def worker(name, tokens=1, waited=0, **fields):
    timing = Timing(step_seconds=0.1, round_seconds=2, trained_seconds=60, waited_seconds=waited)
    return LearnerActivity(learner=name, region=name[:2], tokens_merged=tokens, timing=timing, **fields)


def view_of(*workers, uploads=()):
    costs = {name: SyncCosts(upload_seconds=seconds) for name, seconds in dict(uploads).items()}
    live = {"incarnation": "ab" * 8, "is_live": True, "last_seen_unix": 0}
    status = Status(
        run="demo",
        broker_incarnation="ab" * 8,
        uptime_seconds=1,
        progress=0.5,
        num_parameters=1,
        fragments=(VersionInfo(fragment=0, version=50, parameters_digest="0" * 64),),
        leases=(LeaseInfo(fragment=0, holder="outer", epoch=1, expires_seconds=5),),
        learners=tuple(
            LearnerInfo(learner=one.learner, region=one.region, costs=costs.get(one.learner), **live)
            for one in workers
            if one.presence != "archived"
        ),
        telemetry=Telemetry(learners=workers),
    )
    return ViewBuilder("here").build(status)


def texts(view, width=200):
    """Yield the status, the saved summary, and the dashboard's notes."""
    own = {"ended": "finished", "text": "", "wall_seconds": 1, "restarts": {}, "task": "gpt", "num_fragments": 1}
    summary = Summary.model_validate_json(summarise(view.status, LossCurve(), **own).model_dump_json())
    for drawn in (Group(*render(view)), render_summary(summary)):
        console = Console(width=width, record=True)
        console.print(drawn)
        yield " ".join(console.export_text().split())
    yield " ".join("{name} {value} ({mode})".format(**part) for part in state_document(view)["sync"])


def test_each_worker_has_a_share_also_after_it_was_archived():
    view = view_of(worker("us-0", 3, waited=15), worker("eu-0", waited=60, presence="archived"))
    status, summary, notes = texts(view)
    for text in (status, summary):
        assert "us-0: 75.0 % of merged tokens (20.0 % of time waiting)" in text
    for text in (status, summary, notes):
        assert "eu-0: 25.0 % of merged tokens (50.0 % of time waiting)" in text
    [row] = state_document(view)["regions"][0]["learners"]
    assert (row["merged_share"], row["waiting_fraction"], view.rounds.waiting_fraction) == (0.75, 0.2, 0.2)
    assert [one["merged_share"] for one in view_as_json(view)["workers"]] == [0.75, 0.25]


def test_a_large_fleet_is_grouped_by_region():
    for text in texts(view_of(*(worker(f"us-{n}") for n in range(8)), worker("eu-0", waited=60), worker("eu-1"))):
        assert "region eu, 2 workers: 20.0 % of merged tokens (25.0 % of time waiting) region us, 8 workers" in text


@pytest.mark.parametrize(
    ("waited", "uploads", "straggler", "limit"),
    [
        (5, {"us-0": 0.1, "eu-0": 1.5}, None, "the workers' steps"),
        (60, {"us-0": 0.1, "eu-0": 1.5}, None, "the link of eu-0"),
        (60, {"us-0": 0.1, "eu-0": 0.2}, None, "the outer"),
        (60, {"us-0": 0.1, "eu-0": 9}, Straggler(cause="link", seconds=9), "the outer"),
        (60, {"us-0": 0.1}, Straggler(cause="steps", seconds=2, needed_by="private data"), "the steps of eu-0"),
        (900, {"us-0": 0.1}, None, "outages, or slower rounds earlier"),
        (60, {}, None, "the links or the outer"),
    ],
)
def test_the_limit_is_named(waited, uploads, straggler, limit):
    view = view_of(worker("us-0", waited=waited), worker("eu-0", waited=waited, straggler=straggler), uploads=uploads)
    for text in texts(view):
        assert f"limited by {limit} (" in text


def test_the_status_of_a_large_fleet_keeps_the_share_of_each_listed_worker():
    report = LearnerReport(device="NVIDIA RTX PRO 6000 Blackwell Workstation Edition")
    view = view_of(*(worker(f"us-{n}", n, waited=15, report=report) for n in range(1, 10)))
    assert "us-3 NVIDIA RTX PRO 6000 6.7 % 20.0 %" in next(texts(view, width=80))


def test_a_worker_that_has_left_does_not_decide_the_limit():
    status = view_of(worker("us-0"), worker("eu-0", waited=90), uploads={"us-0": 0.1, "eu-0": 1.5}).status
    near, far = status.learners
    view = ViewBuilder("here").build(status.changed(learners=(near, far.changed(is_live=False))))
    assert view.rounds.limited_by == "the workers' steps"


@pytest.mark.parametrize(
    ("versions", "has_buffers", "fewest"), [((31, 4, 31), False, 4), ((9, 0), False, 0), ((31, 30, 2), True, 30)]
)
def test_the_rounds_are_those_of_the_trained_fragment_with_the_fewest(versions, has_buffers, fewest):
    heads = [VersionInfo(fragment=at, version=one, parameters_digest="0" * 64) for at, one in enumerate(versions)]
    status = view_of(worker("us-0")).status.changed(fragments=tuple(heads), has_buffers=has_buffers)
    for text in texts(ViewBuilder("here").build(status)):
        assert f"rounds {fewest} per fragment" in text


def test_all_time_inside_isles_counts_as_waiting():
    one = worker("us-0", waited=5)
    view = view_of(one.changed(timing=one.timing.changed(idle_seconds=15)))
    assert view.rounds.waiting_fraction == 0.25
    assert not view.rounds.advice
