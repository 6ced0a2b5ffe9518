"""Pick from the children's logs what `isles up` displays: warnings, errors, start-up steps and choices."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from isles.ops.follow.live import LoggedWarning
from isles.ops.format import counted, printable
from isles.ops.monitor.logs import Line, LogReader
from isles.ops.processes.activities import START_EVENTS
from isles.proto.run.record import BUDGET_MAX
from isles.workers.learner.sync.short_run import Batching

READ_BYTES_MAX: Final = 1 << 20
"""Maximum bytes read from one log per poll. A healthy process logs less in the second between polls."""
LEVELS: Final = frozenset({"warning", "error", "critical"})
SHOWN_FIRST: Final = ("text", "reason", "error")
"""Fields that describe a problem, most informative first."""
OWN_FIELDS: Final = frozenset({"timestamp", "level", "process", "id", "source", "event", "traceback", "exception"})
CHARACTERS_MAX: Final = 200
CHOICES_MAX: Final = 1024
"""A few for each worker. A host could send any number."""
DATA_NOTICES_MAX: Final = 20
"""Data warnings that stay in the terminal. Later ones share the line of the other warnings."""
DATA_WARNINGS_KEPT: Final = 4096
"""Texts that are remembered to recognise a repetition."""
NOTICE_CHARACTERS_MAX: Final = 1000
WHOLE_RUN_EVENTS: Final = frozenset(
    {"run.migrated", "data.older_rules", "file.kept", "loop.left", "weights.unconstrained"}
)
"""They concern the whole run, so each is shown once, in full, and stays in the terminal."""


class ChildLogs:
    """Follows the logs of the children."""

    def __init__(self, logs: Mapping[str, Path]) -> None:
        """Start at the current end of each file. `logs` maps process names to files."""
        self._readers = {child: LogReader(path, skips_existing=True) for child, path in logs.items()}
        self.joining: dict[str, str] = {}
        """Process -> the progress of its join, until the reader removes it."""
        self.devices: dict[str, str] = {}
        """Process -> the device that it last reported."""
        self.start_events: list[tuple[str, str]] = []
        """Each process and event that marks a step of its start, until the reader removes them."""
        self.tokens_per_step: dict[str, int] = {}
        """Worker -> the size of its optimizer steps."""
        self.batching: dict[str, Batching] = {}
        """Worker -> the flags that set that size."""
        self.warmup_fraction = 0.0
        """The part of the budget that the warm-up takes, as a worker last stated it."""
        self.step_unit = "tokens"
        """The unit of `tokens_per_step`, which workers state before there is a run record."""
        self.choices: dict[str, str] = {}
        """Each distinct choice that a process has made about its model, device or memory -> its text, in order."""
        self.notices: list[str] = []
        """Lines that stay in the terminal, until the reader removes them."""
        self._num_notices = 0
        self._data_warnings: set[str] = set()
        self._shown_events: set[str] = set()

    def follow(self, child: str, path: Path) -> None:
        """Follow one more file from its current end, unless it is followed already."""
        if child not in self._readers:
            self._readers[child] = LogReader(path, skips_existing=True)

    def poll(self) -> list[LoggedWarning]:
        """Return the warnings and errors since the last call, grouped by process."""
        warnings = []
        for child, reader in self._readers.items():
            for line in reader.read(READ_BYTES_MAX):
                has_room = len(self.choices) < CHOICES_MAX
                if line["event"] in START_EVENTS:
                    self.start_events.append((child, line["event"]))
                if line["event"] == "steps.planned":
                    self._note_steps(child, line)
                elif line["event"] == "device.selected":
                    self.devices[child] = _device_text(line)
                elif line["event"] == "join.progressed":
                    self.joining[child] = str(line.get("text"))
                elif line["event"] in ("model.prepared", "evaluator.moved") and has_room:
                    self.choices[str(line.get("text"))] = str(line.get("text"))
                elif _is_memory_plan(line) and has_room:
                    # A worker that loses the race to start the run plans again, with the free memory of that moment.
                    self.choices.setdefault(f"{child} {line.get('peak_bytes')}", f"{child}: {line.get('text')}")
                elif line["event"] == "data.warning":
                    warnings += self._note_data_warning(child, line)
                elif line["event"] in WHOLE_RUN_EVENTS:
                    self._note_stored_run(line)
                elif (warned := _warned(child, line)) is not None:
                    warnings.append(warned)
        return warnings

    def _note_steps(self, child: str, line: Line) -> None:
        self.step_unit = printable(str(line.get("unit", self.step_unit)))
        if isinstance(warmup := line.get("warmup_fraction"), float) and 0 <= warmup <= 1:
            self.warmup_fraction = warmup
        if size := _size(line, "tokens_per_step"):
            self.tokens_per_step[child] = size
            self.batching[child] = Batching(_size(line, "batch_size") or 1, _size(line, "gradient_accumulation") or 1)

    def _note_stored_run(self, line: Line) -> None:
        if line["event"] not in self._shown_events:
            self._shown_events.add(line["event"])
            text = printable(_shortened(str(line.get("text")), NOTICE_CHARACTERS_MAX))
            self.notices.append(f"warning: {text}" if line.get("level") in LEVELS else text)

    def _note_data_warning(self, child: str, line: Line) -> list[LoggedWarning]:
        """Show each text once for all workers. `isles up` has printed those of a worker's start itself."""
        text = _shortened(str(line.get("text")), NOTICE_CHARACTERS_MAX)
        if text in self._data_warnings:
            return []
        if len(self._data_warnings) < DATA_WARNINGS_KEPT:
            self._data_warnings.add(text)
        if not line.get("during_training"):
            return []
        if self._num_notices >= DATA_NOTICES_MAX:
            return [LoggedWarning(child, "warning", _text(line))]
        self._num_notices += 1
        self.notices.append(f"warning of {child}: {printable(text)}")
        return []


def _is_memory_plan(line: Line) -> bool:
    """Return whether a line has a plan to show. A private host sends the event without its text."""
    return line["event"] == "memory.planned" and line.get("level") == "info" and "text" in line


def _size(line: Line, name: str) -> int | None:
    size = line.get(name)
    return size if isinstance(size, int) and 0 < size <= BUDGET_MAX else None


def _device_text(line: Line) -> str:
    device, threads = line.get("device"), line.get("threads")
    detail = counted(threads, "thread") if device == "cpu" and isinstance(threads, int) else line.get("name")
    return f"{device} ({detail})"


def _warned(child: str, line: Line) -> LoggedWarning | None:
    if line["event"] == "steps.few":  # `isles up` prints this itself, once for all workers
        return None
    if line["event"] in ("remote.logged", "remote.crashed"):  # the broker only forwards these
        child, line = printable(str(line.get("child"))), {**line, "event": str(line.get("name") or line["event"])}
    level = line.get("level")
    return LoggedWarning(child, level, _text(line)) if isinstance(level, str) and level in LEVELS else None


def _text(entry: Line) -> str:
    event = entry["event"]
    detail = next((str(entry[name]) for name in SHOWN_FIRST if entry.get(name)), "")
    if not detail:
        detail = ", ".join(f"{name} {value}" for name, value in entry.items() if name not in OWN_FIELDS)
    return _shortened(f"{event}: {detail}" if detail else event, CHARACTERS_MAX)


def _shortened(text: str, length: int) -> str:
    text = " ".join(text.split())
    return text if len(text) <= length else text[: length - 1] + "…"
