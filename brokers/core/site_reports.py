"""Store the workers' validations: the newest of each site, and a history among the other reports. Pure.

With shared data, all workers form one site, whose name is empty.
"""

from collections.abc import Sequence
from typing import Final

from pydantic import TypeAdapter, ValidationError

from isles.brokers.core.undone import is_undone
from isles.brokers.store.index import Index
from isles.proto.messages import HEADER_BYTES_MAX, LOSS_METRIC, Error, Report, ReportInfo, SiteInfo
from isles.proto.observability.validation import SITE_REPORT_NAME
from isles.proto.run.record import RunRecord

NEWEST_KEY: Final = "site_validation"
"""Prefix of the index values that hold each site's newest report."""
TABLE_KEY: Final = "site_table"
"""The index value with the sites as the status last showed them, for readers of a store without a broker."""
HISTORY_SECONDS_MIN: Final = 1.0
"""A site adds at most one report to the history in each such period, except for the final model or other metrics."""
STATUS_BYTES_MAX: Final = HEADER_BYTES_MAX // 8
"""Size limit for the validations in one status: about 4,000 sites with a few metrics each."""

_TABLE: Final = TypeAdapter(tuple[SiteInfo, ...])


class SiteReports:
    """Each site's newest validation. The next one replaces it, so it needs no quota."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._newest: dict[str, tuple[ReportInfo | None, int]] = {}
        """Site -> its newest report and the stored size of that."""
        self._added_at: dict[str, float] = {}
        self._table: tuple[SiteInfo, ...] = ()

    def describe(
        self, message: Report, *, site: str, reporter: str, unix: float, num_trained: int
    ) -> ReportInfo | Error:
        """Check a worker's report, and complete it from what the broker knows. `num_trained` counts fragments."""
        if not message.metrics or not all(name and name.isprintable() for name in message.metrics):
            return Error(code="bad-message", text="A site's report needs at least one metric, with a printable name.")
        fragments = [head.fragment for head in self._index.heads()]
        versions = message.versions
        found = [self._index.version(fragment, versions[fragment]) for fragment in fragments if fragment in versions]
        if sorted(versions) != sorted(fragments) or None in found:
            return Error(code="not-found", text="A site's report must name an existing version of every fragment.")
        return ReportInfo(
            seq=0,
            name=SITE_REPORT_NAME,
            value=message.metrics.get(LOSS_METRIC) or 0.0,
            versions=versions,
            tokens=sum(info.tokens_total for info in found if info and info.fragment < num_trained) / num_trained,
            reporter=reporter,
            unix=unix,
            site=site,
            metrics=message.metrics,
        )

    def is_news(self, report: ReportInfo) -> bool:
        """Return False for a repetition, and for a report of older versions than the site's newest."""
        newest, _ = self._load(report.site)
        if newest is None:
            return True
        if report.versions == newest.versions:  # with shared data, every worker may validate the final model
            return report.metrics != newest.metrics if report.site else _adds_metrics(report, newest)
        return sum(report.versions.values()) >= sum(newest.versions.values())

    def reporter(self, site: str) -> str:
        """Return the worker that sent the site's newest report, or an empty string."""
        newest, _ = self._load(site)
        return newest.reporter if newest else ""

    def put(self, report: ReportInfo, now: float, *, is_final: bool) -> bool:
        """Store a site's newest report. Return whether the history may take it too."""
        before, _ = self._load(report.site)
        stored = report.model_dump_json().encode()
        self._index.put_value(f"{NEWEST_KEY}/{report.site}", stored)
        self._newest[report.site] = report, len(stored)
        is_first_final = is_final and (before is None or before.versions != report.versions)
        added_at = self._added_at.get(report.site)
        is_recent = added_at is not None and now - added_at < HISTORY_SECONDS_MIN
        if is_recent and before is not None and not (is_first_final or _adds_metrics(report, before)):
            return False
        self._added_at[report.site] = now
        return True

    def added_to(self, sites: Sequence[SiteInfo], record: RunRecord | None) -> tuple[SiteInfo, ...]:
        """Return the sites with their newest validations, unless a rollback has undone those."""
        completed, num_bytes = [], 0
        for site in sites:
            report, size = self._load(site.site)
            num_bytes += size
            is_shown = report is not None and num_bytes <= STATUS_BYTES_MAX and not is_undone(report, record)
            completed.append(site.changed(validation=report if is_shown else None))
        return tuple(completed)

    def save_table(self, sites: tuple[SiteInfo, ...]) -> None:
        """Store the sites for `stored_table`, since their shares depend on the broker's settings."""
        if sites != self._table:
            self._index.put_value(TABLE_KEY, _TABLE.dump_json(sites))
            self._table = sites

    def stored_table(self, record: RunRecord | None) -> tuple[SiteInfo, ...]:
        """Return the sites of a run that has no broker, with their validations."""
        sites = _TABLE.validate_json(self._index.value(TABLE_KEY) or b"[]")
        return self.added_to([site.changed(num_live=0) for site in sites], record)

    def _load(self, site: str) -> tuple[ReportInfo | None, int]:
        if site not in self._newest:
            stored = self._index.value(f"{NEWEST_KEY}/{site}") or b""
            try:
                self._newest[site] = ReportInfo.model_validate_json(stored), len(stored)
            except ValidationError:  # there is none, or it is damaged until the next report replaces it
                self._newest[site] = None, 0
        return self._newest[site]


def _adds_metrics(report: ReportInfo, earlier: ReportInfo) -> bool:
    return not report.metrics.keys() <= earlier.metrics.keys()
