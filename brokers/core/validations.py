"""Follow the validation loss of a run: its best value, and whether early stopping is due. Pure.

A validation is one report of the evaluator. In a run whose sites validate, it is one report of every live site instead.
Validations that a rollback has undone do not count, and the wait for an improvement begins anew after a rollback.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from pydantic import Field

from isles.brokers.monitoring.site_reports import SiteReports
from isles.brokers.monitoring.status import all_reports
from isles.brokers.store.index import DamagedEntryError, Index
from isles.brokers.store.sql.encoding import decode, encode
from isles.proto.messages import BestValidation, Part, ReportInfo, SiteInfo
from isles.proto.observability.site_mean import mean_loss, site_weights
from isles.proto.observability.validation import EVALUATOR, losses_in
from isles.proto.run_record import RunRecord

STANDING: Final = "validation_standing"
"""Key of the index value that holds a `Standing`."""


class Standing(Part):
    """The result of the validations so far. It is stored, so that a restart does not read all reports again."""

    patience: int = 0
    num_rollbacks: int = 0
    last_seq: int = 0
    """The report that completed the last validation."""
    last_round: int = -1
    has_sites: bool = False
    best: BestValidation | None = None
    best_losses: dict[str, float] = Field(default_factory=dict)
    """Site -> its loss in the best validation."""
    num_without_improvement: int = 0


class Validations:
    """Reads the reports in an index. `patience` is the broker's setting; None keeps the stored one."""

    def __init__(self, index: Index, patience: int | None = None) -> None:
        self._index = index
        self._stored = self._standing = _stored_standing(index)
        if patience is not None:
            count = min(self._standing.num_without_improvement, patience or math.inf)
            self._standing = self._standing.changed(patience=patience, num_without_improvement=count)
        self._read_seq = self._standing.last_seq
        self._waiting: dict[str, ReportInfo] = {}
        """Site -> its report for the next validation."""
        self._known = set(self._standing.best_losses)
        """The sites that validate."""

    @property
    def patience(self) -> int:
        return self._standing.patience

    @property
    def best(self) -> BestValidation | None:
        return self._standing.best

    @property
    def is_patience_spent(self) -> bool:
        return 0 < self.patience <= self._standing.num_without_improvement

    def read(self, record: RunRecord, sites: Sequence[SiteInfo]) -> None:
        """Take in the reports that were stored since the last call."""
        if self._standing.num_rollbacks != len(record.rollbacks):
            self._standing = Standing(patience=self.patience, num_rollbacks=len(record.rollbacks))
            self._read_seq = 0
        weights = {EVALUATOR: 1.0, **site_weights(sites)}
        live = {site.site for site in sites if site.num_live and not site.retired}
        with suppress(DamagedEntryError):  # training does not need the reports, and `isles check` names the entry
            for report in all_reports(self._index, record, self._read_seq):
                self._read_seq = report.seq
                is_relevant = bool(report.site) or not self._standing.has_sites
                if is_relevant and report.versions and losses_in(report) and not report.is_undone:
                    self._add(report, record, weights, live)

    def save(self) -> None:
        if self._standing != self._stored:
            self._index.put_value(STANDING, encode(self._standing))
            self._stored = self._standing

    def _add(self, report: ReportInfo, record: RunRecord, weights: Mapping[str, float], live: set[str]) -> None:
        if report.site and not self._standing.has_sites:  # their data is what the run is for, unlike the evaluator's
            self._standing = Standing(patience=self.patience, num_rollbacks=len(record.rollbacks), has_sites=True)
        self._known.add(report.site)
        number, last = record.round_of(report.versions), self._standing.last_round
        if number <= last:  # these weights have been judged
            return
        for site, earlier in list(self._waiting.items()):
            if 2 * record.round_of(earlier.versions) < last + number:  # it came late for the last validation
                del self._waiting[site]
        # Without a live site, as in stored reports, a site's next report completes the validation that it was part of.
        if not live and report.site in self._waiting:
            self._judge(record, weights)
        self._waiting[report.site] = report
        if self._known & (live or weights.keys() - {EVALUATOR}) <= self._waiting.keys():
            self._judge(record, weights)

    def _judge(self, record: RunRecord, weights: Mapping[str, float]) -> None:
        """Complete a validation. Once the patience is spent, it stays so whatever the last validations show."""
        reports = sorted(self._waiting.values(), key=lambda report: record.round_of(report.versions))
        self._waiting = {}
        losses = {site: loss for report in reports for site, loss in losses_in(report).items()}
        standing, oldest = self._standing, reports[0]
        number = record.round_of(oldest.versions)
        count = standing.num_without_improvement
        if (loss := mean_loss(losses, weights)) is not None and _improves(losses, standing.best_losses, weights):
            best = BestValidation(loss=loss, round=number, tokens=oldest.tokens, versions=oldest.versions)
            finite = {site: value for site, value in losses.items() if value is not None}
            standing, count = standing.changed(best=best, best_losses=finite), 0
        elif number > (record.last_rollback.at_round if record.last_rollback else 0):
            count += 1
        self._standing = standing.changed(
            last_seq=max(report.seq for report in reports),
            last_round=record.round_of(reports[-1].versions),
            num_without_improvement=self.patience if self.is_patience_spent else count,
        )


def stored_validations(index: Index, record: RunRecord | None) -> Validations:
    """Judge the reports of a run that may have no broker. Writes nothing."""
    validations = Validations(index)
    if record is not None:
        validations.read(record, SiteReports(index).stored_table(record))
    return validations


def _stored_standing(index: Index) -> Standing:
    try:
        return decode(Standing, index.value(STANDING) or b"", "the best validation")
    except DamagedEntryError:  # there is none, or the reports have to be read again
        return Standing()


def _improves(losses: Mapping[str, float | None], best: Mapping[str, float], weights: Mapping[str, float]) -> bool:
    """Compare on the sites that validated both models, so that a site's arrival or absence decides nothing."""
    common = {site: losses[site] for site in best if site in losses}
    if not common:
        return True
    if None in common.values():
        return False
    loss, best_loss = mean_loss(common, weights), mean_loss({site: best[site] for site in common}, weights)
    return loss is not None and best_loss is not None and loss < best_loss
