"""Hosts for `isles up --hosts`: Debian's sshd, each with its own home folder, in network namespaces or on loopback."""

import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from support.ports import free_address
from support.wait import until

SSHD_CONFIG = """\
ListenAddress {address}:{port}
HostKey {folder}/host-key
AuthorizedKeysFile {folder}/user-key.pub
PidFile none
StrictModes no
UsePAM no
PasswordAuthentication no
KbdInteractiveAuthentication no
PermitUserRC no
AllowTcpForwarding no
SetEnv HOME={home} OMP_NUM_THREADS=1 UV_PYTHON_DOWNLOADS=never {variables}
"""
SSH_CONFIG = """\
Host {name}
    HostName {address}
    Port {port}
    User {user}
    IdentityFile {folder}/user-key
    IdentitiesOnly yes
    IdentityAgent none
    UserKnownHostsFile {folder}/known-hosts
    GlobalKnownHostsFile none
    HostKeyAlias test-host
"""
HIDE_AND_RUN = 'mount -t tmpfs hidden "$0" && exec "$@"'


def ip(words):
    done = subprocess.run(["ip", *words.split()], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"Network namespaces need iproute2 and root: {done.stderr}"
    return done.stdout


class Host:
    """One sshd. It does not see the launcher's folder."""

    def __init__(self, site, name, address, port, namespace=None, variables=""):
        self.site, self.name, self.namespace = site, name, namespace
        self.home = site.folder / name
        self._sshd = None
        fields = {"address": address, "port": port, "folder": site.folder, "home": self.home}
        (site.folder / f"{name}.conf").write_text(SSHD_CONFIG.format(**fields, variables=variables))
        site.describe(name, address, port)
        self.boot()

    def boot(self):
        self.home.mkdir(exist_ok=True)
        (self.home / ".bashrc").write_text("printf 'Welcome! {\"error\": 1} \\033[1m'; echo 'no tty' >&2\n")
        prefix = ["ip", "netns", "exec", self.namespace] if self.namespace else ["unshare", "--mount"]
        sshd = [
            shutil.which("sshd", path="/usr/sbin:/usr/bin"),
            "-D",
            "-e",
            "-f",
            f"{self.site.folder / self.name}.conf",
        ]
        command = [*prefix, "sh", "-c", HIDE_AND_RUN, self.site.hidden, *sshd]
        log = self.site.folder / f"{self.name}.log"
        with log.open("wb") as file:
            self._sshd = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        until(lambda: "Server listening" in log.read_text(), "sshd", [self._sshd], details=log.read_text)

    def processes(self):
        """Return the command lines of the processes that sshd's sessions started, by process ID."""
        found = {}
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if f"HOME={self.home}".encode() in (path / "environ").read_bytes().split(b"\0"):
                    found[int(path.name)] = (path / "cmdline").read_text().replace("\0", " ")
        return found

    def wait_until_idle(self):
        until(lambda: not self.processes(), f"the end of all processes on {self.name}", details=self.processes)

    def power_off(self):
        self._sshd.kill()
        self._sshd.wait()
        while pids := self.processes():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def wipe(self):
        self.power_off()
        shutil.rmtree(self.home)
        self.boot()

    def set_link(self, state):
        """Set the host's interface `up` or `down`. Its packets are then lost without notice."""
        ip(f"-n {self.namespace} link set wan {state}")


class Site:
    """Keys, an ssh config and hosts. Isolated hosts reach only a namespace that holds nothing but the ssh clients."""

    def __init__(self, folder, hidden, stack, monkeypatch):
        self.folder, self.hidden, self.config = folder, hidden, folder / "ssh-config"
        self._stack, self._monkeypatch, self._namespace, self._count = stack, monkeypatch, None, 0
        Path("/run/sshd").mkdir(exist_ok=True)
        for name in ("host-key", "user-key"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name], check=True)
        (folder / "known-hosts").write_text(f"test-host {(folder / 'host-key.pub').read_text()}")
        self.config.touch()

    def add_on_loopback(self, name, variables=""):
        host = Host(self, name, "127.0.0.1", free_address().control_port, variables=variables)
        self._stack.callback(host.power_off)
        return host

    def add_unreachable(self, name):
        """Add a host whose port is reserved but refuses connections, and return the port."""
        closed = self._stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        self.describe(name, *closed.getsockname())
        return closed.getsockname()[1]

    def describe(self, name, address, port):
        with self.config.open("a") as config:
            config.write(SSH_CONFIG.format(name=name, address=address, port=port, user="root", folder=self.folder))

    def start(self, *arguments, **options):
        """Start an isles command in the launcher's folder. It is killed when the test ends."""
        programs = Path(sys.executable).parent
        environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
        process = subprocess.Popen([programs / "isles", *arguments], cwd=self.hidden, env=environment, **options)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def add_isolated(self, name):
        if self._namespace is None:
            self._namespace = self._add_namespace()
            wrapper = self.folder / "bin" / "ssh"
            wrapper.parent.mkdir()
            wrapper.write_text(f'#!/bin/sh\nexec ip netns exec {self._namespace} {shutil.which("ssh")} "$@"\n')
            wrapper.chmod(0o700)
            self._monkeypatch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
        namespace, self._count = self._add_namespace(), self._count + 1
        ip(f"-n {self._namespace} link add wan{self._count} type veth peer name wan netns {namespace}")
        for space, device, number in ((self._namespace, f"wan{self._count}", 1), (namespace, "wan", 2)):
            ip(f"-n {space} address add 10.0.{self._count}.{number}/24 dev {device}")
            ip(f"-n {space} link set {device} up")
        host = Host(self, name, f"10.0.{self._count}.2", 22, namespace)
        self._stack.callback(host.power_off)
        return host

    def _add_namespace(self):
        ip(f"netns add {(name := f'isles-{secrets.token_hex(4)}')}")
        self._stack.callback(ip, f"netns delete {name}")
        ip(f"-n {name} link set lo up")
        return name

    def clients(self):
        """Return the command lines of the ssh clients that use this site's config, by process ID."""
        found = {}
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                words = (path / "cmdline").read_bytes().split(b"\0")
                if words[0].endswith(b"ssh") and str(self.config).encode() in words:
                    found[int(path.name)] = b" ".join(words).decode()
        return found


@pytest.fixture
def site(tmp_path, tmp_path_factory, monkeypatch):
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("site"), tmp_path, stack, monkeypatch)
