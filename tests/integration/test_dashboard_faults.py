"""The page of `isles up --dashboard` in Chromium, through a slow start, a NaN and a crash."""

import json
import sys

import pytest

from support.page import ERROR, SCRIPT, SCRIPT_FLAGS, open_page
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SLOW_BROKER = """
import pathlib, sys, threading
while "broker" in sys.orig_argv and pathlib.Path({path!r}).read_text() == "load":
    threading.Event().wait(0.1)
"""


@pytest.fixture(scope="module")
def page():
    with open_page() as page:
        yield page


@pytest.fixture
def fault(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "prelude.py").write_text(SLOW_BROKER.format(path=str(tmp_path / "fault")))
    monkeypatch.setenv("TEST_PRELUDE", str(tmp_path / "prelude.py"))
    return tmp_path / "fault"


def link_of(process):
    return next(line.split()[1] for line in process.stdout if line.startswith("Dashboard: "))


def start(run, fault, page):
    flags = "--workers=us=1", "--dashboard", *SCRIPT_FLAGS
    up = run.spawn("up", run.run_dir, *flags, "--", sys.executable, "train.py", fault)
    page.open(link_of(up))
    return up


def test_a_slow_start_a_nan_and_a_crash_are_shown_as_such_live_and_later(small_run, fault, page):
    fault.write_text("load")
    up = start(small_run, fault, page)
    page.find("#summary", "Waiting for the broker")  # after the time that would make it unreachable
    fault.write_text("")
    page.find("#loss", "2.500")
    page.find_calm_start()

    fault.write_text("nan")
    page.find("#loss .value", "not finite")
    page.find("#metric-charts .heading", "rewardnot finite")
    page.find("#loss-charts .heading", "training loss not finite")

    fault.write_text("crash")
    up.communicate(timeout=WAIT_SECONDS)
    assert up.returncode == 1
    page.find_failure()
    assert "Disconnected" not in page.verdicts

    page.open(link_of(small_run.spawn("dashboard", small_run.run_dir, "--port=0")))
    page.find_failure()
    page.find("#loss .value", "not finite")
    status = small_run.isles("status", small_run.run_dir, "--json")
    shown = json.loads(status.stdout)
    assert (status.returncode, shown["health"]["verdict"], shown["train_loss"]) == (2, "failed", None)
    assert ERROR in shown["health"]["summary"]
    assert json.loads((small_run.run_dir / "summary.json").read_text())["is_train_loss_not_finite"]

    fault.write_text("load")
    up = small_run.spawn("up", small_run.run_dir, "--", sys.executable, "train.py", fault)
    page.find("#verdict", "Waiting to start")
    fault.write_text("")
    page.find("#loss", "2.500")
    page.find_calm_start()
    fault.write_text("return")
    small_run.finish(up)
    page.find("#verdict", "Finished")
    page.find("#summary", "The script has ended.")


def test_a_script_that_crashes_before_it_starts_the_run_has_failed(small_run, fault, page):
    fault.write_text("load")
    up = start(small_run, fault, page)
    page.find("#verdict", "Waiting to start")
    fault.write_text("crash")
    up.communicate(timeout=WAIT_SECONDS)
    page.find_failure()
