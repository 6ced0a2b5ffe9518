"""Find a run's processes and send them signals.

Processes of `isles up` are read from its log. See `isles.ops.chaos.compose` for compose projects.
"""

import os
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, Protocol

import psutil

from isles.ops.chaos.plan import Role
from isles.ops.chaos.scheduler import Process
from isles.ops.monitor.logs import LogReader
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError

PROCESSES: Final = Path("/proc/self")
ROLE_OF_COMMAND: Final[dict[str, Role]] = {
    "broker": "broker", "outer": "outer", "worker": "worker", "evaluate": "evaluator"
}  # fmt: skip

THAW: Final = ("/bin/sh", "-c", 'read -r _; kill -CONT "$1"', "thaw")
"""Command that waits for EOF on stdin, then sends SIGCONT to the PID given as its argument."""


class Targets(Protocol):
    """The processes of a run."""

    def find(self) -> tuple[Process, ...]:
        """Return the running processes. Raises UsageError if they cannot be determined."""


class FolderTargets:
    """The processes of a running `isles up`, from its log."""

    def __init__(self, folder: RunFolder, regions: Mapping[str, str], relays: Mapping[str, str] | None = None) -> None:
        """Create a finder. `regions` maps workers and relays to regions, and `relays` maps regions to relays.

        Raises UsageError if this system cannot identify processes reliably.
        """
        check_machine()
        self._log = LogReader(folder.log("up"))
        self._broker_log = LogReader(folder.log("broker"))
        self._holders: dict[int, str] = {}
        self._regions = regions
        self._relays = relays or {}
        self._pids: dict[str, int] = {}

    def find(self) -> tuple[Process, ...]:
        for line in self._log.read():
            child, pid = line.get("child"), line.get("pid")
            if line.get("event") == "process.started":
                self._pids.clear()  # `isles up` restarted, so its earlier children are gone
            if line.get("event") == "child.started" and isinstance(child, str) and isinstance(pid, int):
                self._pids[child] = pid
        for line in self._broker_log.read():
            if line.get("event") == "outer.leased":
                self._holders |= dict.fromkeys(line.get("fragments", [0]), str(line.get("outer")))
        found = (self._process(name, pid) for name, pid in self._pids.items())
        return tuple(process for process in found if process is not None)

    def _process(self, name: str, pid: int) -> Process | None:
        arguments = command_line(pid)
        role = role_of(arguments)
        if role == "broker" and name != "broker":
            role = "relay"  # relays also run as `isles broker`
        birth = birth_of(pid)
        if role is None or birth is None:
            return None
        region = self._regions.get(name, "")
        has_relay = role == "worker" and region in self._relays
        return Process(name, role, region, pid, birth, is_merging=name in self._holders.values(), has_relay=has_relay)


def send_signal(process: Process, number: signal.Signals) -> None:
    """Send a signal. Raises UsageError if the process has exited, its PID was reused or permission is denied."""
    birth = birth_of(process.pid)
    if birth is None or (process.birth and birth != process.birth):
        raise UsageError(f"{process.name} (pid {process.pid}) had ended already")
    try:
        os.kill(process.pid, number)
    except ProcessLookupError as error:
        raise UsageError(f"{process.name} (pid {process.pid}) had ended already") from error
    except PermissionError as error:
        raise UsageError(
            f"{process.name} (pid {process.pid}) belongs to another user. Run this as the user that started the run, "
            "or as root for containers."
        ) from error


class ThawGuard:
    """Helper process that thaws a frozen process when the injector closes the guard or dies.

    Without it, the process would stay frozen and keep its store locked. Raises UsageError if the guard cannot start, in
    which case the caller must not freeze the process.
    """

    def __init__(self, process: Process) -> None:
        """Start the guard in its own session, so that it survives signals to the terminal or process group."""
        try:
            self._shell = subprocess.Popen(
                [*THAW, str(process.pid)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        except OSError as error:
            raise UsageError(
                f"{process.name} was not frozen, since nothing could thaw it ({THAW[0]}: {error.strerror})"
            ) from error

    def close(self) -> None:
        """Thaw the process. Idempotent."""
        self._shell.communicate()


def birth_of(pid: int) -> int | None:
    """Return a number that tells a process from others with its PID, or None if it has exited or is a zombie."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        if process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
            return hash(process)  # covers the time since boot, whereas `create_time` changes when the clock is set
    return None


def children_of(pid: int) -> list[int]:
    """Return the IDs of a process's children."""
    with suppress(psutil.Error):
        return [child.pid for child in psutil.Process(pid).children()]
    return []


def command_line(pid: int) -> list[str]:
    """Return a process's arguments, or an empty list if it has exited."""
    with suppress(psutil.Error):
        return list(psutil.Process(pid).cmdline())
    return []


def check_machine() -> None:
    """Raise UsageError if this system has no /proc to identify processes reliably."""
    if not PROCESSES.is_dir():
        raise UsageError(
            f"Fault injection needs Linux: without {PROCESSES}, a signal could reach the wrong process. Use a "
            "container."
        )


def role_of(arguments: list[str]) -> Role | None:
    """Return the role in a command line of the form `... isles ROLE ...`."""
    for program, command in pairwise(arguments):
        if Path(program).name == "isles" and command in ROLE_OF_COMMAND:
            return ROLE_OF_COMMAND[command]
    return None
