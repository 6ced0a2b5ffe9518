"""Following logs for warnings as the files appear, grow and rotate."""

import json
from pathlib import Path
from typing import Any

import pytest

from isles.ops.follow.live import LoggedWarning
from isles.ops.hosts.private_logs import forwarded_events
from isles.ops.launcher.child_logs import CHARACTERS_MAX, DATA_NOTICES_MAX, ChildLogs
from isles.ops.processes.activities import START_EVENTS


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """A log that has a warning already."""
    path = tmp_path / "us-0.jsonl"
    write_event(path, level="warning", event="broker.lost", silent_seconds=9)
    return path


def write_event(path: Path, **fields: Any) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps({"timestamp": "now", "process": "worker", "id": "us-0"} | fields) + "\n")


def test_existing_lines_are_skipped(log: Path) -> None:
    logs = ChildLogs({"us-0": log})
    assert logs.poll() == []
    write_event(log, level="warning", event="checkpoint.failed", text="the disk is full")
    write_event(log, level="info", event="version.applied", version=3)
    write_event(log, level="error", event="process.failed", error="OSError")
    assert logs.poll() == [
        LoggedWarning("us-0", "warning", "checkpoint.failed: the disk is full"),
        LoggedWarning("us-0", "error", "process.failed: OSError"),
    ]
    assert logs.poll() == []


@pytest.mark.parametrize("event", ["remote.logged", "remote.crashed"])
def test_a_forwarded_line_names_its_writer(log, event):
    logs = ChildLogs({"broker": log})
    write_event(log, level="error", event=event, child="clinic-0", name="process.failed", text="OSError")
    assert logs.poll() == [LoggedWarning("clinic-0", "error", "process.failed: OSError")]


def test_log_created_later_is_read_from_the_start(tmp_path: Path) -> None:
    logs = ChildLogs({"eu-0": tmp_path / "eu-0.jsonl"})
    assert logs.poll() == []
    write_event(tmp_path / "eu-0.jsonl", level="warning", event="learner.reset", reason="too old")
    assert [warned.text for warned in logs.poll()] == ["learner.reset: too old"]


def test_rotated_log_is_followed(log: Path) -> None:
    logs = ChildLogs({"us-0": log})
    log.rename(log.with_suffix(".old"))
    write_event(log, level="warning", event="round.alone")
    assert [warned.text for warned in logs.poll()] == ["round.alone"]


def test_truncated_log_is_read_again(log: Path) -> None:
    logs = ChildLogs({"us-0": log})
    log.write_text("")
    assert logs.poll() == []
    write_event(log, level="warning", event="round.alone")
    assert len(logs.poll()) == 1


def test_partial_line_is_read_once_complete(log: Path) -> None:
    logs = ChildLogs({"us-0": log})
    line = json.dumps({"level": "warning", "event": "round.alone"})
    with log.open("a", encoding="utf-8") as file:
        file.write(line[:20])
        file.flush()
        assert logs.poll() == []
        file.write(line[20:] + "\n")
    assert len(logs.poll()) == 1


@pytest.mark.parametrize("garbage", [b"\xff\xfe\n", b"[]\n", b"{\n", b"3\n", b'{"level": ["warning"]}\n'])
def test_invalid_lines_are_skipped(garbage: bytes, log: Path) -> None:
    logs = ChildLogs({"us-0": log})
    with log.open("ab") as file:
        file.write(garbage)
    write_event(log, level="warning", event="round.alone")
    assert [warned.text for warned in logs.poll()] == ["round.alone"]


def test_event_without_reason_shows_its_fields(log: Path) -> None:
    logs = ChildLogs({"us-0": log})
    write_event(log, level="warning", event="broker.lost", address="tcp://x", silent_seconds=5)
    assert logs.poll()[0].text == "broker.lost: address tcp://x, silent_seconds 5"


def test_a_long_text_is_one_shortened_line(log: Path) -> None:
    logs = ChildLogs({"us-0": log})
    write_event(log, level="error", event="process.failed", text="no\nspace " * 500)
    text = logs.poll()[0].text
    assert len(text) == CHARACTERS_MAX
    assert text.startswith("process.failed: no space no space")
    assert text.endswith("…")


def test_devices_are_collected_and_data_warnings_are_not_repeated(log):
    logs = ChildLogs({"us-0": log})
    write_event(log, level="info", event="device.selected", device="cuda:1", name="A100", threads=4)
    write_event(log, level="warning", event="data.warning", text="skipped 2 rows")
    assert logs.poll() == []
    assert logs.notices == []
    assert logs.devices == {"us-0": "cuda:1 (A100)"}


def test_a_data_warning_from_training_is_shown_once_for_all_workers(tmp_path):
    paths = {name: tmp_path / f"{name}.jsonl" for name in ("us-0", "us-1")}
    logs = ChildLogs(paths)
    for path in paths.values():
        write_event(path, level="warning", event="data.warning", text="from the start")
        for text in ("from the start", "Skipped a\x1b.jsonl"):
            write_event(path, level="warning", event="data.warning", text=text, during_training=True)
    assert logs.poll() == []
    assert logs.notices == [r"warning of us-0: Skipped a\x1b.jsonl"]


@pytest.mark.parametrize(("level", "prefix"), [("warning", "warning: "), ("info", "")])
def test_the_notes_on_a_stored_run_are_shown_once_and_in_full(tmp_path, level, prefix):
    paths = {name: tmp_path / f"{name}.jsonl" for name in ("broker", "us-0", "us-1")}
    logs, long = ChildLogs(paths), "x" * 2 * CHARACTERS_MAX
    write_event(paths["broker"], level=level, event="run.migrated", text=long)
    for worker in ("us-0", "us-1", "us-0"):
        write_event(paths[worker], level="warning", event="data.older_rules", text="older data")
        assert logs.poll() == []
    assert logs.notices == [prefix + long, "warning: older data"]


def test_many_data_warnings_do_not_fill_the_terminal(log):
    logs = ChildLogs({"us-0": log})
    for number in range(DATA_NOTICES_MAX + 1):
        write_event(log, level="warning", event="data.warning", text=f"row {number}", during_training=True)
    assert [warned.text for warned in logs.poll()] == [f"data.warning: row {DATA_NOTICES_MAX}"]
    assert len(logs.notices) == DATA_NOTICES_MAX


def test_a_repeated_memory_plan_is_shown_once_although_the_free_memory_changed(log):
    logs = ChildLogs({"us-0": log})
    for peak, free in ((3, 11), (3, 10), (2, 3)):
        write_event(
            log, level="info", event="memory.planned", text=f"{peak} of {free}", peak_bytes=peak, budget_bytes=free
        )
    logs.poll()
    assert list(logs.choices.values()) == ["us-0: 3 of 11", "us-0: 2 of 3"]


def test_the_start_of_a_private_host_shows_its_steps_and_no_missing_text(log: Path) -> None:
    logs = ChildLogs({"us-0": log})
    with log.open("a", encoding="utf-8") as file:
        for event in START_EVENTS:
            line = {"timestamp": "now", "level": "info", "event": event, "text": "fits", "peak_bytes": 1}
            file.write(forwarded_events(json.dumps(line)))
    assert logs.poll() == []
    assert {event for _, event in logs.start_events} == START_EVENTS
    assert (logs.choices, logs.joining, logs.devices, logs.notices) == ({}, {}, {}, [])
