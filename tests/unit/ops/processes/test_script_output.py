"""Whatever a script prints, its events stay events, its bars stay short, and its exception is found."""

import io
import json
import os
import signal
import sys
from contextlib import closing

import pytest
from tqdm import tqdm

from isles.ops.processes.output import OutputRelay
from isles.ops.processes.printed_lines import BAR_SECONDS, PrintedLines
from isles.ops.processes.supervise import ProcessSupervisor, Supervised
from isles.ops.processes.worker_script import WorkerScriptProcess
from isles.ops.run_dir import RunFolder
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.session.startup import default_log
from isles.workers.tracking.used_files import observing_variables
from support.wait import until

EVENT = {"timestamp": "now", "level": "info", "event": "validation.reported"}
SCRIPT = f"""
import os, sys
for step in range(14):
    print(f"\\r{{step}}/14", end="", file=sys.stderr, flush=True)
    with open(os.environ["ISLES_LOG__FILE"], "a") as file:
        print({json.dumps(EVENT)!r}, file=file)
try:
    raise ValueError("no column price")
finally:
    __import__("atexit").register(print, "Set FULL_ERROR=1 for more.")
"""


@pytest.mark.parametrize("num_bars", [1, 2, 3])
def test_bars_give_one_line_a_minute_and_hide_no_printed_line(num_bars, monkeypatch):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    stream, printed, lines = io.StringIO(), PrintedLines(), []
    bars = [tqdm(total=999, file=stream, position=number, mininterval=0, leave=False) for number in range(num_bars)]
    for now in range(5 * int(BAR_SECONDS) + 30):
        for bar in bars:
            bar.update()
        if now == 3:
            tqdm.write("saved", file=stream)
        lines += printed.feed(stream.getvalue().encode(), now)
        stream.truncate(stream.seek(0))
    for bar in bars:
        bar.close()
    assert [b"/999" in line or line for line in lines] == [b"saved", *[True] * 5]


def test_an_unfinished_line_is_shown_once_and_completed_later():
    printed = PrintedLines()
    found = [printed.feed(data, n * BAR_SECONDS) for n, data in enumerate([b"\x1b[1mLoading", b"", b"", b"", b".\r\n"])]
    assert found == [[], [b"Loading"], [], [], [b"Loading."]]


def test_an_event_that_interrupts_a_bar_stays_json(capfd):
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "w") as pipe:
            print(f"\r1/14\r2/14{json.dumps(EVENT)}", file=pipe)
        OutputRelay(reading, logger := ListLogger()).poll(is_last=True)
    assert json.loads(capfd.readouterr().err) == EVENT
    assert logger.records == [("info", "output.printed", {"text": "2/14"})]


def test_a_supervisor_passes_on_every_event_and_the_exception(capfd, monkeypatch, tmp_path):
    for name, value in observing_variables(tmp_path / "journal", {}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr("isles.ops.processes.child.REPEATS_MAX", 1)
    process = Supervised([sys.executable, "-Pc", SCRIPT], "worker", script_version=str)
    logger = ListLogger()
    supervisor = ProcessSupervisor(process, logger)
    assert supervisor.run() == 1
    *events, failure = map(json.loads, capfd.readouterr().err.splitlines())
    assert (events, failure["event"]) == ([EVENT] * 14, "process.failed")
    _, event, fields = logger.records[-1]
    assert event == "child.abandoned"
    assert fields["text"].endswith(": ValueError: no column price")
    assert fields["traceback"].startswith("Traceback (most recent call last):\n  File")
    sent = repr((supervisor._filtered_report, supervisor._outbox.batch(0)))  # it has not declared its data as shared
    assert ("ValueError" in sent, "price" in sent) == (True, False)


def test_a_launcher_keeps_only_the_last_state_of_a_bar(tmp_path):
    with RunFolder(tmp_path) as folder:
        command, variables = [sys.executable, "-Ic", SCRIPT], {"ISLES_LOG__FILE": str(folder.log("us-0"))}
        with closing(WorkerScriptProcess(command, output=folder.errors("us-0"), environment=variables)) as process:
            until(process.poll, "the script's end")
        assert folder.errors("us-0").read_bytes().count(b"/14") == 1


def test_a_learner_logs_to_the_file_that_the_environment_names(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("ISLES_LOG__FILE", str(tmp_path / "log"))
    default_log("us-0").info("learner.joined")
    assert json.loads((tmp_path / "log").read_text())["event"] == "learner.joined"
    assert not capfd.readouterr().err
