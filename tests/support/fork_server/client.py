"""Make `subprocess.Popen` ask the fork server for the commands that it can run."""

import ctypes
import inspect
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

from isles.ops.processes import landlock
from support import emulated_gpu

ENTRY = "from isles.ops.cli.main import main; main()"
RELEASED_ENTRY = "from isles.ops.main import main; main()"
"""The entry point of 0.1.0 to 0.12.0. No other program of `python -c` is forked, since some check imports."""
BIN = Path(sys.executable).parent
TESTS = Path(__file__).parents[2]
COMMAND_BYTES_MAX = 8000
"""A process can only overwrite its command line, so the server's is padded to this length."""
NAMESPACES = Path("/run/netns")
"""Where `ip netns` keeps its network namespaces. A forked process enters one by itself."""
PR_SET_CHILD_SUBREAPER = 36
UNSUPPORTED = ("executable", "preexec_fn", "pass_fds", "shell", "uid", "gid", "gids")
PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
start_cold = subprocess.Popen._execute_child


def parse(words, environment):
    """Split a command into the interpreter's options and its program. Return None unless it can be forked."""
    path = Path(shutil.which(words[0], path=environment.get("PATH", os.defpath)) or "")
    if path == BIN / "isles":
        return [], [str(path), *words[1:]]
    if path.parent != BIN or not path.name.startswith("python"):
        return None
    options, program = [], words[1:]
    while program and program[0] in ("-P", "-u"):
        options.append(program.pop(0))
    match program:
        case ["-c", text, *_] if text in (ENTRY, RELEASED_ENTRY):
            return options, program
        case ["-m", module, *_] if module.startswith(("isles.", "support.", "torch.")):
            return options, program
        case [script, *_] if not script.startswith("-"):
            return options, program
    return None


def make_request(call):
    """Describe the process that these arguments of `Popen._execute_child` start, or return None."""
    if any(call[name] for name in UNSUPPORTED) or max(call["umask"], call["process_group"]) >= 0:
        return None
    if threading.current_thread().name == landlock.THREAD_NAME:  # the server's children would not inherit its limits
        return None
    if not isinstance(call["args"], list | tuple) or not os.path.isdir(folder := call["cwd"] or "."):
        return None
    words = list(map(os.fsdecode, call["args"]))
    namespace = None
    if words[:3] == ["ip", "netns", "exec"] and len(words) > 4 and (NAMESPACES / words[3]).exists():
        namespace, words = str(NAMESPACES / words[3]), words[4:]
    given = os.environ if call["env"] is None else call["env"]
    environment = {os.fsdecode(name): os.fsdecode(value) for name, value in given.items()}
    if len(os.fsencode(" ".join(words))) > COMMAND_BYTES_MAX or not (command := parse(words, environment)):
        return None
    return {
        "options": command[0],
        "program": command[1],
        "environment": environment,
        "folder": os.path.abspath(folder),
        "namespace": namespace,
        "is_new_session": call["start_new_session"],
        "umask": int(Path("/proc/self/status").read_bytes().partition(b"Umask:")[2].split()[0], 8),
        "blocked": list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "ignored": [number for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN],
    }


@contextmanager
def adopting_orphans():
    """Become the parent of any descendant whose parent ends in this block."""
    prctl = ctypes.CDLL(None).prctl
    assert prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class Client:
    """This process's connection to its server. Without a `link`, the first request starts one."""

    def __init__(self, link=None):
        self.is_enabled = True
        self._link, self._server = link, None
        self._owner = os.getpid()
        self._environment = dict(os.environ)  # before any test changes it
        self._lock = threading.Lock()

    def install(self):
        def execute_child(process, *arguments):
            call = inspect.signature(start_cold).bind(process, *arguments).arguments
            ends = (call["p2cread"], call["c2pwrite"], call["errwrite"])
            streams = [number if end == -1 else end for number, end in enumerate(ends)]
            request = self.is_enabled and os.getpid() == self._owner and make_request(call)
            if request and (pid := self._fork(request, streams)):
                process.pid, process._child_created = pid, True
                process._close_pipe_fds(*(call[name] for name in PIPES))
            else:
                start_cold(process, *arguments)

        subprocess.Popen._execute_child = execute_child

    def close(self):
        self.is_enabled = False
        if self._server is not None:
            self._link.close()
            os.kill(self._server, signal.SIGKILL)
            os.waitpid(self._server, 0)

    def _fork(self, request, streams):
        """Return the ID of the new child, or 0 if the server has refused or is gone."""
        with self._lock:
            if self._link is None:
                self._start_server()
            reply, their_end = socket.socketpair()
            with adopting_orphans(), reply, reply.makefile() as text:
                with their_end, suppress(ConnectionError):
                    socket.send_fds(self._link, [json.dumps(request).encode()], [their_end.fileno(), *streams])
                return int(text.read() or 0)

    def _start_server(self):
        self._link, their_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        command = [sys.executable, "-P", "-m", "support.fork_server.server", " " * COMMAND_BYTES_MAX]
        emulator = [emulated_gpu.STARTUP] if emulated_gpu.imports.is_installed() else []
        paths = os.pathsep.join(map(str, (*emulator, TESTS, TESTS / "support" / "startup")))
        environment = self._environment | {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1"}
        with their_end:  # not through Popen: the server is no leak of the present test
            as_stdin = (os.POSIX_SPAWN_DUP2, their_end.fileno(), 0)
            self._server = os.posix_spawn(sys.executable, command, environment, file_actions=[as_stdin])
        assert self._link.recv(1), "The fork server did not start. TEST_COLD_START=1 runs the tests without it."
