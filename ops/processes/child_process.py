"""Child processes whose command lines name their role, and that never outlive their parent."""

import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from isles.proto.config.loader import VARIABLE_PREFIX
from isles.proto.errors import ConfigError, OutOfMemoryError
from isles.proto.observability.printed_errors import ERROR_PREFIX, RESTART_LINE, read_last_lines
from isles.proto.observability.rotation import rotate_output
from isles.proto.runtime.cores import available_cores, visible_cores

OOM_EXIT_SECONDS: Final = 5.0
"""A SIGKILL this soon after an OOM kill on the machine is taken to be that kill. Freeing much memory takes seconds."""
THREAD_VARIABLES: Final = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")
GUARD: Final = ("/bin/sh", "-c", 'read -r _; kill -s TERM -- "-$1" && sleep 5 && kill -s KILL -- "-$1"', "guard")
"""Command that waits for EOF on stdin, then ends the process group given as its argument."""


def isles_command(*arguments: str) -> list[str]:
    """Build a command line that uses this interpreter and appears in `ps` as `isles ROLE ...`."""
    script = Path(sys.executable).with_name("isles")
    if script.is_file():
        return [sys.executable, "-P", str(script), *arguments]
    program = "import sys; from isles.ops.cli.main import run; sys.exit(run(sys.argv[2:]))"
    return [sys.executable, "-P", "-c", program, "isles", *arguments]


def child_environment(num_computing: int, base: Mapping[str, str] | None = None) -> dict[str, str]:
    """Build a child's environment, dividing the cores between the compute processes.

    `ISLES_*` variables are removed because settings are passed in a file. With more compute processes than cores, each
    gets one thread to limit contention.
    """
    environment = dict(os.environ if base is None else base)
    environment = {key: value for key, value in environment.items() if not key.startswith(VARIABLE_PREFIX)}
    if num_computing > 1 or available_cores() < visible_cores():
        # torch prefers MKL's variable, which would override a given OMP_NUM_THREADS.
        threads = environment.get("OMP_NUM_THREADS") or str(max(1, available_cores() // max(1, num_computing)))
        for variable in THREAD_VARIABLES:
            environment.setdefault(variable, threads)
    return environment


def hash_seed_variable() -> dict[str, str]:
    """Return the variable with which the processes that run a user's code all iterate a set of strings in one order.

    Brokers keep a random seed, which protects their tables from chosen keys.
    """
    given = os.environ.get("PYTHONHASHSEED", "")
    return {"PYTHONHASHSEED": given if given.isdecimal() else "0"}


def count_oom_kills() -> int:
    """Return how many processes Linux has killed for lack of memory since it started; 0 on other systems."""
    try:
        return int(Path("/proc/vmstat").read_text(encoding="ascii").partition("oom_kill ")[2].split()[0])
    except OSError, IndexError:
        return 0


@contextmanager
def sigterm_blocked() -> Iterator[None]:
    """Defer SIGTERM in this thread. A child started meanwhile inherits the mask, and never receives the signal."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


class ChildProcess:
    """One running child. Its standard input is a pipe that closes when this process dies, however it dies."""

    _has_last_words = True
    """Whether its output may be quoted, and so must be kept apart from that of an earlier start."""

    def __init__(
        self, arguments: Sequence[str], *, output: Path, environment: Mapping[str, str], stdin: int = subprocess.PIPE
    ) -> None:
        """Start the process and append its output to `output`. Raises ConfigError if that file is not writable."""
        try:
            file = output.open("ab", buffering=0)
        except OSError as error:
            raise ConfigError(
                f"Cannot start a process: {output} cannot be written ({error.strerror}). Check the disk and that the "
                "run folder still exists."
            ) from error
        self._output = output
        self._code: int | None = None
        self._oom_kills, self._oom_at = count_oom_kills(), -math.inf
        with file:
            if self._has_last_words and read_last_lines(output):
                with suppress(OSError):
                    file.write(f"{RESTART_LINE}\n".encode())
            self._process = subprocess.Popen(
                self._command(arguments),
                stdin=stdin,
                stdout=self._stream(file),
                stderr=subprocess.STDOUT,
                env=dict(environment),
                start_new_session=True,  # only the launcher receives Ctrl-C, so it controls the shutdown order
            )

    def _command(self, arguments: Sequence[str]) -> Sequence[str]:
        return isles_command(*arguments)

    def _stream(self, file: IO[bytes]) -> int:
        return file.fileno()

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def pids(self) -> list[int]:
        return [self.pid]

    def poll(self) -> int | None:
        """Return the exit code (negative for a signal), or None while running.

        An OOM kill yields `OutOfMemoryError.exit_code`. Also rotates the child's output.
        """
        if self._code is not None:
            return self._code
        now, kills = time.monotonic(), count_oom_kills()
        if kills > self._oom_kills:
            self._oom_kills, self._oom_at = kills, now
        rotate_output(self._output)
        self._code = self._process.poll()
        if self._code == -signal.SIGKILL and now - self._oom_at < OOM_EXIT_SECONDS:
            self._code = OutOfMemoryError.exit_code
            with suppress(OSError), self._output.open("a", encoding="utf-8") as file:
                file.write(f"{ERROR_PREFIX}Killed by the kernel for lack of memory. {OutOfMemoryError.remedy}\n")
        return self._code

    def terminate(self) -> None:
        """Send SIGTERM."""
        self._process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self._process.kill()

    def wait(self, timeout_seconds: float) -> int:
        """Wait for the exit code, killing the process after the timeout."""
        try:
            return self._process.wait(timeout_seconds)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()

    def close(self) -> None:
        """Close the stdin pipe of a child that has exited."""
        if self._process.stdin is not None:
            self._process.stdin.close()


class GroupGuard:
    """Ends a process group when this process dies, or at the end of a `with` block.

    It keeps the pipe `held` open meanwhile, so that a last print of the group does not fail.
    """

    def __init__(self, group: int, held: int = subprocess.DEVNULL) -> None:
        self._group = group
        self._shell = subprocess.Popen(
            [*GUARD, str(group)],
            stdin=subprocess.PIPE,
            stdout=held,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def __enter__(self) -> None:
        return

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill what is left of the process group, and the guard. Idempotent."""
        if self._shell.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._group, signal.SIGKILL)
            self._shell.kill()
            self._shell.communicate()


class ScriptProcess(ChildProcess):
    """A user's command. It does not watch its parent, so a guard process does. Its own children end with it."""

    _has_last_words = False

    def __init__(
        self, arguments: Sequence[str], *, output: Path, environment: Mapping[str, str], stdin: int = subprocess.PIPE
    ) -> None:
        try:
            super().__init__(arguments, output=output, environment=environment, stdin=stdin)
        except OSError as error:
            raise ConfigError(
                f"Cannot run {arguments[0]!r}: {error.strerror}. Write it as in `isles up -- python train.py`."
            ) from error
        super().close()  # a prompt for input fails instead of hanging
        try:
            self._guard = self._new_guard()
        except OSError:
            self.wait(0)
            raise

    def _command(self, arguments: Sequence[str]) -> Sequence[str]:
        return arguments

    def _new_guard(self) -> GroupGuard:
        return GroupGuard(self.pid)

    def poll(self) -> int | None:
        if (code := super().poll()) is not None:
            self.close()  # now, before the ID of the process group can be reused
        return code

    def close(self) -> None:
        self._guard.close()
