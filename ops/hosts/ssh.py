"""One connection to a host: the system's ssh client, running `bootstrap` and exchanging JSON lines with it."""

import codecs
import json
import os
import selectors
import shlex
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import click
from pydantic import BaseModel, ValidationError

from isles.ops.hosts.bootstrap import GREETING
from isles.ops.hosts.errors import (
    EXIT_NOT_FOUND,
    NO_PYTHON,
    HostError,
    SetupError,
    explain_exit,
    one_line,
    quote_output,
)
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.messages import Facts

READY: Final = "isles-awaits-its-program"
LOADER: Final = (
    "import json,os,sys;print(sys.argv[2],flush=True);"
    "os.execv(sys.executable,[sys.executable,sys.argv[1],json.loads(next(x for x in sys.stdin if ord(x[0])==34))])"
)
"""Runs the first line of its input that is a JSON string. It has no quotes, which shells escape in different ways."""
FIND_PYTHON: Final = (
    f'for p; do command -v "$p" >/dev/null && exec "$p" -Ic "{LOADER}" -Ic {READY}; done; '
    f"echo {NO_PYTHON} >&2; exit {EXIT_NOT_FOUND}"
)
OPTIONS: Final = (
    "ForwardAgent=no",
    "ForwardX11=no",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "RequestTTY=no",
    "ControlMaster=no",
    "LogLevel=INFO",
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
QUERY_SECONDS: Final = 5.0
"""Time for ssh to answer a question without using the network."""
EXIT_SECONDS: Final = 2.0
SLICE_SECONDS: Final = 0.2
LINE_BYTES_MAX: Final = 1 << 20
"""Limit of one reply, and of what the shell's start-up files print."""
ERROR_BYTES_KEPT: Final = 8192
READ_BYTES: Final = 1 << 16


@dataclass(frozen=True)
class SshRoute:
    """How to reach a host. `config` replaces the user's ssh config, and `python` is tried before its `python3`."""

    host: Host
    config: str = ""
    python: str = ""

    @property
    def arguments(self) -> list[str]:
        """The ssh arguments with which the user connects to the host."""
        return [*(["-F", self.config] if self.config else []), *self.host.ssh_arguments]

    @property
    def remote_command(self) -> str:
        """The only command that a host's shell sees. It means the same in sh, csh and fish."""
        paths = filter(None, (self.python, "python3"))
        words = (f"~/{shlex.quote(path[2:])}" if path.startswith("~/") else shlex.quote(path) for path in paths)
        return f"/bin/sh -c '{FIND_PYTHON}' sh {' '.join(words)}"

    def has_master(self) -> bool:
        """Return whether the user has a ControlMaster for the host. It may have lost its link."""
        return self._ask("-O", "check") is not None

    def has_jump_host(self) -> bool:
        return b"\nproxyjump " in (self._ask("-G") or b"")

    def _ask(self, *flags: str) -> bytes | None:
        command = ["ssh", *flags, *self.arguments[:-1], "--", self.host.destination]
        try:
            return subprocess.check_output(
                command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=QUERY_SECONDS
            )
        except OSError, subprocess.SubprocessError:
            return None


class SshConnection:
    """An ssh process. Every method raises HostError if the connection fails or `should_stop` is set."""

    def __init__(
        self, route: SshRoute, should_stop: threading.Event, *, may_prompt: bool = False, may_share: bool = False
    ) -> None:
        """Start ssh. It can use the terminal with `may_prompt`, and the user's ControlMasters with `may_share`."""
        self.should_stop = should_stop
        self.received = bytearray()
        """Bytes that were read but not yet consumed."""
        self._route, self._files = route, ExitStack()
        self._may_prompt = self._is_prompting = may_prompt
        self._errors = self._output = b""
        self._has_logged_in = False
        settings = [*OPTIONS, *([] if may_share else ["ControlPath=none"]), *([] if may_prompt else ["BatchMode=yes"])]
        options = [*(word for setting in settings for word in ("-o", setting)), *route.arguments[:-1]]
        if route.has_jump_host():
            options += ["-F", self._write_config(settings)]
        # ssh inherits the mask. It must survive a Ctrl-C or a job-wide SIGTERM, because the worker drains through it.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
        try:
            self._process = subprocess.Popen(
                ["ssh", *options, "--", route.host.destination, route.remote_command],  # noqa: S607
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=not may_prompt,
            )
        except OSError as error:
            self._files.close()
            raise SetupError(f"Cannot run ssh ({error.strerror}). Install the OpenSSH client here.") from error
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self._pipes = [pipe for pipe in (self._process.stdin, self._process.stdout, self._process.stderr) if pipe]
        self.writer, self.reader, self._stderr = (pipe.fileno() for pipe in self._pipes)
        self._has_stderr = True
        for descriptor in (self.writer, self.reader, self._stderr):
            os.set_blocking(descriptor, False)

    def _write_config(self, settings: list[str]) -> str:
        """Put the settings before the user's config. ssh passes a config file on to its jump hosts, but no options."""
        file = self._files.enter_context(tempfile.NamedTemporaryFile(prefix="isles-ssh-"))  # noqa: SIM115
        users = b"Include ~/.ssh/config\nInclude /etc/ssh/ssh_config\n"
        if self._route.config:  # not included, because ssh would then insist on its owner and mode
            users = Path(self._route.config).read_bytes().removeprefix(codecs.BOM_UTF8)
        file.write("".join(f"{setting}\n" for setting in settings).encode() + users)
        file.flush()
        return file.name

    def log_in(self, seconds: float = LOGIN_SECONDS) -> Facts:
        """Start the bootstrap program, and return what it says about the host."""
        deadline = time.monotonic() + (PROMPT_SECONDS if self._may_prompt else seconds)
        # After `exec zsh` in a start-up file, a shell reads the input instead of running the command.
        self.write(os.fsencode(f"exec {self._route.remote_command}\n"), seconds)
        while not (line := self._read_line(deadline, LINE_BYTES_MAX)).endswith(GREETING.encode()):
            if line.endswith(READY.encode()):
                self.write(_line(files(__package__).joinpath("bootstrap.py").read_text(encoding="utf-8")), seconds)
            else:  # from the shell's start-up files, or the reason for a refusal
                self._output = (self._output + line + b"\n")[-ERROR_BYTES_KEPT:]
        facts, self._is_prompting = self.reply(Facts), False
        self.read_errors()
        self._errors = self._output = b""  # the banner and the start-up files explain no later failure
        self._has_logged_in = True
        return facts

    def request(self, action: str, **arguments: Any) -> None:
        """Ask the bootstrap program to perform an action."""
        self.write(_line({"action": action, **arguments}))

    def reply[Reply: BaseModel](
        self, model: type[Reply], on_progress: Callable[[str], None] | None = None, bytes_max: int = LINE_BYTES_MAX
    ) -> Reply:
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
        return explain_exit(self._process.returncode, *self._texts(), self._route.arguments)

    def last_words(self) -> str:
        """Quote what ssh and the host have printed, as `quote_output` does."""
        return quote_output(*reversed(self._texts()))

    def _texts(self) -> tuple[str, str]:
        output = b"" if self._has_logged_in else self._output + self.received[-ERROR_BYTES_KEPT:]
        return self._errors.decode(errors="replace"), output.decode(errors="replace")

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
        self._files.close()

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
        raise HostError(
            f"{self.last_words()}The host does not answer. Check that `ssh {shlex.join(self._route.arguments)} echo "
            "ok` works, and that the shell's start-up files there start no other program."
        )


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"


def _parse(line: bytes | bytearray) -> dict[str, Any]:
    """Parse a line of the bootstrap program; anything else is an empty message. Raises the error that it reports."""
    try:
        message = json.loads(line)
    except ValueError, RecursionError:
        return {}
    if not isinstance(message, dict):
        return {}
    if "error" in message:
        raise SetupError(one_line(str(message["error"])))
    return message
