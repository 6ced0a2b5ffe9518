"""One connection to a host: the system's ssh client, running `bootstrap` and exchanging JSON lines with it."""

from __future__ import annotations

import json
import os
import selectors
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.resources import files
from typing import Any, Final, TypeVar

import click
from pydantic import BaseModel, ValidationError

from isles.ops.hosts.bootstrap import GREETING
from isles.ops.hosts.errors import HostError, SetupError, explain_exit, one_line
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.messages import Facts

REMOTE_COMMAND: Final = (
    """python3 -Ic 'import json,os,sys;os.execv(sys.executable,[sys.executable,"-Ic",json.loads(input())])'"""
)
"""The only command that a host's shell sees. It is the same in sh, csh and fish, and reads its program from stdin."""
OPTIONS: Final = (
    "ForwardAgent=no",
    "ForwardX11=no",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "RequestTTY=no",
    "ConnectTimeout=15",
    "ServerAliveInterval=10",
    "ServerAliveCountMax=3",
)
"""These override the user's ssh config. Everything else in it applies."""
LOGIN_SECONDS: Final = 60.0
"""Time for jump hosts, authentication and the shell's start-up files."""
PROMPT_SECONDS: Final = 600.0
"""The same if the user has to answer prompts."""
SILENCE_SECONDS: Final = 600.0
"""Longest silence during the set-up, as on a very slow disk. ssh itself notices a dead link much sooner."""
EXIT_SECONDS: Final = 2.0
SLICE_SECONDS: Final = 0.2
LINE_BYTES_MAX: Final = 1 << 20
"""Limit of one reply, and of what the shell's start-up files print."""
ERROR_BYTES_KEPT: Final = 8192
READ_BYTES: Final = 1 << 16

_Reply = TypeVar("_Reply", bound=BaseModel)


