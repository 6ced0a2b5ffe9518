"""SIGTERM ends a script without a handler, wherever its loop runs or hangs. Each test is a process of its own."""

import os
import signal
import subprocess
import sys
import textwrap
from contextlib import suppress
from pathlib import Path

import pytest

from isles.workers.learner.checkpoint import read_index
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long
START = """
import contextlib, ctypes, multiprocessing, os, signal, sys, threading
from pathlib import Path

sys.path.insert(0, sys.argv[1])
from conftest import Cluster
from isles.workers.learner.stop import deadline
from support.wait import until

def make(name, **arguments):
    cluster = Cluster(Path(f"store-{name}-{os.getpid()}"))
    clusters.callback(cluster.close)
    cluster.start_broker()
    cluster.start_outer()
    return cluster.make(name, checkpoint_dir=name, checkpoint_seconds=600, **arguments)

def terminate(number=signal.SIGTERM):
    os.killpg(0, number)
    until(lambda: a.learner.stop_requested, "the signal")

def hang():
    threading.Semaphore(0).acquire()

with contextlib.ExitStack() as clusters:
    a = make("a")
"""


@pytest.fixture
def run(tmp_path):
    """Run a script. Return its exit code, the steps in each learner's checkpoint, and its output."""

    def run_script(body):
        (script := tmp_path / "train.py").write_text(START + textwrap.indent(body, "    "))
        command = [sys.executable, script, Path(__file__).parent]
        with (output := tmp_path / "output").open("w") as file:
            process = subprocess.Popen(command, cwd=tmp_path, stdout=file, stderr=file, start_new_session=True)
        try:
            code = process.wait(WAIT_SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        indexes = tmp_path.glob("*/checkpoint.json")
        return code, {one.parent.name: read_index(one).num_steps for one in indexes}, output.read_text()

    return run_script


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_a_loop_in_a_thread_ends_the_whole_script(run, number, code):
    body = f"""
def train():
    a.train(2)
    terminate({number})
    a.train(5)

try:
    with a:
        thread = threading.Thread(target=train)
        thread.start()
        thread.join()
        print("saved the model")
finally:
    print("cleaned up")
"""
    assert run(body) == (code, {"a": 3}, "cleaned up\n")


def test_the_exit_waits_for_a_learner_on_another_thread(run):
    body = """
b, has_begun = make("b"), threading.Event()

def train():
    with b:
        b.train(4)
        has_begun.set()
        until(lambda: Path("a/checkpoint.json").exists(), "the first learner")
        b.train(5)

with a:
    threading.Thread(target=train, daemon=True).start()
    has_begun.wait()
    terminate()
    a.train(5)
"""
    assert run(body) == (143, {"a": 1, "b": 5}, "")


def test_a_loop_that_waits_for_a_dead_pool_is_saved_at_the_deadline(run):
    body = """
deadline.STEP_SECONDS = 0.2
with multiprocessing.get_context("fork").Pool(1) as pool, a:
    a.train(3)
    pool.apply(os.killpg, (0, signal.SIGTERM))
    hang()
"""
    code, steps, output = run(body)
    assert (code, steps) == (143, {"a": 3})
    assert "worker a ended no step within 0.2 s of SIGTERM" in output


def test_the_deadline_holds_in_a_call_that_runs_no_handler(run):
    body = """
deadline.STEP_SECONDS = 0.2
with a:
    a.train(3)
    ctypes.CDLL(None).system(f"kill -TERM {os.getpid()}; exec sleep 1000".encode())
"""
    assert run(body)[:2] == (143, {"a": 3})


def test_the_deadline_saves_the_workers_own_weights_during_a_validation(run):
    body = """
deadline.STEP_SECONDS = 0.2
with a:
    a.train(3)
    print(a.values.sum().item())
    a.model.eval()
    with a.learner.validation():
        drain = a.learner.engine.session.drain
        a.learner.engine.session.drain = lambda seconds: (print(a.values.sum().item()), drain(seconds))
        terminate()
        hang()
"""
    code, steps, output = run(body)
    before, at_the_drain = (line for line in output.splitlines() if not line.startswith("isles"))
    assert (code, steps, at_the_drain) == (143, {"a": 3}, before)


@pytest.mark.parametrize("change", ["a.optimizer.step()", "a.model.eval()"])
def test_the_deadline_saves_no_model_that_may_have_changed_since_its_step(run, change):
    body = f"""
deadline.STEP_SECONDS = 0.2
with a:
    a.train(3)
    {change}
    terminate()
    hang()
"""
    code, steps, output = run(body)
    assert (code, steps) == (143, {})
    assert "It will resume from its last checkpoint" in output


def test_a_clean_up_that_hangs_is_cut_short(run):
    body = """
deadline.CLEAN_UP_SECONDS = 0.2
try:
    with a:
        terminate()
        a.train(5)
finally:
    hang()
"""
    assert run(body) == (143, {"a": 1}, "")


@pytest.mark.parametrize(("echo_seconds", "steps"), [(0, {}), (1000, {"a": 1})], ids=["second", "forwarded"])
def test_a_second_sigterm_acts_at_once_unless_a_launcher_only_forwards_the_first(run, echo_seconds, steps):
    body = f"""
deadline.ECHO_SECONDS, deadline.STEP_SECONDS = 1000, 1000
with a:
    terminate()
    until(lambda: any(one.name == "stop-steps" for one in threading.enumerate()), "the deadline")
    deadline.ECHO_SECONDS = {echo_seconds}
    terminate()
    {"a.train(5)" if steps else "hang()"}
"""
    assert run(body) == (143, steps, "")


def test_a_signal_to_a_forked_child_ends_only_that_child(run):
    body = """
with a:
    for _ in range(5):
        child = multiprocessing.get_context("fork").Process(target=hang)
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
        a.train()
"""
    assert run(body)[:2] == (0, {"a": 5})


def test_a_signal_to_one_rank_saves_and_ends_all_of_them(run):
    body = """
import subprocess, torch

rank = len(sys.argv) - 2
other = None if rank else subprocess.Popen([sys.executable, *sys.argv, "second rank"])
torch.distributed.init_process_group("gloo", f"file://{Path('ranks').absolute()}", rank=rank, world_size=2)
try:
    with make("b", model=torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))) as b:
        b.train(2)
        if rank:
            signal.raise_signal(signal.SIGTERM)
        b.train(5)
finally:
    if other:
        print("the other rank's code is", other.wait())
"""
    code, steps, output = run(body)
    assert (code, steps, output.split()[-1]) == (143, {"b": 3}, "143")
