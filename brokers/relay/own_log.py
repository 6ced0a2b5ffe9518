"""Queue a relay's own warnings, errors and crashes for its home broker."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from isles.proto.errors import RefusedError
from isles.proto.messages import LogLine
from isles.proto.observability.disclosure import UNCLEAN_TEXT, DataUse
from isles.proto.observability.forwarding import LocalText, LogOutbox, Start
from isles.proto.observability.logs import Logger

CRASH_NAME: Final = "last-crash"
"""In the relay's folder, until it stops cleanly. Empty, or the class and the text of the error that ended it."""


class ForwardingLogger:
    """Wraps the relay's logger. Use it only in the thread of the state machine."""

    def __init__(self, logger: Logger) -> None:
        self.local, self.outbox, self._start = logger, LogOutbox(os.environ), Start(DataUse.AS_RUN)
        self.debug, self.info = logger.debug, logger.info

    def warning(self, event: str, **fields: Any) -> None:
        self.local.warning(event, **fields)
        self.outbox.add_event(self._start, {**fields, "level": "warning", "event": event})

    def error(self, event: str, **fields: Any) -> None:
        self.local.error(event, **fields)
        self.outbox.add_event(self._start, {**fields, "level": "error", "event": event})

    @contextmanager
    def reporting_crashes(self, folder: Path) -> Iterator[None]:
        """Queue the crash of the last start, and leave that of this one to the next, as a relay has no supervisor."""
        path = folder / CRASH_NAME
        with suppress(OSError):
            error, _, text = path.read_text("utf-8", "replace").partition("\n")
            crash = LocalText(self._start, text if error else UNCLEAN_TEXT, error)
            self.outbox.add(LogLine(level="error", event="process.failed", is_crash=True), crash)
        with suppress(OSError):
            path.write_bytes(b"")
        try:
            yield
        except Exception as failure:
            with suppress(OSError):
                path.write_text(f"{type(failure).__name__}\n{failure}", "utf-8", "replace")
                if isinstance(failure, RefusedError):  # as for each new run, of which home knows
                    path.unlink()
            raise
        with suppress(OSError):
            path.unlink()
