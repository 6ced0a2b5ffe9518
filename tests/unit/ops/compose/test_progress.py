"""The output of `docker compose up --attach progress`."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime
from tempfile import TemporaryDirectory

import pytest

from isles.ops.compose.progress import PlainPrinter
from isles.ops.processes import foreground
from isles.proto.observability.events import EVENTS
from isles.proto.observability.forwarding import HOME_VARIABLE
from support.wait import WAIT_SECONDS, until


def event(process, event, level="info", name="", **fields):
    source = {"name": name or process, "region": "us", "host": "3f2a9c01b7de"}
    now = datetime.now(UTC).isoformat()
    return {"timestamp": now, "level": level, "process": process, "event": event, **fields, "source": source}


@pytest.fixture
def shown(monkeypatch, capsys):
    def show(*events, is_home=True):
        printer = PlainPrinter()
        monkeypatch.setattr(foreground, "send", lambda text, _seconds: printer.show(text))
        monkeypatch.setattr(os, "environ", {HOME_VARIABLE: "1"} if is_home else {})
        for one in events:
            foreground.send_event(one)
        printer.flush()
        return [line.partition("  ")[2] for line in capsys.readouterr().out.splitlines()]

    return show


def test_home_shows_starts_the_address_and_problems_but_no_rounds(shown):
    assert shown(
        event("worker", "process.started", settings={"seed": 1}),
        event("dashboard", "dashboard.started", url="http://127.0.0.1:7780/?token=t"),
        event("broker", "round.committed", progress=0.5),
        event("worker", "learner.progressed", name="worker-us-1", steps=10, loss=2.5),
        event("broker", "process.failed", "error", text="The store is damaged.\n\x1b[2J"),
        event("relay", "link.lost", "warning", name="relay-us", silent_seconds=5.1),
        event("relay", "outbox.full", "warning", name="relay-us", num_waiting=2),
    ) == [
        "a worker of region us: started",
        "dashboard: open http://127.0.0.1:7780/?token=t",
        "error of broker: The store is damaged. \\x1b[2J",
        "warning of relay-us: The broker has not answered for 5.1 s.",
        "warning of relay-us: outbox.full num_waiting=2",
    ]


def test_a_region_shows_its_own_progress(shown):
    steps = (event("worker", "learner.progressed", name="tokyo-1", steps=n, loss=30 / n) for n in (10, 20))
    joined = event("worker", "learner.joined", name="tokyo-1")
    assert shown(joined, *steps, is_home=False) == ["tokyo-1: joined the run", "step 20, training loss 1.5"]


def test_a_warning_is_not_repeated_by_the_follower_and_floods_are_folded(shown):
    alert = event("follower", "run.alerted", "warning", text="The disk is full.", remedy="Free some space.")
    lines = shown(
        *[event("broker", "store.full", "warning", text="The disk is full.")] * 50, alert | {"name": "store.full"}
    )
    assert (lines[:3], len(lines)) == (["warning of broker: The disk is full."] * 3, 4)
    assert "47" in lines[3]
    assert shown(alert | {"name": "store.full"}) == ["warning: The disk is full. Free some space."]


def test_no_error_is_dropped_or_folded_and_no_other_warning_passes_for_an_echo(shown):
    causes = [("evaluator", "No such file."), ("worker", "Out of memory."), *[("broker", "Out of memory.")] * 5]
    failures = [event(role, "process.failed", "error", text=text) for role, text in causes]
    printed = [event(role, "output.printed", "warning", text=f"A word of the {role}.") for role in ("outer", "relay")]
    assert [line.partition(": ")[2] for line in shown(*failures, *printed)] == [
        one["text"] for one in (*failures, *printed)
    ]


def test_every_shown_event_exists():
    assert {*foreground.SENTENCES, *foreground.REGION_SENTENCES} <= EVENTS.keys()


@pytest.mark.slow
def test_a_service_that_cannot_start_says_why_in_text_and_logs_it_as_json(tmp_path, request):
    short = TemporaryDirectory(dir="/tmp")  # a socket's path has about 100 characters at most
    request.addfinalizer(short.cleanup)
    (tmp_path / "progress").symlink_to(short.name)
    entry = [sys.executable, "-Pm", "isles.ops.compose.container", "isles"]
    options = {"env": os.environ | {"CONTAINER_ROOT": str(tmp_path)}, "text": True, "stdout": subprocess.PIPE}
    failing = [*entry, "broker", "--no-such-flag"]
    with subprocess.Popen([*entry, "progress"], **options) as progress:
        try:
            until((tmp_path / "progress/socket").exists, "the socket", [progress])
            logged = subprocess.run(failing, stderr=subprocess.STDOUT, timeout=WAIT_SECONDS, check=False, **options)
            assert progress.stdout.readline().endswith(f"  error of broker: {json.loads(logged.stdout)['text']}\n")
        finally:
            progress.terminate()
    assert progress.returncode == 0
    unheard = subprocess.run(failing, stderr=subprocess.STDOUT, timeout=WAIT_SECONDS, check=False, **options)
    assert (unheard.returncode, json.loads(unheard.stdout)["event"]) == (2, "process.failed")
