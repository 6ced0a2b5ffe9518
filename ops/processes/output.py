"""Pass a supervised process's output on as JSON lines, and pick out its learner ID and its error."""

from __future__ import annotations

import builtins
import inspect
import json
import sys
from collections import deque
from contextlib import suppress
from typing import Final

from isles.ops.monitor.logs import LINE_BEGIN, Line, parse
from isles.ops.processes.activities import START_EVENTS
from isles.ops.processes.pipes import PipeReader
from isles.proto import errors
from isles.proto.observability.disclosure import DataUse
from isles.proto.observability.forwarding import CHARACTERS_KEPT, LogOutbox, Start, logged_text
from isles.proto.observability.logs import Logger
from isles.proto.observability.printed_errors import ERROR_PREFIX, find_error, find_traceback
from isles.proto.run.ids import is_name

LINES_KEPT: Final = 1000
LINE_CHARACTERS_KEPT: Final = 4096
"""The end of the output, which is searched for the error."""
FAILURE_EVENTS: Final = frozenset({"process.failed", "step.hung"})
EXIT_CODES: Final[dict[str, int]] = {
    name: kind.exit_code
    for name, kind in inspect.getmembers(errors, inspect.isclass)
    if issubclass(kind, errors.IslesError)
}
WAITING_EVENTS: Final = frozenset({"run.awaited", "sites.awaited"})
WORKING_EVENTS: Final = frozenset({"learner.joined", "evaluator.ready", "outer.leased", "outer.standing_by"})


class OutputRelay:
    """Reads one process's standard output and error from a pipe, without blocking.

    Its warnings and errors also go to `outbox`. `mark` begins the lines in which it declares its data. `events` is a
    second pipe, into which a script's `Learner` logs, so that nothing that the script prints can mix with an event.
    """

    def __init__(
        self,
        descriptor: int,
        logger: Logger,
        outbox: LogOutbox | None = None,
        mark: str = "",
        events: int | None = None,
    ) -> None:
        self.start = Start(DataUse.UNKNOWN)
        self._outbox = outbox or LogOutbox()
        self._declarations = {f"{mark} {use.name}".encode(): use for use in DataUse if mark}
        # The events come first, so that each declaration before one of them is known by the end of a poll.
        self._pipes = [PipeReader(one) for one in (events, descriptor) if one is not None]
        self._logger = logger
        self._failure: Line = {}
        self._printed: deque[str] = deque(maxlen=LINES_KEPT)
        self.learner = ""
        """The worker's ID, once it has logged under it."""
        self.is_waiting = False
        """Whether the worker waits for another to start the run, or for further sites."""
        self.is_at_work = False
        """Whether the process has everything that it needs to start."""

    @property
    def message(self) -> str:
        """The first error that the process logged, or else the one that it printed, or else its last line."""
        last = self._printed[-1].strip() if self._printed else ""
        return logged_text(self._failure) or find_error(self._printed) or last

    @property
    def traceback(self) -> str:
        """The traceback of the error that the process printed, or an empty string."""
        return find_traceback(self._printed)[-CHARACTERS_KEPT:]

    @property
    def error(self) -> str:
        """The class of the first error that the process logged, or else of a built-in one that it printed."""
        printed = find_error(self._printed).partition(":")[0]
        return str(self._failure.get("error") or (printed if isinstance(vars(builtins).get(printed), type) else ""))

    def exit_code(self, code: int) -> int:
        """Return the code of the logged error in place of `code`, since torchrun turns all of them into 1."""
        return EXIT_CODES.get(self.error, code) if code == 1 else code

    def poll(self, *, is_last: bool = False) -> None:
        """Pass on all complete lines, and with `is_last` also the rest."""
        for pipe in self._pipes:
            for line in pipe.read(is_last=is_last):
                self._relay(line)
        self.start.has_ended = is_last

    def _relay(self, raw: bytes) -> None:
        for words, use in self._declarations.items():
            if raw.endswith(words):  # torchrun may put the rank before it
                self._outbox.declare(self.start, use)
                return
        if (line := parse(raw)) is None:
            self._log_printed(raw)
            return
        if not raw.startswith(b"{"):  # the event has interrupted a line, such as a progress bar
            self._log_printed(raw.rpartition(LINE_BEGIN.encode())[0])
        self._log_event(line)

    def _log_printed(self, raw: bytes) -> None:
        printed = raw.decode(errors="replace").rstrip()
        if text := printed.lstrip():
            self._printed.append(printed[:LINE_CHARACTERS_KEPT])
            if text.removeprefix(ERROR_PREFIX) != self._failure.get("text"):
                self._logger.info("output.printed", text=text)

    def _log_event(self, line: Line) -> None:
        with suppress(OSError):
            sys.stderr.buffer.write(json.dumps(line).encode() + b"\n")
            sys.stderr.buffer.flush()
        self._outbox.add_event(self.start, line)
        if line["event"] in FAILURE_EVENTS and not self._failure:
            self._failure = line
        if line["event"] in START_EVENTS:
            self.is_waiting = line["event"] in WAITING_EVENTS
        self.is_at_work |= line["event"] in WORKING_EVENTS
        source = line.get("source")
        name = str(source.get("name")).partition(".rank")[0] if isinstance(source, dict) else ""
        if line.get("process") == "worker" and name != "worker" and is_name(name):
            self.learner = name
