"""`--time-limit` and `isles stop`."""

import json
import math
import signal

import pytest

from isles.ops.cli.main import run
from isles.ops.cli.options import Duration
from isles.ops.launcher import start, stop_requests
from isles.ops.launcher.stop_requests import StopRequests
from isles.ops.launcher.supervisor import Signals
from isles.ops.run_dir import RunFolder
from support.wait import until


@pytest.fixture(autouse=True)
def usual_signals():
    before = signal.signal(signal.SIGINT, signal.default_int_handler), signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGINT, before[0])
    signal.signal(signal.SIGTERM, before[1])


@pytest.mark.parametrize(("text", "seconds", "reserve"), [("6h", 21600, 300), ("1h30m", 5400, 300), ("2 min", 120, 30)])
def test_a_time_limit_leaves_time_to_save(tmp_path, text, seconds, reserve):
    assert Duration().convert(text, None, None) == seconds
    assert StopRequests(RunFolder(tmp_path), seconds, drain_seconds=60).reserve_seconds == reserve


@pytest.mark.parametrize("text", ["360", "0h", "-1h", "6:00:00", "1h30", "5ms"])
def test_a_time_limit_needs_units(tmp_path, capsys, text):
    assert run(["up", str(tmp_path), f"--time-limit={text}"]) == 2
    assert "such as 45m" in capsys.readouterr().err


def test_the_time_limit_and_later_requests_count_as_one_interrupt(tmp_path):
    folder = RunFolder(tmp_path)
    with Signals() as signals, StopRequests(folder, 0.1, 60) as stops:
        assert until(signals.take, "the time limit") == 1
        folder.stop_request.touch()
        until(lambda: not folder.stop_request.exists(), "the request to be seen")
    assert (signals.take(), stops.reason) == (0, "stopped for the time limit of 0.1 s")


@pytest.mark.parametrize("handler", [signal.default_int_handler, signal.SIG_IGN], ids=["foreground", "background"])
def test_the_time_limit_ends_a_long_preparation_and_the_command_hears_of_it(tmp_path, monkeypatch, capsys, handler):
    signal.signal(signal.SIGINT, handler)
    monkeypatch.setattr(start, "resolve_run", lambda *_: until(lambda: False, "the interrupt"))
    assert run(["up", str(tmp_path), "--time-limit=0.1s", "--on-event=cat"]) == 130
    assert "time limit of 0.1 s, before training began" in capsys.readouterr().err
    event = json.loads(RunFolder(tmp_path).errors("on-event").read_text())
    assert (event["event"], event["status"], event["summary"]) == ("run.finished", "interrupted", None)


def test_a_request_for_a_dead_launcher_does_not_stop_the_next(tmp_path):
    folder = RunFolder(tmp_path)
    folder.stop_request.touch()
    StopRequests(folder, math.inf, 60)
    assert not folder.stop_request.exists()


def test_stop_without_a_launcher_that_answers(tmp_path, monkeypatch, capsys):
    folder = RunFolder(tmp_path)
    assert run(["stop", str(tmp_path)]) == 2
    folder.config.touch()
    assert run(["stop", str(tmp_path)]) == 0
    assert "is not running" in capsys.readouterr().out
    monkeypatch.setattr(stop_requests, "ANSWER_SECONDS", 0)
    with folder:
        assert run(["stop", str(tmp_path)]) == 5
    assert not folder.stop_request.exists()
