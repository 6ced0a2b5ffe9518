"""`--on-event`: run the operator's command for alerts, saved models and the end of the run.

The command's words are fixed at the start. An event reaches it only as JSON on standard input.
"""

import json
import math
import os
import re
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from tempfile import TemporaryFile
from typing import Any, Final

import click
from pydantic import BaseModel

from isles.ops.follow.end_lock import end_lock
from isles.ops.format import printable, seconds_text
from isles.ops.monitor.view import Finding
from isles.ops.processes.child import describe_exit
from isles.ops.processes.child_process import ScriptProcess
from isles.ops.run_dir import RunFolder
from isles.proto.errors import ConfigError
from isles.proto.runtime.clock import Clock

TIMEOUT_SECONDS: Final = {"alert": 60.0, "model.saved": 3600.0, "run.finished": 3600.0}
"""Event -> time after which its command is killed: enough for a message, or for an upload."""
WAITING_MAX: Final = 100
"""Events of one kind that wait for a slow command. Beyond that, the oldest is dropped."""
REPEAT_SECONDS: Final = 600.0
"""An alert is new again after this long without it, so that one that comes and goes does not flood a chat."""
HANGUP_SIGNALS: Final = (signal.SIGHUP, signal.SIGUSR1)
"""Sent by a terminal that closes, and by a scheduler before a job's end. Like SIGTERM, they let a launcher finish."""
POLL_SECONDS: Final = 0.05
OUTPUT_NAME: Final = "on-event"
QUOTED: Final = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*["]""", re.DOTALL)


def split_command(text: str) -> list[str]:
    """Split a command into words as a shell would. Raises ConfigError if it needs a shell."""
    try:
        words = [os.path.expanduser(word) for word in shlex.split(text)]
    except ValueError as error:
        raise ConfigError(f"--on-event cannot be split into words ({error}). Check its quotes.") from error
    if operator := re.search(r"[|&;<>$`]", QUOTED.sub("", text)):
        raise ConfigError(f"--on-event runs no shell, so {operator[0]!r} would not work. Use a script, or sh -c '...'.")
    return words


def parse_command(text: str) -> list[str]:
    """Split a command into words. Raises ConfigError if it cannot be run here."""
    words = split_command(text)
    program = words[0] if words else ""
    if shutil.which(program) is None:
        raise ConfigError(f"--on-event: cannot run {program!r}. Check its path, and that it is executable.")
    return words


class Backlog(BaseModel):
    """The queued events, and a record of those already sent, which a restart must not repeat."""

    waiting: dict[str, list[str]] = {event: [] for event in TIMEOUT_SECONDS}
    """Event -> the JSON of those whose command has not started."""
    alerts: list[tuple[str, str]] = []
    """The name and subject of each alert that is not new."""
    timeline_seq: int | None = None
    """The last entry of the broker's timeline that was read. None skips those from before this start."""


