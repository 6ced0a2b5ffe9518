"""Where a learner runs, and which regions are still part of the run."""

import io

import pytest
from rich.console import Console

from isles.ops.dashboard.documents import state_document
from isles.ops.monitor.status_json import view_as_json
from isles.ops.monitor.view_builder import ViewBuilder
from isles.ops.terminal.status import render
from isles.proto.messages import (
    LearnerActivity,
    LearnerInfo,
    LearnerReport,
    LeaseInfo,
    RelayFacts,
    RelayInfo,
    Status,
    Telemetry,
)


def view_of(presence, *, host="", has_relay_left=None):
    """The region us trains. The learner of eu has this presence, and its relay, if any, has left or is lost."""
    learners, activities = [], []
    for region, own in (("us", "active"), ("eu", presence)):
        name, is_live = f"worker-{region}-1", own == "active"
        learners += [
            LearnerInfo(learner=name, region=region, incarnation="cd" * 8, is_live=is_live, last_seen_unix=990, steps=9)
        ]
        report = LearnerReport(device="NVIDIA RTX PRO 6000 Blackwell", host=host if region == "eu" else "")
        activities += [LearnerActivity(learner=name, region=region, presence=own, report=report)]
    relay = RelayInfo(
        relay="relay-eu",
        is_live=False,
        last_seen_unix=990,
        facts=RelayFacts(region="eu"),
        has_left=bool(has_relay_left),
    )
    status = Status(
        run="demo", broker_incarnation="ab" * 8, uptime_seconds=900, unix=1000, progress=0.5,
        learners=tuple(learners),
        leases=(LeaseInfo(fragment=0, holder="outer", epoch=1, expires_seconds=2),),
        relays=() if has_relay_left is None else (relay,), telemetry=Telemetry(learners=tuple(activities)),
    )  # fmt: skip
    return ViewBuilder("here").build(status)


def text_of(view):
    console = Console(file=io.StringIO(), width=80)
    for part in render(view):
        console.print(part)
    return " ".join(console.file.getvalue().split())


@pytest.mark.parametrize(
    ("host", "place"), [("3f2a9c01b7de", "in the container"), ("gpu-7.example.org", "on the host")]
)
def test_an_alert_the_status_and_the_dashboard_say_where_a_learner_runs(host, place):
    view = view_of("silent", host=host)
    [finding] = view.health.findings
    assert finding.remedy.endswith(f" worker-eu-1 was last seen {place} {host}.")
    assert f"worker-eu-1 {host}" in text_of(view)
    assert view_as_json(view)["regions"]["eu"][0]["host"] == host
    assert state_document(view)["regions"][0]["learners"][0]["host"] == host


def test_a_learner_without_a_host_name_has_no_place():
    assert view_of("silent").health.findings[0].remedy.endswith("restart the worker.")


def test_a_removed_region_is_no_warning_and_is_not_counted():
    view = view_of("left", has_relay_left=True)
    assert (view.health.summary, view.health.findings) == ("Training on 1 worker in 1 region.", ())
    assert "relay-eu" not in text_of(view)
    assert [region["relays"] for region in state_document(view)["regions"]] == [[], []]
    assert view_as_json(view)["relays"][0]["has_left"]


@pytest.mark.parametrize(("presence", "has_left"), [("active", True), ("active", False), ("left", False)])
def test_a_relay_that_is_lost_or_whose_workers_train_on_is_a_warning(presence, has_left):
    view = view_of(presence, has_relay_left=has_left)
    assert [(one.name, one.level) for one in view.health.findings] == [("relay.silent", "warning")]
