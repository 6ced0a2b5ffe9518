"""Parse log lines into records, and select records by region, learner, event and level."""

import json
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any, Final

from isles.ops.monitor.logs import LINE_BEGIN, unix_of
from isles.proto.runtime.advice import PARTS_FIELD

LEVELS: Final = ("debug", "info", "warning", "error")
HEADER_FIELDS: Final = ("timestamp", "level", "process", "event")
COLOUR: Final = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
PREFIX: Final = re.compile(r"([\w.-]+) +\||\[(\S+/\S+)\]")
"""The prefix that Compose or kubectl adds to each log line of a container."""


@dataclass(frozen=True)
class Record:
    """One event, with the name, region and host of the process that logged it."""

    unix: float
    level: str
    event: str
    name: str
    fields: Mapping[str, Any]
    region: str = ""
    host: str = ""
    """Empty under Compose, where names are unique and a container's host name changes when it is recreated."""
    process: str = ""
    line: str = ""
    """The text that the record was parsed from."""
    is_unnamed: bool = False
    """Whether it is of a worker that has no ID yet."""

    @property
    def subject(self) -> str:
        """The learner or other client that the event is about."""
        return str(self.fields.get("learner") or self.fields.get("id") or self.name)

    def attributed(self) -> Record:
        """Put a forwarded line under its writer's name. It keeps its event, so nothing takes it for a local one."""
        if self.event not in ("remote.logged", "remote.crashed"):
            return self
        fields = {key: value for key, value in self.fields.items() if key not in ("child", "key", "name")}
        if self.event == "remote.logged":
            fields["text"] = f"{self.fields.get('name')}: {fields.get('text')}"
        return replace(self, name=str(self.fields.get("child")), region="", host="", fields=fields)


Item = Record | str | None
"""A record, a foreign line, or None when the input is idle."""


def container_of(text: str) -> str:
    """Return the container that a line's prefix names, or an empty string."""
    found = PREFIX.match(COLOUR.sub("", text))
    return "" if found is None else found[1] or found[2]


def parse_record(text: str) -> Record | None:
    """Parse a line, which may have a prefix from Docker, kubectl or srun. Return None if isles did not write it."""
    for start in {text.find("{"), text.rfind(LINE_BEGIN)} - {-1}:
        with suppress(ValueError, RecursionError):
            line, _ = json.JSONDecoder().raw_decode(text, start)
            if all(isinstance(line.get(key), str) for key in HEADER_FIELDS) and line["level"] in LEVELS:
                return _record_of(line, text, prefix=text[:start]).attributed()
    return None


def _record_of(line: dict[str, Any], text: str, prefix: str) -> Record:
    source = line["source"] if isinstance(line.get("source"), dict) else {}
    fields = {key: value for key, value in line.items() if key not in (*HEADER_FIELDS, "source", PARTS_FIELD)}
    own_id = None if "role" in fields else fields.pop("id", None)  # next to `role`, `id` names a client
    name = str(source.get("name") or own_id or line["process"])
    service, is_compose, _ = COLOUR.sub("", prefix).partition("|")
    is_unnamed = source.get("name") == "worker"
    if (name == line["process"] or is_unnamed) and is_compose:
        name = service.strip() or name
        if is_unnamed:  # its replica's number could be mistaken for another learner's ID
            name = re.sub(r"-\d+$", "", name)
    region, host = (str(source.get(key) or "") for key in ("region", "host"))
    host = "" if is_compose else host
    unix = unix_of(line)
    return Record(unix, line["level"], line["event"], name, fields, region, host, line["process"], text, is_unnamed)


@dataclass
class Selection:
    """A filter for records. An empty collection of shell-style patterns matches everything."""

    regions: Collection[str] = ()
    learners: Collection[str] = ()
    events: Collection[str] = ()
    level: str = "info"
    since_unix: float = 0.0
    _region_of: dict[str, str] = field(default_factory=dict)
    """The regions seen so far, by client. Most broker events name only the learner."""

    def accepts(self, record: Record) -> bool:
        """Return whether to show a record. Call it for every record, in order."""
        if record.region:
            self._region_of[record.name] = record.region
        if region := record.fields.get("region"):
            self._region_of[record.subject] = str(region)
        return (
            record.unix >= self.since_unix
            and LEVELS.index(record.level) >= LEVELS.index(self.level)
            and _matches(record.event, self.events)
            and _matches(record.subject, self.learners)
            and _matches(self._region_of.get(record.subject, record.region), self.regions)
        )


def _matches(value: str, patterns: Collection[str]) -> bool:
    return not patterns or any(fnmatchcase(value, pattern) for pattern in patterns)
