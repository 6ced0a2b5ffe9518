"""Pass a supervised process's output on as JSON lines, and pick out its learner ID and its error."""

import inspect
import json
import sys
from collections import deque
from contextlib import suppress
from typing import Final

from isles.ops.monitor.logs import LINE_BEGIN, Line, parse
from isles.ops.processes.activities import START_EVENTS
from isles.ops.processes.error_events import ErrorEvents, ProcessError
from isles.ops.processes.pipes import PipeReader
from isles.proto import errors
from isles.proto.observability.disclosure import DataUse
from isles.proto.observability.forwarding import LogOutbox, Start
from isles.proto.observability.logs import Logger
from isles.proto.observability.printed_errors import ERROR_PREFIX, last_words
from isles.proto.run.ids import is_name

LINES_KEPT: Final = 1000
LINE_CHARACTERS_KEPT: Final = 4096
"""The end of the output, which is searched for the last words."""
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
        self._errors = ErrorEvents()
        self._is_script = events is not None
        self._printed: deque[str] = deque(maxlen=LINES_KEPT)
        self.learner = ""
        """The worker's ID, once it has logged under it."""
        self.is_waiting = False
        """Whether the worker waits for another to start the run, or for further sites."""
        self.is_at_work = False
        """Whether the process has everything that it needs to start."""

    @property
    def error(self) -> ProcessError:
        """The error that the process logged, or else its last words."""
        return self._errors.first() or ProcessError(last_words(self._printed))

    def exit_code(self, code: int) -> int:
        """Return the code of a command's error in place of `code`, since torchrun turns all of them into 1."""
        return EXIT_CODES.get(self.error.kind, code) if code == 1 and not self._is_script else code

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
            if (logged := self._errors.first()) is None or text != ERROR_PREFIX + logged.text:
                self._logger.info("output.printed", text=text)

    def _log_event(self, line: Line) -> None:
        with suppress(OSError):
            sys.stderr.buffer.write(json.dumps(line).encode() + b"\n")
            sys.stderr.buffer.flush()
        self._outbox.add_event(self.start, line)
        self._errors.add(line)
        if line["event"] in START_EVENTS:
            self.is_waiting = line["event"] in WAITING_EVENTS
        self.is_at_work |= line["event"] in WORKING_EVENTS
        source = line.get("source")
        name = str(source.get("name")).partition(".rank")[0] if isinstance(source, dict) else ""
        if line.get("process") == "worker" and name != "worker" and is_name(name):
            self.learner = name
