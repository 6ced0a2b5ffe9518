"""A failed process is described by its own error, whatever it prints."""

import json
import os
import sys
from contextlib import closing

import pytest

from isles.ops.processes.error_events import ErrorEvents, ErrorReader
from isles.ops.processes.output import OutputRelay
from isles.ops.processes.worker_script import WorkerScriptProcess
from isles.ops.run_dir import RunFolder
from isles.proto.observability.logs import ListLogger
from isles.workers.tracking.used_files import journal_in, observing_variables
from support.wait import until

NOISE = """
import atexit, subprocess, sys, threading, traceback
from isles.proto.errors import ScriptError
atexit.register(print, "nanobind: leaked 1 types!\\n - leaked type\\n" * 400, file=sys.stderr)
atexit.register(lambda: 1 / 0)
sys.excepthook = lambda *error: [print("12:00:01", line) for line in traceback.format_exception(*error)]
"""
HANDLING = "try: raise OSError('No config.\\nAdd one.')\nexcept OSError: "
HELPER = "subprocess.run([sys.executable, '-Pc', 'raise OSError(\"bad row\")'], check={})\n"
OF_A_LOADER = "Caught in worker 0.\nOriginal Traceback (most recent call last):\n  File a\n    b\nOSError: bad row"
ERRORS = [
    ("raise ValueError('no column price\\nSee a and b.')", "ValueError: no column price See a and b."),
    (HANDLING + "raise KeyError('price')", "KeyError: 'price'"),
    (HANDLING + "print('Set FULL_ERROR=1.'); sys.exit(1)", "OSError: No config. Add one."),
    (HANDLING + "exit('Download it first.')", "Download it first."),
    ("threading.Thread(target=lambda: (threading.main_thread().join(), [][0])).start()\nraise OSError", "OSError"),
    (HELPER.format(True), "OSError: bad row"),
    (HELPER.format(False) + "raise KeyError('own')", "KeyError: 'own'"),
    (f"raise OSError({OF_A_LOADER!r})", "OSError: Caught in worker 0. OSError: bad row"),
    ("raise OSError('no s3://id:secret@bucket')", "OSError: no s3://id:***@bucket"),
]


@pytest.fixture
def error_of(tmp_path):
    """Run a program as the next start of a worker, and return what a launcher takes for its error."""
    with RunFolder(tmp_path) as folder:
        variables = observing_variables(journal_in(folder.logs), {}) | {"ISLES_LOG__FILE": str(folder.log("us-0"))}

        def run(code):
            errors, command = ErrorReader(folder, "us-0"), [sys.executable, "-Pc", code]
            with closing(WorkerScriptProcess(command, output=folder.errors("us-0"), environment=variables)) as process:
                until(process.poll, "the script's failure")
            return errors.error()

        yield run


@pytest.mark.parametrize(("code", "text"), ERRORS)
def test_no_output_hides_the_error(error_of, code, text):
    assert error_of(NOISE + code).text == text


@pytest.mark.parametrize("handler", ["raise", "raise SystemExit(1)", "raise RuntimeError('wrapped')"])
def test_a_refusal_is_known_however_the_script_handles_it(error_of, handler):
    error = error_of(NOISE + f"try: raise ScriptError('It is wrong.')\nexcept Exception: {handler}")
    assert (error.kind, error.text) == ("ScriptError", "ScriptError: It is wrong.")


def test_printed_words_are_only_quoted_and_never_for_a_later_start(error_of):
    assert error_of("raise OSError('first')").kind == "OSError"
    assert error_of("exit(1)") == ("", "", "")
    assert error_of("print('ScriptError: only text'); exit(1)") == ("ScriptError: only text", "", "")
    assert error_of("print('isles: it is full\\nleaked'); exit(1)").text == "it is full"
    assert error_of("exit(1)").text == ""


def test_under_torchrun_the_rank_that_fails_first_has_the_error():
    failures = [("OSError", {"rank": 1}), ("RuntimeError", {"rank": 0}), ("ChildFailedError", {})]
    lines = [{"event": "process.failed", "error": kind, "text": "bad row", **rank} for kind, rank in failures]
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "w") as pipe:
            pipe.writelines(f"{json.dumps(line)}\n" for line in lines)
        (relay := OutputRelay(reading, ListLogger())).poll(is_last=True)
    assert relay.error.text == "OSError: bad row"


def test_a_program_that_is_not_python_is_named_by_its_caller():
    (events := ErrorEvents()).add({"event": "process.failed", "error": "CalledProcessError", "text": "wget failed"})
    assert events.first().text == "CalledProcessError: wget failed"
