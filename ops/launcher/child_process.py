"""Child processes whose command lines name their role, and that never outlive their parent."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.config.loader import VARIABLE_PREFIX
from isles.proto.errors import ConfigError, OutOfMemoryError

OOM_EXIT_SECONDS: Final = 5.0
"""A SIGKILL this soon after an OOM kill on the machine is taken to be that kill. Freeing much memory takes seconds."""
THREAD_VARIABLES: Final = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")


def isles_command(*arguments: str) -> list[str]:
    """A command line on which `ps` shows `isles ROLE ...`, run by this interpreter."""
    script = Path(sys.executable).with_name("isles")
    if script.is_file():
        return [sys.executable, "-P", str(script), *arguments]
    program = "import sys; from isles.ops.cli.main import run; sys.exit(run(sys.argv[2:]))"
    return [sys.executable, "-P", "-c", program, "isles", *arguments]


def threads_per_process(num_processes: int) -> int:
    """Divide the cores that this process may use (its CPU affinity) between processes."""
    num_cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(1, num_cores // num_processes)


def child_environment(num_computing: int, base: Mapping[str, str] | None = None) -> dict[str, str]:
    """The environment of a child: settings travel in a file, and cores are shared by those that compute.

    With more computing processes than cores each gets one thread: more would only wait for one another.
    """
    environment = dict(os.environ if base is None else base)
    environment = {key: value for key, value in environment.items() if not key.startswith(VARIABLE_PREFIX)}
    if num_computing > 1:
        for variable in THREAD_VARIABLES:
            environment.setdefault(variable, str(threads_per_process(num_computing)))
    return environment


def count_oom_kills() -> int:
    """Return how many processes Linux has killed for lack of memory since it started; 0 on other systems."""
    try:
        return int(Path("/proc/vmstat").read_text(encoding="ascii").partition("oom_kill ")[2].split()[0])
    except (OSError, IndexError):
        return 0


class ChildProcess:
    """One running child. Its standard input is a pipe that closes when this process dies, however it dies."""

    def __init__(self, arguments: Sequence[str], *, output: Path, environment: Mapping[str, str]) -> None:
        """Starts it. Raises ConfigError if `output`, to which it appends what it prints, cannot be written."""
        try:
            file = output.open("ab")
        except OSError as error:
            raise ConfigError(
                f"{output} cannot be written ({error.strerror}), so nothing can be started there: check the disk, and "
                "whether somebody removed the run folder"
            ) from error
        self._output = output
        self._code: int | None = None
        self._oom_kills, self._oom_at = count_oom_kills(), -math.inf
        with file:
            self._process = subprocess.Popen(
                isles_command(*arguments),
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=file,
                env=dict(environment),
                start_new_session=True,  # a Ctrl-C reaches us alone, so that we choose who stops first
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def poll(self) -> int | None:
        """The exit code, negative for a signal; None while it runs. An OOM kill gives that of OutOfMemoryError."""
        if self._code is not None:
            return self._code
        now, kills = time.monotonic(), count_oom_kills()
        if kills > self._oom_kills:
            self._oom_kills, self._oom_at = kills, now
        self._code = self._process.poll()
        if self._code == -signal.SIGKILL and now - self._oom_at < OOM_EXIT_SECONDS:
            self._code = OutOfMemoryError.exit_code
            with suppress(OSError), self._output.open("a", encoding="utf-8") as file:
                file.write(f"Killed by the kernel for lack of memory. {OutOfMemoryError.remedy}\n")
        return self._code

    def terminate(self) -> None:
        """Asks it to end."""
        self._process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Ends it."""
        self._process.kill()

    def wait(self, timeout_seconds: float) -> int:
        """The exit code; kills it first if it is not there in time."""
        try:
            return self._process.wait(timeout_seconds)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()

    def close(self) -> None:
        """Lets go of the pipe of a child that has ended."""
        if self._process.stdin is not None:
            self._process.stdin.close()