class EventCommand:
    """Runs a command for each event, or nothing if it is empty. Only `finish` blocks.

    Events of one kind take turns. Different kinds do not, so that an upload delays no alert.
    """

    def __init__(
        self,
        words: Sequence[str],
        folder: RunFolder,
        clock: Clock,
        backlog: Backlog | None = None,
        save: Callable[[], None] = lambda: None,
    ) -> None:
        """`save` stores `backlog`. It is called before a command starts, so that no restart runs one again."""
        self.words = words
        self.backlog = backlog or Backlog()
        self._save = save
        self._folder = folder
        self._clock = clock
        self._waiting = self.backlog.waiting
        self._running: dict[str, tuple[ScriptProcess, float]] = {}
        """Event -> its command and the time at which that started."""
        self._alerts_seen_at = dict.fromkeys(self.backlog.alerts, clock.now())
        self._failures: list[str] = []
        self._variables: dict[str, str] = {}
        self._killed: list[ScriptProcess] = []
        """Reaped without waiting, since a command that runs as root or hangs on a disk may not die."""

    def send(self, event: str, **fields: Any) -> None:
        """Queue an event. A later `poll` starts its command."""
        if not self.words:
            return
        if len(waiting := self._waiting[event]) >= WAITING_MAX:
            del waiting[0]
            self._note_failure(event, f"was skipped, because {WAITING_MAX} later events wait")
        timestamp = datetime.fromtimestamp(self._clock.unix(), UTC).isoformat(timespec="seconds")
        common = {"event": event, "timestamp": timestamp, "run_dir": os.path.abspath(self._folder.path)}
        waiting.append(json.dumps(common | fields))

    def send_model(self, path: str, tokens: int | None, *, is_last: bool = False) -> None:
        path = os.path.abspath(path)
        self.send("model.saved", text=f"saved {path}", path=path, tokens=tokens, is_last=is_last)

    def send_alerts(self, findings: Iterable[Finding]) -> None:
        """Queue those of the current findings that are new, or have a new subject."""
        now = self._clock.now()
        self._alerts_seen_at = {key: seen for key, seen in self._alerts_seen_at.items() if now - seen < REPEAT_SECONDS}
        for finding in findings:
            keys = {(finding.name, subject): now for subject in finding.subjects or ("",)}
            if keys.keys() - self._alerts_seen_at.keys():
                self.send("alert", **asdict(finding))
            self._alerts_seen_at |= keys
        self.backlog.alerts = sorted(self._alerts_seen_at)

    @property
    def is_idle(self) -> bool:
        return not self.words or not (self._running or any(self._waiting.values()))

    def poll_running(self) -> bool:
        """Reap and time out commands, and start none. Return whether any still runs."""
        for event, (process, started_at) in list(self._running.items()):
            if process.poll() is not None or self._clock.now() - started_at >= TIMEOUT_SECONDS[event]:
                self._end(event)
        return bool(self._running)

    def poll(self) -> list[str]:
        """Start, reap and time out commands. Return the failures since the last call."""
        self.poll_running()
        for event, waiting in self._waiting.items():
            if self.words and waiting and event not in self._running:
                text = waiting.pop(0)
                self._save()
                self._start(event, text)
        self._killed = [process for process in self._killed if process.poll() is None]
        failures, self._failures = self._failures, []
        return failures

    def finish(self, deadline: float, is_resumed: Callable[[], bool] = lambda: False, /, **fields: Any) -> None:
        """Send `run.finished` and wait for its command, unless the run `is_resumed` by then.

        That may switch this machine off, so the other events go first, for one timeout or until `deadline`.
        """
        if self.words:
            for number in (signal.SIGINT, signal.SIGTERM):
                if signal.getsignal(number) == signal.SIG_IGN:  # since the request to stop; a command would inherit it
                    signal.signal(number, signal.default_int_handler if number == signal.SIGINT else lambda *_: None)
            for number in HANGUP_SIGNALS:
                if signal.getsignal(number) == signal.SIG_DFL:
                    signal.signal(number, lambda *_: None)
            with suppress(OSError):
                click.echo("Waiting for the command of --on-event.", err=True)
            self._drain(min(deadline, self._clock.now() + max(TIMEOUT_SECONDS.values())))
            with end_lock(self._folder) as self._variables:
                if is_resumed():
                    self._note_failure("run.finished", "was skipped, because the run has been started again")
                else:
                    self.send("run.finished", **fields)
                    self._drain(math.inf)

    def _drain(self, deadline: float) -> None:
        try:
            while not self.is_idle and self._clock.now() < deadline:
                for failure in self.poll():
                    with suppress(OSError):
                        click.echo(f"warning: {failure}", err=True)
                time.sleep(POLL_SECONDS)
        finally:
            for event, waiting in self._waiting.items():
                if event in self._running:
                    self._end(event)
                if waiting:
                    waiting.clear()
                    self._note_failure(event, "was skipped, because no time was left")

    def _start(self, event: str, text: str) -> None:
        try:
            self._folder.logs.mkdir(parents=True, exist_ok=True)  # a start that fails leaves no folder
            with TemporaryFile() as stdin:  # writing to a pipe could block
                stdin.write(f"{text}\n".encode())
                stdin.seek(0)
                output = self._folder.errors(OUTPUT_NAME)
                environment = os.environ | self._variables
                process = ScriptProcess(self.words, output=output, environment=environment, stdin=stdin.fileno())
            self._running[event] = process, self._clock.now()
        except (OSError, ConfigError) as error:
            self._note_failure(event, f"could not start ({printable(str(error.__cause__ or error))})")

    def _end(self, event: str) -> None:
        process, started_at = self._running.pop(event)
        if (code := process.poll()) is None:
            process.close()
            self._note_failure(event, f"was killed after {seconds_text(self._clock.now() - started_at)}")
            self._killed.append(process)
        elif code:
            self._note_failure(event, f"failed ({describe_exit(code)})")

    def _note_failure(self, event: str, what: str) -> None:
        text, output = f"the --on-event command for {event} {what}", self._folder.errors(OUTPUT_NAME)
        self._failures.append(f"{text}; see {output}")
        with suppress(OSError), output.open("a", encoding="utf-8") as file:
            file.write(f"isles: {text}\n")
