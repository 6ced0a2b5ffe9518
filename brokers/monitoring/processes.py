"""Keep what supervisors report about their processes, which may fail before they ever join. Pure."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from pydantic import TypeAdapter, ValidationError

from isles.brokers.base.events import Log
from isles.brokers.store.index import Index
from isles.proto.errors import printable
from isles.proto.messages import PROCESSES_MAX, ProcessInfo, ProcessReport
from isles.proto.runtime.advice import filtered

PROCESSES: Final = "processes"
"""Key of the index value that holds the table."""
TAKEOVER_SECONDS: Final = 10.0
"""Time for another outer to take a lease after one was given up."""
ABSENT_SECONDS: Final = 900.0
"""Time without any outer after which none is expected to return by itself. It is the stall timeout of `isles up`."""
_TABLE: Final = TypeAdapter(dict[str, ProcessInfo])


class Processes:
    """The last report of each supervisor. Changes are stored, and mere heartbeats are not."""

    def __init__(self, index: Index) -> None:
        self._index = index
        try:
            self._table = _TABLE.validate_json(index.value(PROCESSES) or b"{}")
        except ValidationError:  # training does not need it
            self._table = {}

    def infos(self) -> tuple[ProcessInfo, ...]:
        """Return the workers and evaluators."""
        return tuple(one for one in self._table.values() if one.report.role != "outer")

    def outers(self) -> tuple[ProcessInfo, ...]:
        return tuple(one for one in self._table.values() if one.report.role == "outer")

    def given_up_sites(self, site_of: Callable[[str], str]) -> set[str]:
        """Return the sites whose last worker to report was given up. `site_of` maps a learner to its site."""
        states = {}
        for name, one in sorted(self._table.items(), key=lambda item: item[1].seen_unix):
            if (report := one.report).role == "worker":
                states[site_of(report.learner) if report.learner else name.rpartition("/")[0]] = report.state
        return {site for site, state in states.items() if state == "abandoned"}

    def outer_failure(self, unleased_seconds: float, unix: float) -> ProcessInfo | None:
        """Return why the run has no outer and will get none, given the time since an outer last held a lease."""
        if unleased_seconds < TAKEOVER_SECONDS:
            return None
        last = max(self.outers(), key=lambda one: one.seen_unix, default=None)
        if last is not None and last.report.state == "abandoned":
            return last
        if unleased_seconds < ABSENT_SECONDS:
            return None
        merged_unix = max((head.committed_unix for head in self._index.heads()), default=unix)
        text = f"no outer has worked for {ABSENT_SECONDS:g} s. Start one, or check its log"
        absent = ProcessReport(role="outer", state="abandoned", text=text)
        is_overdue = unix - merged_unix >= ABSENT_SECONDS  # there are no leases before the run begins
        return ProcessInfo(report=absent, started_unix=merged_unix, seen_unix=merged_unix) if is_overdue else None

    def record(self, key_name: str, supervisor: str, report: ProcessReport, unix: float) -> list[Log]:
        """Record a report. Call inside an index transaction."""
        name, unix = f"{key_name}/{supervisor}", max(0.0, unix)
        if name not in self._table:  # its key changes with its route, and no other client knows its random ID
            name = next((known for known in self._table if known.endswith(f"/{supervisor}")), name)
        before = self._table.get(name)
        if before is not None and before.report.state != "running":
            # Its last report is final, except for a text that was held until the data was known to be shared.
            if report.changed(text=before.report.text) == before.report != report:
                self._table[name] = before.changed(report=report)
                self._save()
            return []
        self._table[name] = ProcessInfo(
            report=report, started_unix=before.started_unix if before else unix, seen_unix=unix
        )
        if before is not None and before.report == report:
            return []
        if len(self._table) > PROCESSES_MAX:
            self._evict()
        self._save()
        if report.state != "abandoned":
            return []
        text = filtered(report.text, printable)
        fields = {"child": report.name, "region": report.region, "code": report.code, "text": text}
        return [Log("warning", "child.abandoned", fields)]

    def _save(self) -> None:
        self._index.put_value(PROCESSES, _TABLE.dump_json(self._table, exclude_defaults=True))

    def _evict(self) -> None:
        """Forget the oldest entry of the key with the most, so that one key cannot crowd out the others."""
        [(key_name, _)] = Counter(name.rpartition("/")[0] for name in self._table).most_common(1)
        own = {name: info for name, info in self._table.items() if name.rpartition("/")[0] == key_name}
        del self._table[min(own, key=lambda name: (own[name].report.state == "abandoned", own[name].seen_unix))]
