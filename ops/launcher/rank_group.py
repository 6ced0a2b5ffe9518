"""The ranks of one worker, supervised as one child: they start together, and end together if one fails.

They get the variables of torchrun. torchrun itself would turn every exit code into 1, and leaves its ranks running if
it is killed. Like torchrun, the supervisor hosts their store, because rank 0 would open it on all addresses.
"""

import math
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

lazy from torch.distributed import TCPStore  # type: ignore[attr-defined]

from isles.ops.exit_codes import RESTARTS
from isles.ops.processes.child import describe_exit
from isles.ops.processes.child_process import ChildProcess
from isles.ops.processes.error_events import ErrorReader, ProcessError, has_own_error
from isles.ops.run_dir import RunFolder
from isles.proto.errors import ConfigError, OutOfMemoryError, RestartError, UnreachableError
from isles.proto.observability.logs import make_logger
from isles.workers.learner.settings import RANK_VARIABLE

CAUSE_SECONDS: Final = 5.0
"""Time for the other ranks to exit after an unspecific error. The rank that caused it may be slower to exit."""
REAP_SECONDS: Final = 10.0
LOOPBACK: Final = "127.0.0.1"
LOOPBACK_INTERFACE: Final = "lo0" if sys.platform == "darwin" else "lo"

StartRank = Callable[[Path, Mapping[str, str]], ChildProcess]
"""Starts a process with this output file and these additional variables."""


class RankProcesses:
    """Runs `size` ranks behind the interface of `ChildProcess`. `LOCAL_RANK` counts from `first_local_rank`."""

    def __init__(self, name: str, size: int, start: StartRank, folder: RunFolder, first_local_rank: int = 0) -> None:
        self._folder = folder
        self._names = [name, *(f"{name}.rank{rank}" for rank in range(1, size))]
        self._errors = ErrorReader(folder, name)
        self._ranks: list[ChildProcess] = []
        self._failures: dict[int, int] = {}
        """Rank -> exit code, in order of exit, without the ranks that were killed because of them."""
        self._kill_at = math.inf
        self._is_ending = False
        self._code: int | None = None
        store = _open_store()
        self._store: TCPStore | None = store
        try:
            shared = {
                "WORLD_SIZE": str(size),
                "LOCAL_WORLD_SIZE": str(size),
                "GROUP_RANK": "0",
                "MASTER_ADDR": LOOPBACK,
                "MASTER_PORT": str(store.port),
                "GLOO_SOCKET_IFNAME": LOOPBACK_INTERFACE,
                "NCCL_SOCKET_IFNAME": LOOPBACK_INTERFACE,
                "TORCHELASTIC_RUN_ID": name,  # tells Lightning and others not to start ranks of their own
                "TORCHELASTIC_USE_AGENT_STORE": "True",
            }
            for rank, rank_name in enumerate(self._names):
                own = {"RANK": str(rank), RANK_VARIABLE: str(first_local_rank + rank)}
                self._ranks.append(start(folder.errors(rank_name), shared | own))
        except BaseException:
            self.kill()
            self.wait(REAP_SECONDS)
            self.close()
            raise

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._ranks]

    @property
    def pid(self) -> int:
        return self._ranks[0].pid

    def poll(self) -> int | None:
        """Return None until all ranks have exited, and then the exit code that best explains why."""
        codes, now = [process.poll() for process in self._ranks], time.monotonic()
        if not self._is_ending:
            self._failures |= {rank: code for rank, code in enumerate(codes) if code}
            for code in self._failures.values():
                self._kill_at = min(self._kill_at, now if _is_cause(code) else now + CAUSE_SECONDS)
            if now >= self._kill_at:
                self._is_ending = True
                self.kill()
        if self._code is None and None not in codes:
            self._code = self._report_failure() if self._failures else 0
        return self._code

    def _report_failure(self) -> int:
        """Choose the exit code, and log the error of that rank as the worker's."""
        rank, code = max(self._failures.items(), key=lambda failure: _specificity(failure[1]))
        name, error = self._names[0], ProcessError()
        if has_own_error(code):
            error = self._errors.events().of_rank(rank) or ProcessError(self._folder.last_output(self._names[rank]))
        text = f"rank {rank}: {error.text or describe_exit(code)}" if rank else error.text
        with suppress(ConfigError):  # the disk may be full
            logger = make_logger("worker", name, file=self._folder.log(name))
            logger.error("process.failed", error=error.kind, text=text, rank=rank, is_cause=True)
        return code

    def terminate(self) -> None:
        for process in self._ranks:
            process.terminate()

    def kill(self) -> None:
        for process in self._ranks:
            process.kill()

    def wait(self, timeout_seconds: float) -> None:
        for process in self._ranks:
            process.wait(timeout_seconds)

    def close(self) -> None:
        self._store = None  # it stops listening once it is freed
        for process in self._ranks:
            process.close()


def _open_store() -> TCPStore:
    """Serve the store in which the ranks find each other, on a free loopback port. It authenticates nobody."""
    listener = socket.create_server((LOOPBACK, 0))
    port = listener.getsockname()[1]
    return TCPStore(LOOPBACK, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())


def _is_cause(code: int) -> bool:
    """Whether a rank cannot have got this exit code merely by losing another rank."""
    return code in {-signal.SIGKILL, *RESTARTS}


def _specificity(code: int) -> tuple[bool, ...]:
    is_consequence = code in (UnreachableError.exit_code, -signal.SIGABRT)  # NCCL's watchdog aborts
    return (
        code == OutOfMemoryError.exit_code,
        code == RestartError.exit_code,
        _is_cause(code),
        not is_consequence,
        code < 0,
    )
