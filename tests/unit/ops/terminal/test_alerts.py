"""Display of broker alerts."""

import io
from pathlib import Path

import pytest
from rich.console import Console

from isles.ops.follow.live import ProgressView, progress_line
from isles.ops.follow.live import render as render_view
from isles.ops.monitor.status_json import as_json
from isles.ops.monitor.view_builder import ViewBuilder
from isles.ops.terminal.alerts import alert_lines
from isles.ops.terminal.status import render
from isles.proto.messages import LearnerInfo, RelayFacts, RelayInfo, Status, StoreInfo, WarningInfo
from isles.proto.run.record import Budget


def warning(name: str, subject: str = "") -> WarningInfo:
    return WarningInfo(name=name, subject=subject, text=f"what {name} means", since_unix=940.0)


@pytest.fixture
def status() -> Status:
    """A run with one of two learners live, and two warnings."""
    learners = tuple(
        LearnerInfo(learner=name, region="us", incarnation="cd" * 8, is_live=name == "us-0", last_seen_unix=990.0)
        for name in ("us-0", "us-1")
    )
    return Status(
        run="demo", broker_incarnation="ab" * 8, uptime_seconds=75, progress=0.5, learners=learners, unix=1000.0,
        warnings=(warning("round.alone"), warning("learner.outdated", "us-1")),
        store=StoreInfo(stored_bytes=10, disk_free_bytes=20),
    )  # fmt: skip


def test_alert_line_has_name_subject_age_and_text(status: Status) -> None:
    assert alert_lines(status) == [
        "round.alone for 1 min 00 s: what round.alone means",
        "learner.outdated us-1 for 1 min 00 s: what learner.outdated means",
    ]


def test_rounds_that_wait_for_required_learners_come_first(status: Status) -> None:
    assert alert_lines(status.model_copy(update={"num_required": 1})) == alert_lines(status)
    first = alert_lines(status.model_copy(update={"num_required": 2}))[0]
    assert first.startswith("learners.missing: Rounds wait: 1 of 2 required workers are live.")
    over = status.model_copy(update={"num_required": 2, "progress": 1.0})
    assert alert_lines(over) == alert_lines(status)  # workers exit once the run has finished


def test_a_region_is_named_whose_relays_are_all_silent(status: Status) -> None:
    def relay(name: str, region: str, *, is_live: bool) -> RelayInfo:
        return RelayInfo(relay=name, is_live=is_live, last_seen_unix=955.0, facts=RelayFacts(region=region))

    relays = (relay("us-a", "us", is_live=False), relay("us-b", "us", is_live=True), relay("eu-a", "eu", is_live=False))
    cut = status.model_copy(update={"relays": relays})
    assert [line.partition(":")[0] for line in alert_lines(cut)[:-2]] == ["relay.silent eu-a for 45 s"]
    assert alert_lines(cut.model_copy(update={"progress": 1.0})) == alert_lines(status)


def test_alerts_beyond_the_limit_are_counted(status: Status) -> None:
    many = status.model_copy(update={"warnings": tuple(warning("learner.outdated", f"us-{n}") for n in range(9))})
    lines = alert_lines(many, num_max=4)
    assert len(lines) == 4
    assert lines[-1] == "and 6 warnings more: see `isles status`"


def test_up_shows_alerts_on_screen_and_in_progress_lines(status: Status) -> None:
    view = ProgressView(
        Path("runs/demo"), Budget(tokens=1000), {}, {}, started_at=0.0, run=ViewBuilder("here").build(status)
    )
    console = Console(file=io.StringIO(), width=60)
    console.print(render_view(view, 40.0))
    assert isinstance(console.file, io.StringIO)
    lines = [line for line in console.file.getvalue().splitlines() if "learner.outdated" in line]
    assert len(lines) == 1
    assert "2 warnings: round.alone for 1 min 00 s, learner.outdated us-1" in progress_line(view, 0.0)


def test_status_shows_alerts_in_text_and_json(status: Status) -> None:
    console = Console(file=io.StringIO(), width=100)
    for part in render(ViewBuilder("here").build(status)):
        console.print(part)
    assert isinstance(console.file, io.StringIO)
    assert "learner.outdated us-1" in console.file.getvalue()
    shown = as_json(status, 1000.0)
    assert [one["name"] for one in shown["warnings"]] == ["round.alone", "learner.outdated"]
    assert shown["store"]["disk_free_bytes"] == 20


def test_a_stalled_learner_is_marked_and_does_not_count_as_required(status):
    status = status.changed(warnings=(warning("learner.stalled", "us-0"),), num_required=1)
    assert alert_lines(status)[0].startswith("learners.missing: Rounds wait: 0 of 1")
    console = Console(file=io.StringIO(), width=100)
    console.print(*render(ViewBuilder("here").build(status)))
    assert "us us-0 stalled" in " ".join(console.file.getvalue().split())
