"""Pick the error that has ended a process from the events of its ranks and helper programs."""

import signal
from typing import Final, NamedTuple

from isles.ops.monitor.logs import Line, LogReader
from isles.ops.run_dir import RunFolder
from isles.proto import errors
from isles.proto.config.credentials import redact
from isles.proto.observability.forwarding import CHARACTERS_KEPT, logged_text
from isles.proto.runtime.advice import filtered, truncated

FAILURE_EVENTS: Final = frozenset({"process.failed", "step.hung"})
WRAPPERS: Final = frozenset(
    {"ChildFailedError", "CalledProcessError", "ProcessRaisedException", "ProcessExitedException"}
)
"""With these, torchrun, `subprocess` and `torch.multiprocessing` only say that another process has failed."""
RANKS_MAX: Final = 1024
"""A host could name any number of them."""


class ProcessError(NamedTuple):
    """Why a process has failed."""

    text: str = ""
    kind: str = ""
    """The name of the exception's class; empty if it has logged none."""
    traceback: str = ""


class ErrorEvents:
    """The errors of one start. A rank's last error counts, because a script may outlive that of a helper program."""

    def __init__(self) -> None:
        self._by_rank: dict[str, ProcessError] = {}

    def add(self, line: Line) -> None:
        if line["event"] not in FAILURE_EVENTS:
            return
        error, rank = _error_of(line), str(line.get("rank", 0))
        if line.get("is_cause"):
            self._by_rank.clear()
        if not (error.kind in WRAPPERS and self._by_rank) and len(self._by_rank) < RANKS_MAX:
            self._by_rank.pop(rank, None)
            self._by_rank[rank] = error

    def first(self) -> ProcessError | None:
        """Return the error of the rank that failed first, since the others fail for the lack of it."""
        return next(iter(self._by_rank.values()), None)

    def of_rank(self, rank: int) -> ProcessError | None:
        return self._by_rank.get(str(rank))


class ErrorReader:
    """Reads the errors of one start from a child's log in a run folder. Create it before that start."""

    def __init__(self, folder: RunFolder, child: str) -> None:
        self._folder, self._child = folder, child
        self._log = LogReader(folder.log(child), skips_existing=True)

    def events(self) -> ErrorEvents:
        """Return the errors of a child that has exited. Call it once."""
        events = ErrorEvents()
        for line in self._log.stream():
            events.add(line)
        return events

    def error(self) -> ProcessError:
        """Return the first of `events`, or else the child's last words."""
        return self.events().first() or ProcessError(self._folder.last_output(self._child))


def has_own_error(code: int) -> bool:
    """Return whether a process with this exit code has failed by itself. torch may abort after an exception."""
    return code > 0 or code == -signal.SIGABRT


def _error_of(line: Line) -> ProcessError:
    kind = str(line.get("error") or "")[:CHARACTERS_KEPT]
    text = filtered(truncated(logged_text(line), CHARACTERS_KEPT), lambda part: redact(part.replace("\n", " ")))
    if kind not in text and kind != SystemExit.__name__ and not hasattr(errors, kind):
        text = f"{kind}: " + text  # the text of a KeyError means nothing by itself
    return ProcessError(text, kind, str(line.get("exception") or "")[-CHARACTERS_KEPT:])
