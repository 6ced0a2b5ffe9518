"""Processes and network namespaces that stand in for the machines of a deployment."""

import os
import secrets
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from support.wait import WAIT_SECONDS, until


class Process(subprocess.Popen):
    """A command in its own process group, with its output in a file. It inherits no settings or credentials."""

    def __init__(self, command, folder, variables):
        folder.mkdir(parents=True, exist_ok=True)
        self._log = folder / f"{secrets.token_hex(4)}.log"
        path = f"{folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {"PATH": path, "HOME": str(folder), "OMP_NUM_THREADS": "1", **variables}
        environment.setdefault("XDG_STATE_HOME", os.environ["XDG_STATE_HOME"])  # all are one user's
        if "TEST_START_BARRIER" in os.environ:  # from `start_together`
            names = {"TEST_START_BARRIER", "TEST_TIME_SCALE", "PYTHONPATH"} & os.environ.keys()
            environment = {name: os.environ[name] for name in names} | environment
        with self._log.open("wb") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            super().__init__(list(map(str, command)), cwd=folder, env=environment, start_new_session=True, **streams)

    @property
    def output(self):
        return self._log.read_text(errors="replace")

    def until(self, condition):
        return until(condition, "a running command", [self], details=lambda: self.output)

    def expect(self, text):
        self.until(lambda: text in self.output)

    def expect_more(self, text, count):
        count += self.output.count(text)
        self.until(lambda: self.output.count(text) >= count)

    def finish(self, code=0):
        assert self.wait(WAIT_SECONDS) == code, self.output
        return self.output

    def close(self):
        if self.poll() is None:
            os.killpg(self.pid, signal.SIGTERM)  # torchrun must end its ranks, which have their own groups
            with suppress(subprocess.TimeoutExpired):
                self.wait(40)
        if self.poll() is None:
            os.killpg(self.pid, signal.SIGKILL)
            self.wait()


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def start_one(*command, folder=tmp_path, **variables):
            process = Process(command, folder, variables)
            stack.callback(process.close)
            return process

        yield start_one


@pytest.fixture
def machines():
    """Yield command prefixes for two network namespaces, 10.0.0.1 and 10.0.0.2, that reach only each other."""

    def ip(words):
        done = subprocess.run(["ip", *words.split()], capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"Network namespaces need iproute2 and root: {done.stderr}"

    names = [f"isles-{secrets.token_hex(4)}" for _ in range(2)]
    with ExitStack() as stack:
        for name in names:
            ip(f"netns add {name}")
            stack.callback(ip, f"netns delete {name}")
        ip(f"-n {names[0]} link add wan type veth peer name wan netns {names[1]}")
        for number, name in enumerate(names, 1):
            for words in (f"address add 10.0.0.{number}/24 dev wan", "link set wan up", "link set lo up"):
                ip(f"-n {name} {words}")
        yield [("ip", "netns", "exec", name) for name in names]


@pytest.fixture
def deploy(request):
    return request.config.rootpath / "deploy"
