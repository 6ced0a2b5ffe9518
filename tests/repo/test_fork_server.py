"""A forked process behaves like one with a cold start, and gets a cold start where it would not."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from isles.ops.chaos.targets import birth_of, children_of
from isles.ops.processes.child_process import sigterm_blocked
from support.fork_server.plugin import CLIENT, IS_AVAILABLE
from support.platforms import needs_linux
from support.wait import until

pytestmark = [needs_linux, pytest.mark.long]

IS_FORKED = "import sys; print('torch' in sys.modules)\n"
DESCRIBE = """
import json, os, signal, sys, tempfile
from huggingface_hub import constants

print(json.dumps({
    "input": sys.stdin.read(),
    "program": [__name__, __file__, sys.argv, sys.path, open("/proc/self/cmdline").read().rstrip("\\0")],
    "family": [os.getppid(), os.getsid(0) == os.getpid()],
    "folders": [os.getcwd(), tempfile.gettempdir(), constants.HF_HUB_CACHE, os.umask(0)],
    "is_offline": constants.is_offline_mode(),
    "blocked": list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "buffers": [sys.stdout.write_through, sys.stdout.line_buffering, sys.stderr.line_buffering],
}))
"""


@pytest.fixture
def python(tmp_path, monkeypatch):
    """Return a function that writes a script, and returns the command that runs it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")

    def command(source):
        Path("script.py").write_text(IS_FORKED + source)
        return [sys.executable, "script.py"]

    return command


@pytest.fixture
def both_ways(request):
    """Return a function that runs a command forked and cold, and returns the exit code and output that both have."""

    def run(command, **options):
        results = []
        for is_forked in (IS_AVAILABLE, False):
            request.config.stash[CLIENT].is_enabled = is_forked
            result = subprocess.run(command, capture_output=True, text=True, check=False, **options)
            first, _, output = result.stdout.partition("\n")
            assert first == str(is_forked), result.stderr
            results.append((result.returncode, output, result.stderr.splitlines()[-1:]))
        assert results[0] == results[1]
        return results[0][:2]

    return run


def test_a_forked_process_inherits_what_a_child_does(python, both_ways, tmp_path):
    variables = {"HF_HOME": "/models", "HF_HUB_OFFLINE": "1", "TMPDIR": str(tmp_path), "PYTHONUNBUFFERED": ""}
    with sigterm_blocked():
        _, output = both_ways([*python(DESCRIBE), "a b"], input="é", env=os.environ | variables, start_new_session=True)
    found = json.loads(output)
    assert (found["input"], found["family"], found["blocked"]) == ("é", [os.getpid(), True], [signal.SIGTERM])


@pytest.mark.parametrize(
    ("source", "code", "output"),
    [
        ("sys.exit(7)", 7, ""),
        ("sys.exit('no luck')", 1, ""),
        ("raise ValueError('no luck')", 1, ""),
        ("raise KeyboardInterrupt", -signal.SIGINT, ""),
        ("import atexit; atexit.register(print, 'last')", 0, "last\n"),
        ("import threading as t; t.Thread(target=lambda: print(t.main_thread().join())).start()", 0, "None\n"),
    ],
)
def test_a_forked_process_ends_like_the_interpreter(python, both_ways, source, code, output):
    assert both_ways(python(source)) == (code, output)


def test_the_code_of_a_release_replaces_the_preloaded_one(python, both_ways):
    Path("old/isles").mkdir(parents=True)
    Path("old/isles/__init__.py").write_text("__version__ = 'old'")
    command = python("import isles; print(isles.__version__, 'isles.proto' in sys.modules)")
    assert both_ways(command, env=os.environ | {"PYTHONPATH": "old"}) == (0, "old False\n")


def test_each_process_has_its_own_random_numbers(python):
    command = python("import numpy, random, torch; print(random.random(), numpy.random.rand(), torch.initial_seed())")
    assert len({word for _ in range(2) for word in subprocess.check_output(command).split()[1:]}) == 6


def test_a_child_forks_its_own_children_and_leaves_no_server(python):
    command = python(
        "import subprocess; sys.argv[1:] or subprocess.run([sys.executable, '-u', __file__, 'x']); input()"
    )
    command.insert(1, "-u")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert [process.stdout.readline() for _ in range(2)] == [f"{IS_AVAILABLE}\n"] * 2
        until(lambda: len(children_of(process.pid)) == 1 + IS_AVAILABLE, "the child and the server")
        children = children_of(process.pid)
        process.kill()
    assert process.returncode == -signal.SIGKILL
    until(lambda: not any(map(birth_of, children)), "their end")


@pytest.mark.parametrize(
    "variables",
    [
        {"TRANSFORMERS_VERBOSITY": "debug"},
        {"OMP_NUM_THREADS": "2"},
        {"OPENBLAS_L2_SIZE": "320"},
        {"PYTHONHASHSEED": "3"},
        {"PYTHONPATH": "own"},
    ],
    ids=str,
)
def test_an_environment_that_changes_the_imports_gets_a_cold_start(python, variables):
    Path("own").mkdir()
    Path("own/sitecustomize.py").touch()
    assert subprocess.check_output(python(""), env=os.environ | variables) == b"False\n"


def test_a_new_server_imports_with_the_present_environment(python, monkeypatch, new_fork_server):
    monkeypatch.setenv("HF_ENDPOINT", endpoint := "http://127.0.0.1:1")
    new_fork_server()
    command = python("from huggingface_hub import hf_api; print(hf_api.api.endpoint)")
    assert subprocess.check_output(command, text=True).split() == [str(IS_AVAILABLE), endpoint]


def test_variables_that_no_import_needs_may_differ(python):
    dropped = ("HOME", "PATH", "PWD", "SHELL", "OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE")
    bare = {name: value for name, value in os.environ.items() if name not in dropped}
    assert subprocess.check_output(python(""), env=bare, text=True) == f"{IS_AVAILABLE}\n"


def test_the_makefiles_choice_of_python_is_no_setting_of_the_interpreter(python):
    environment = os.environ | {"PYTHON": "another"}  # CI exports it, and the tests of deployments drop it
    assert subprocess.check_output(python(""), env=environment, text=True) == f"{IS_AVAILABLE}\n"


def test_a_check_on_imports_gets_a_cold_start():
    assert subprocess.check_output([sys.executable, "-c", IS_FORKED]) == b"False\n"


@pytest.mark.cold_start
def test_a_marked_test_gets_a_cold_start(python):
    assert subprocess.check_output(python("")) == b"False\n"
