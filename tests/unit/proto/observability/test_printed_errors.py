"""A failed process is described by its own error, whatever else it printed."""

import os
import subprocess
import sys

import pytest

from isles.ops.processes.child_process import ChildProcess
from isles.ops.processes.output import OutputRelay
from isles.ops.run_dir import RunFolder
from isles.proto.observability.logs import ListLogger
from support.wait import WAIT_SECONDS

NOISE = """
import atexit, sys
atexit.register(print, "nanobind: leaked 1 types!\\n - leaked type\\n" * 400, file=sys.stderr)
atexit.register(lambda: 1 / 0)
"""
UNDER_TORCHRUN = """Traceback (most recent call last):
  File "train.py"
OSError: bad row
Traceback (most recent call last):
  File "torchrun"
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
============"""
ERRORS = [
    ("sys.exit('isles: no column price')", "no column price"),
    ("raise ValueError('no column price\\nThe columns are a and b.')", "ValueError: no column price"),
    ("try: {}['price']\nexcept KeyError as error: raise OSError('bad row') from error", "OSError: bad row"),
    (
        "print('[rank1]: Traceback (most recent call last):\\n[rank1]:   File a\\n[rank1]: Bad: x', flush=True)",
        "Bad: x",
    ),
    (
        "import threading as t\nt.Thread(target=lambda: (t.main_thread().join(), [][0])).start()\nraise OSError('own')",
        "OSError: own",
    ),
    ("import threading\nthreading.Thread(target=lambda: {}['price']).start()", "KeyError: 'price'"),
    (f"print({UNDER_TORCHRUN!r}, flush=True)", "OSError: bad row"),
]


@pytest.fixture
def last_output(tmp_path, monkeypatch):
    """Run a program as the next start of a worker, and return what the run folder takes for its error."""
    monkeypatch.setattr("isles.ops.processes.child_process.isles_command", lambda code: [sys.executable, "-Ic", code])
    with RunFolder(tmp_path) as folder:

        def run(code):
            child = ChildProcess([code], output=folder.errors("us-0"), environment=os.environ)
            child.wait(WAIT_SECONDS)
            child.close()
            return folder.last_output("us-0")

        yield run


@pytest.mark.parametrize(("code", "error"), ERRORS)
def test_output_at_the_exit_does_not_hide_the_error(last_output, code, error):
    assert last_output(NOISE + code) == error


@pytest.mark.parametrize(("code", "error"), ERRORS)
def test_a_supervisor_finds_the_same_error(code, error):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([sys.executable, "-Ic", NOISE + code], **pipes) as process:
        process.wait(WAIT_SECONDS)
        relay = OutputRelay(process.stdout.fileno(), ListLogger())
        relay.poll(is_last=True)
    assert relay.message == error


def test_the_error_of_an_earlier_start_is_not_repeated(last_output):
    assert last_output("exit('isles: first')") == "first"
    assert last_output("exit(1)") == ""
    assert last_output("raise OSError('second')") == "OSError: second"
    assert last_output("exit('third')") == "third"