class SshConnection:
    """An ssh process. Every method raises HostError if the connection fails or `should_stop` is set."""

    def __init__(self, host: Host, config: str, should_stop: threading.Event, *, may_prompt: bool = False) -> None:
        """Start ssh. `config` replaces the user's ssh config. With `may_prompt`, ssh can use the terminal."""
        self.should_stop = should_stop
        self.received = bytearray()
        """Bytes that were read but not yet consumed."""
        self._arguments = [*(["-F", config] if config else []), *host.ssh_arguments]
        self._may_prompt = self._is_prompting = may_prompt
        self._errors = b""
        options = [word for one in (*OPTIONS, *([] if may_prompt else ["BatchMode=yes"])) for word in ("-o", one)]
        # ssh inherits the mask. It must survive a Ctrl-C or a job-wide SIGTERM, because the worker drains through it.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
        try:
            self._process = subprocess.Popen(
                ["ssh", *options, *self._arguments[:-1], "--", host.destination, REMOTE_COMMAND],  # noqa: S607
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=not may_prompt,
            )
        except OSError as error:
            raise SetupError(f"Cannot run ssh ({error.strerror}). Install the OpenSSH client here.") from error
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self._pipes = [pipe for pipe in (self._process.stdin, self._process.stdout, self._process.stderr) if pipe]
        self.writer, self.reader, self._stderr = (pipe.fileno() for pipe in self._pipes)
        self._has_stderr = True
        for descriptor in (self.writer, self.reader, self._stderr):
            os.set_blocking(descriptor, False)

    def log_in(self) -> Facts:
        """Start the bootstrap program, and return what it says about the host."""
        seconds = PROMPT_SECONDS if self._may_prompt else LOGIN_SECONDS
        deadline = time.monotonic() + seconds
        self.write(_line(files(__package__).joinpath("bootstrap.py").read_text(encoding="utf-8")), seconds)
        while not self._read_line(deadline, LINE_BYTES_MAX).endswith(GREETING.encode()):
            pass  # output of the shell's start-up files
        facts, self._is_prompting = self.reply(Facts), False
        self.read_errors()
        self._errors = b""  # the banner and the start-up files explain no later failure
        return facts

    def request(self, action: str, **arguments: Any) -> None:
        """Ask the bootstrap program to perform an action."""
        self.write(_line({"action": action, **arguments}))

    def reply(
        self, model: type[_Reply], on_progress: Callable[[str], None] | None = None, bytes_max: int = LINE_BYTES_MAX
    ) -> _Reply:
        """Wait for the result of a request, passing on progress reports. Raises SetupError if the request failed."""
        while True:
            message = _parse(self._read_line(time.monotonic() + SILENCE_SECONDS, bytes_max))
            if "progress" not in message:
                break
            if on_progress is not None:
                on_progress(one_line(str(message["progress"])))
        try:
            return model.model_validate(message.get("result"))
        except ValidationError as error:
            raise HostError("The host sent an invalid reply. Check that nothing else writes to the session.") from error

    def write(self, data: bytes, seconds: float = SILENCE_SECONDS) -> None:
        """Write all of `data`, waiting at most `seconds` for each part."""
        rest = memoryview(data)
        while rest:
            self._wait(self.writer, selectors.EVENT_WRITE, time.monotonic() + seconds)
            try:
                rest = rest[os.write(self.writer, rest) :]
            except BlockingIOError:
                continue
            except BrokenPipeError:
                raise self.explain_end() from None

    def read_errors(self) -> None:
        """Keep the end of ssh's standard error. Call it regularly, so that ssh never blocks on it."""
        with suppress(BlockingIOError):
            data = os.read(self._stderr, READ_BYTES)
            self._has_stderr = bool(data)
            self._errors = (self._errors + data)[-ERROR_BYTES_KEPT:]
            for line in data.decode(errors="replace").splitlines() if self._is_prompting else ():
                click.echo(one_line(line), err=True)  # such as the instructions for a second factor

    def explain_end(self) -> HostError:
        """Build the error for a connection that was closed from the other side."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_SECONDS)
        self.read_errors()
        with suppress(BlockingIOError):
            self.received += os.read(self.reader, READ_BYTES)
        for line in self.received.splitlines()[-1:]:
            try:
                _parse(line)
            except SetupError as error:
                return error
        return explain_exit(self._process.returncode, self._errors.decode(errors="replace"), self._arguments)

    def close(self) -> None:
        """End ssh. Closing its input first lets it end its jump hosts and the remote command."""
        for pipe in self._pipes:
            pipe.close()
        try:
            self._process.wait(EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            if not self._may_prompt:
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(self._process.pid, signal.SIGKILL)
            self._process.kill()
            self._process.wait()

    def _read_line(self, deadline: float, bytes_max: int) -> bytes:
        while (end := self.received.find(b"\n")) < 0:
            if len(self.received) > bytes_max:
                raise HostError(f"The host sent a line of over {bytes_max} bytes. Check its shell's start-up files.")
            self._wait(self.reader, selectors.EVENT_READ, deadline)
            if not (data := os.read(self.reader, READ_BYTES)):
                raise self.explain_end()
            self.received += data
        line = bytes(self.received[:end])
        del self.received[: end + 1]
        return line

    def _wait(self, descriptor: int, event: int, deadline: float) -> None:
        with selectors.PollSelector() as selector:
            selector.register(descriptor, event)
            if self._has_stderr:
                selector.register(self._stderr, selectors.EVENT_READ)
            while not self.should_stop.is_set() and time.monotonic() < deadline:
                ready = {key.fd for key, _ in selector.select(SLICE_SECONDS)}
                if self._stderr in ready:
                    self.read_errors()
                    if not self._has_stderr:
                        selector.unregister(self._stderr)
                if descriptor in ready:
                    return
        raise HostError(f"The host does not answer. Check that `ssh {' '.join(self._arguments)} python3 -V` works.")


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"


def _parse(line: bytes | bytearray) -> dict[str, Any]:
    """Parse a line of the bootstrap program; anything else is an empty message. Raises the error that it reports."""
    try:
        message = json.loads(line)
    except (ValueError, RecursionError):
        return {}
    if not isinstance(message, dict):
        return {}
    if "error" in message:
        raise SetupError(one_line(str(message["error"])))
    return message
