"""A link with the real bootstrap program and agent, whose worker is a small script."""

import os
import shutil
import socket
import sys
from contextlib import ExitStack

import pytest

from isles.ops.hosts.link import Connected, HostLink, LinkFailed
from isles.ops.hosts.logs import LogSink
from isles.ops.hosts.messages import Job
from isles.ops.hosts.provision import HostPlan, Installation, Provisioner
from isles.ops.hosts.uploads import FileUpload
from isles.ops.hosts.wheel import build_wheel
from isles.ops.launcher.host_plans import AGENT
from isles.ops.run_dir import RunFolder
from isles.proto.transport.address import Address
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long

WORKER = """
import os, signal, socket, sys
code = 0 if os.environ.get("RANK") == "1" else 7  # a rank that fails has the others killed
signal.signal(signal.SIGTERM, lambda *_: sys.exit(print("drained") or code))
port = int(os.environ["ISLES_WORKER__BROKER"].rpartition(",")[2])
connection = socket.create_connection(("127.0.0.1", port))
connection.sendall(f"{os.getpid()} {os.environ.get('RANK')}".encode())
signal.pause()
"""


class Launcher:
    def __init__(self, host, folder, stack):
        self._host, self._stack, self._wheel = host, stack, FileUpload.of_wheel(*build_wheel())
        self.folder = RunFolder(folder)
        self.folder.logs.mkdir(parents=True)
        self._broker = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._broker.settimeout(WAIT_SECONDS)

    def connect(self, signature="a", num_ranks=1, program=WORKER, **options):
        def make_job(root, _num_gpus):
            fixed = {
                "name": "us-gpu1",
                "is_script": True,
                "config": "",
                "key": "k",
                "variables": {},
                "orphan_seconds": 1,
            }
            return Job(**fixed, **options, command=["python", "-c", program], directory=root, num_ranks=num_ranks)

        installation = Installation(self._wheel.name, "", "", interpreter=sys.executable)
        plan = HostPlan("", self._wheel, installation, [], "/", range(0), False, AGENT, "runs/r", signature, make_job)
        address = Address("127.0.0.1", *[self._broker.getsockname()[1]] * 3)
        link = HostLink(self._host.host, plan, "", address, LogSink(self.folder, self._host.host), None)
        self._stack.callback(link.join, 100)
        self._stack.callback(link.quit)
        return link, self.next_change(link)

    def next_change(self, link):
        return until(lambda: link.changes, "a change of the link").popleft()

    def greeting(self):
        """Return the process ID and rank of the next worker that reaches the broker."""
        with self._broker.accept()[0] as connection:
            return connection.recv(100).decode().split()


@pytest.fixture
def launcher(fake_host, tmp_path):
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, fake_host.home, ignore_errors=True)  # ends an agent that a failed test has left
        yield Launcher(fake_host, tmp_path / "run", stack)


def is_gone(pid):
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return True
    return False


def abandon(link):
    link.abort()
    assert link.join(WAIT_SECONDS)


def test_the_ranks_of_a_worker_outlive_a_launcher_and_are_adopted_and_drained_by_the_next(launcher):
    first, change = launcher.connect(num_ranks=2)
    assert change == Connected(num_ranks=2, has_worker=False)
    first.start_worker()
    assert sorted(launcher.greeting()[1] for _ in range(2)) == ["0", "1"]
    abandon(first)

    second, change = launcher.connect(num_ranks=2)
    assert change.has_worker
    second.start_worker()
    second.signal_worker("terminate")
    until(lambda: second.worker_exit()[0], "the worker's exit")
    assert second.worker_exit() == (True, 7)
    assert launcher.folder.errors("us-gpu1").read_text().startswith("drained\n")


def test_a_worker_with_other_settings_is_stopped_instead_of_adopted(launcher):
    first, _ = launcher.connect()
    first.start_worker()
    pid, _ = launcher.greeting()
    abandon(first)
    _, change = launcher.connect(signature="b")
    assert (change.has_worker, is_gone(pid)) == (False, True)
    assert launcher.folder.errors("us-gpu1").read_text() == "drained\n"


@pytest.mark.parametrize(("use", "has_own_data"), [("PRIVATE", False), ("SHARED", True)])
def test_a_worker_with_private_data_keeps_its_output_on_the_host(launcher, fake_host, use, has_own_data):
    imports = "from isles.proto.observability.declaration import DataUse, declare"
    program = f"{imports}; declare(DataUse.{use}); raise KeyError('Ann' + ' Lee')"
    link, _ = launcher.connect(program=program, is_temporary=True, has_own_data=has_own_data)
    link.start_worker()
    until(lambda: link.worker_exit()[0], "the worker's exit")
    link.quit()
    assert link.join(WAIT_SECONDS)
    until(lambda: not (fake_host.root / "runs/r/worker.key").exists(), "the agent's exit")
    assert "Ann Lee" in (fake_host.root / "runs/r/logs/us-gpu1.err").read_text()
    assert "Ann Lee" not in "".join(path.read_text() for path in launcher.folder.logs.iterdir())
    assert "runs/r/logs/us-gpu1.err on its host" in launcher.folder.errors("us-gpu1").read_text()


def test_deleting_the_folder_on_a_host_ends_its_worker_and_sets_the_host_up_again(launcher, fake_host):
    link, _ = launcher.connect()
    link.start_worker()
    pid, _ = launcher.greeting()
    os.rename(fake_host.root, fake_host.home / "deleted")
    shutil.rmtree(fake_host.home / "deleted")
    assert isinstance(launcher.next_change(link), LinkFailed)
    assert launcher.next_change(link) == Connected(num_ranks=1, has_worker=False)
    assert (link.worker_exit(), is_gone(pid)) == ((True, None), True)
    link.start_worker()
    assert launcher.greeting()[0] != pid


def test_only_a_host_that_lacks_files_counts_as_being_set_up(fake_host):
    wheel = FileUpload.of_wheel(*build_wheel())
    installation = Installation(wheel.name, "", "", interpreter=sys.executable)
    plan = HostPlan("", wheel, installation, [], "/", range(0), False, AGENT, "runs/r", "a", lambda *_: None)
    seen = []
    provisioner = Provisioner(plan, lambda text: seen.append((text, provisioner.is_set_up)))

    def is_set_up_when_starting():
        login = fake_host.log_in()
        provisioner.set_up(login.connection, login.facts)
        login.connection.close()
        return dict(seen)["starting"]

    try:
        assert [is_set_up_when_starting(), is_set_up_when_starting()] == [False, True]
        os.rename(fake_host.root, fake_host.home / "deleted")
        assert not is_set_up_when_starting()
    finally:
        shutil.rmtree(fake_host.home, ignore_errors=True)  # ends the agents
