"""Append a host's logs to the run folder. The host is not trusted with file names, identities or control codes."""

import json
import re
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from isles.ops.format import printable
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.messages import JOURNAL_NUMBER, AgentReport, Cursor
from isles.ops.run_dir import RunFolder
from isles.proto.observability import rotation
from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.tracking.journal import journal_text, parse_journal
from isles.workers.tracking.used_files import journal_in

OTHERS_EVENTS: Final = re.compile(r"(child|host|relay|fault)\.|run\.(finished|stopping)|contribution\.(kept|forwarded)")
"""Events of the launcher and of relays, on which `isles tail` and `isles check` act whichever file they are in."""
REMOVED_SUFFIX: Final = ".removed"
"""Replaces the suffix of a cursor file when the host's key is revoked. The host may be added again."""
COLOUR: Final = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


def cursor_file(folder: RunFolder, worker: str) -> Path:
    """Return the file that holds a host's log position. It also marks the worker's key as a host's."""
    return folder.path / "hosts" / f"{worker}.json"


class LogSink:
    """Writes one worker's log files, and remembers across starts how much of them has arrived."""

    def __init__(self, folder: RunFolder, host: Host) -> None:
        self._folder, self._host = folder, host
        self._file = cursor_file(folder, host.worker)
        self.cursor = Cursor()
        for path in (self._file.with_suffix(REMOVED_SUFFIX), self._file):
            with suppress(OSError, ValidationError):
                self.cursor = Cursor.model_validate_json(path.read_bytes())
        self._file.parent.mkdir(exist_ok=True)
        atomic_write(self._file, self.cursor.model_dump_json())

    def append(self, report: AgentReport, num_ranks: int) -> None:
        """Store a report's logs. They are dropped if the disk is full, as a local process drops its own."""
        if report.cursor == self.cursor:
            return
        self.cursor, name = report.cursor, self._host.worker
        paths = [self._folder.log(name), self._folder.errors(name)]
        paths += [self._folder.errors(f"{name}.rank{rank}") for rank in range(1, num_ranks)]
        with suppress(OSError):
            # The position comes first: after a crash, `isles check` tolerates missing lines, but not repeated ones.
            atomic_write(self._file, self.cursor.model_dump_json(), is_durable=False)
            for number, path in enumerate(paths):
                if text := report.logs.get(number):
                    lines = (self._clean(line, is_structured=number == 0) for line in re.split(r"[\r\n]+", text))
                    rotation.append(path, "".join(f"{line}\n" for line in lines if line).encode())
            if text := journal_text(parse_journal(report.logs.get(JOURNAL_NUMBER, ""))):
                rotation.append(journal_in(self._folder.logs), text.encode())

    def _clean(self, line: str, *, is_structured: bool) -> str:
        with suppress(ValueError, RecursionError):
            record = json.loads(line)
            if isinstance(record, dict) and isinstance(record.get("event"), str):
                return "" if OTHERS_EVENTS.match(record["event"]) else self._as_own(record)
        if is_structured:
            return ""
        text = printable(COLOUR.sub("", line).expandtabs())
        # `isles tail` also finds a record in the middle of a line.
        return text.replace("{", "(") if re.search(r'"event"|\\u00', text) else text

    def _as_own(self, record: dict[str, Any]) -> str:
        """Attribute a record to this worker, whatever it claims."""
        host, record = self._host, _printable(record)
        run = record["source"].get("run") if isinstance(record.get("source"), dict) else None
        record |= {key: host.worker for key in ("id", "learner") if key in record}
        record |= {"region": host.region} if "region" in record else {}
        record["process"] = "worker"
        record["source"] = {"name": host.worker, "region": host.region, "run": run, "host": host.address}
        return "{" + json.dumps(record)[1:].replace('{"timestamp":', '{ "timestamp":')  # no nested line beginning


def _printable(value: Any, key: str = "") -> Any:
    if isinstance(value, str):
        return "\n".join(map(printable, value.split("\n"))) if key == "exception" else printable(value)
    if isinstance(value, dict):
        return {printable(name): _printable(item, name) for name, item in value.items()}
    return [_printable(item) for item in value] if isinstance(value, list) else value
