"""Naming, settings and signal handling of the service commands."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from isles.brokers.settings import BrokerSettings
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.options import load_config
from isles.ops.cli.services import PROCESSES, _named, build
from isles.outer.settings import OuterSettings
from isles.proto.auth.key_files import client_file
from isles.proto.config.loader import Override
from isles.proto.errors import ConfigError
from isles.workers.learner.settings import WorkerSettings
from support.wait import WAIT_SECONDS


def test_unnamed_outers_get_distinct_log_names() -> None:
    config = load_config(["outer", "log"], file=None, stated=[])
    names = [_named(config).section("outer", OuterSettings).id for _ in range(2)]
    assert all(name.startswith("outer-") for name in names)
    assert names[0] != names[1]


def test_custom_task_takes_settings_from_set() -> None:
    config = load_config(
        ["worker", "run", "task", "log"],
        file=None,
        stated=[Override("run.task", "module:function", "the flag --task")],
        assignments=["task.width=32", "worker.threads=3"],
    )
    assert config.sections["task"].model_dump() == {"width": 32}
    assert config.section("worker", WorkerSettings).threads == 3


def test_an_assignment_to_a_section_that_a_process_does_not_have_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"--set sync\.quorum=2: this command does not use the section sync"):
        load_config(["broker", "log"], file=None, stated=[], assignments=["sync.quorum=2"])


@pytest.mark.parametrize("name", PROCESSES)
def test_every_process_takes_any_setting_of_its_own_by_an_assignment(name: str) -> None:
    assert any("--set" in parameter.opts for parameter in build(name).params)


def test_named_outer_keeps_its_name() -> None:
    config = load_config(["outer", "log"], file=None, stated=[Override("outer.id", "merger", "the flag --id")])
    assert _named(config).section("outer", OuterSettings).id == "merger"


def test_a_relay_without_a_name_has_that_of_its_key_or_its_region(tmp_path: Path) -> None:
    KeyFolder(tmp_path).make(1)
    KeyFolder(tmp_path).add("relay-2", "relay", 1)
    home = [Override("broker.upstream", "tcp://127.0.0.1:7700", "a test"), Override("broker.region", "us", "a test")]
    key = Override("broker.upstream_key", str(client_file(tmp_path, "relay-2")), "a test")
    missing = Override("broker.upstream_key", str(tmp_path / "missing"), "a test")
    names = {"relay-us": home, "relay-2": [*home, key], "": []}
    for name, stated in names.items():
        config = load_config(["broker", "log"], file=None, stated=stated)
        assert _named(config).section("broker", BrokerSettings).id == name
    unread = load_config(["broker", "log"], file=None, stated=[*home, missing])
    assert _named(unread).section("broker", BrokerSettings).id == "relay-us", "the process itself says what is wrong"


TWO_SIGNALS_AT_ONCE = """
import signal, threading
from isles.ops.cli.services import stop_on_signals

def interrupt(condition):
    threading.Condition.notify_all = notify_all
    signal.raise_signal(signal.SIGHUP)
    notify_all(condition)

should_stop = stop_on_signals()
notify_all, threading.Condition.notify_all = threading.Condition.notify_all, interrupt
signal.raise_signal(signal.SIGTERM)
print(should_stop.is_set())
"""


def test_second_signal_during_the_handler_does_not_deadlock() -> None:
    command = [sys.executable, "-P", "-c", TWO_SIGNALS_AT_ONCE]
    result = subprocess.run(command, check=True, capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert result.stdout.strip() == "True"


CHILD_OF_A_LIBRARY = """
import multiprocessing, signal
from isles.ops.cli.services import stop_on_signals

def work():
    has_begun.set()
    signal.pause()

stop_on_signals()
context = multiprocessing.get_context("fork")
has_begun = context.Event()
child = context.Process(target=work, daemon=True)
child.start()
has_begun.wait()
child.terminate()
child.join()
print(child.exitcode)
"""


def test_forked_data_loader_can_be_terminated() -> None:
    command = [sys.executable, "-P", "-c", CHILD_OF_A_LIBRARY]
    result = subprocess.run(command, check=True, capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert result.stdout.strip() == str(-signal.SIGTERM)


CHILD_WITHOUT_THREADS = """
import signal, threading
from isles.ops.cli.services import _exit_with_parent

def refuse(thread):
    raise RuntimeError("can't start new thread")

_exit_with_parent()
threading.Thread.start = refuse
print("ready", flush=True)
signal.pause()
"""


def test_process_exits_with_its_parent_even_at_the_thread_limit() -> None:
    command = [sys.executable, "-P", "-c", CHILD_WITHOUT_THREADS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        try:
            assert child.stdout.readline() == b"ready\n"
            child.stdin.close()
            assert child.wait(timeout=WAIT_SECONDS) == -signal.SIGTERM
        finally:
            child.kill()


REPEATED_SIGNALS = """
import os
from signal import SIGCHLD, SIGHUP, SIGINT, SIGTERM, raise_signal, signal
from isles.ops.cli.services import stop_on_signals

class SignalDuringExit:
    def __del__(self, kill=os.kill, arguments=(os.getpid(), int(SIGTERM))):
        kill(*arguments)

should_stop, last = stop_on_signals(), SignalDuringExit()
signal(SIGCHLD, lambda *_: print("DataLoader worker is killed by signal"))
for number in (SIGTERM, SIGCHLD, SIGTERM, SIGHUP, SIGHUP, SIGINT, SIGTERM):
    raise_signal(number)
try:
    raise_signal(SIGINT)
except KeyboardInterrupt:
    print(should_stop.is_set())
"""


def test_only_a_second_ctrl_c_interrupts_the_shutdown():
    assert subprocess.check_output([sys.executable, "-P", "-c", REPEATED_SIGNALS], text=True) == "True\n"
