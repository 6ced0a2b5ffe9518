"""The Compose service `progress`: print as plain text what the other services send for a person."""

import socket
import time
from collections import defaultdict, deque
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

import click

from isles.ops.format import printable
from isles.ops.processes.foreground import REGION_SENTENCES, SENTENCES
from isles.ops.tail.printer import Printer, details
from isles.ops.tail.records import Record, parse_record

WAIT_SECONDS: Final = 1.0
"""Longest wait for a sender, and so the longest delay of a summary of repeats."""
MESSAGE_BYTES_MAX: Final = 1 << 16
ECHO_SECONDS: Final = 30.0
"""A warning whose text another role repeats within this time is not printed, as in the follower's alerts."""
WARNINGS_KEPT: Final = 100
"""After more than these, an echo is merely printed."""


class PlainPrinter(Printer):
    """Prints sentences. Like the tail, it folds repeated warnings and a region's steps, but never an error."""

    def __init__(self) -> None:
        super().__init__(should_fold=True)
        self._warned: deque[Record] = deque(maxlen=WARNINGS_KEPT)

    def show(self, message: str) -> None:
        record = parse_record(message)
        if record is None:
            for line in message.splitlines():
                click.echo(printable(line))
        elif record.level == "error" or (record.level == "info" and record.event != "learner.progressed"):
            self._warned.append(record)
            self._print(record)
        elif not self._is_echo(record):
            self.add(record)

    def _is_echo(self, record: Record) -> bool:
        text = str(record.fields.get("text") or "").rstrip(". ")
        recent = (
            one for one in self._warned if one.process != record.process and record.unix - one.unix < ECHO_SECONDS
        )
        if text and any(text in str(one.fields.get("text")) for one in recent):
            return True
        self._warned.append(record)
        return False

    def _print(self, record: Record) -> None:
        name = f"a worker of region {record.region}" if record.is_unnamed and record.region else record.name
        name = "outer" if record.process == "outer" else name  # whose own name is random
        sentence = (SENTENCES | REGION_SENTENCES).get(record.event, "").format_map(defaultdict(str, record.fields))
        text = " ".join(str(record.fields[key]) for key in ("text", "remedy") if record.fields.get(key)) or sentence
        if record.level != "info":
            writer = "" if record.event == "run.alerted" else f" of {name}"
            text = f"{record.level}{writer}: {text or f'{record.event} {details(record, name)}'}"
        elif sentence:
            text = f"{name}: {sentence}"
        click.echo(f"{time.strftime('%X')}  {printable(' '.join(text.split()))}")


def serve(path: Path) -> NoReturn:
    """Print the messages that arrive at the socket `path`, until the container is stopped."""
    printer = PlainPrinter()
    with socket.socket(socket.AF_UNIX) as listener:
        path.unlink(missing_ok=True)
        listener.bind(str(path.resolve()))
        listener.listen(socket.SOMAXCONN)
        listener.settimeout(WAIT_SECONDS)
        while True:
            with suppress(TimeoutError), listener.accept()[0] as connection, connection.makefile("rb") as stream:
                connection.settimeout(WAIT_SECONDS)
                printer.show(stream.read(MESSAGE_BYTES_MAX).decode(errors="replace"))
            printer.pass_time(time.time())
