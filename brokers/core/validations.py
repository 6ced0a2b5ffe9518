"""Follow the validation loss of a run: its best value, and whether early stopping is due. Pure.

A validation is one report of the evaluator or of a script. Where sites validate, it is one report of every live site.
Patience counts stretches of training since the best validation, and at most one for each validation.
Validations that a rollback has undone do not count, and the wait for an improvement begins anew after a rollback.
"""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from pydantic import Field

from isles.brokers.core.site_reports import SiteReports
from isles.brokers.core.status import all_reports
from isles.brokers.store.index import DamagedEntryError, Index
from isles.brokers.store.sql.encoding import decode, encode
from isles.proto.messages import BestValidation, Part, ReportInfo, SiteInfo
from isles.proto.observability.alert import Alert
from isles.proto.observability.site_mean import is_better, mean_loss, site_weights
from isles.proto.observability.validation import EVALUATOR, losses_in
from isles.proto.observability.validation_marks import stretches_done
from isles.proto.run.record import RunRecord

STANDING: Final = "validation_standing"
"""Key of the index value that holds a `Standing`."""
UNVALIDATED_PROGRESS: Final = 0.3
"""By this part of the budget, every site should have validated a trained model."""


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
    last_losses: dict[str, float | None] = Field(default_factory=dict)
    """Site -> its newest loss, with which it counts while it is away."""
    waits_from: tuple[float, int] = (0.0, 0)
    """The tokens and the round of the validation from which stretches are counted."""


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

    def problem(self, record: RunRecord, tokens_merged: float, rounds_committed: int) -> Alert | None:
        """Say why the patience cannot end a run with these totals; None if it can, or is off."""
        progress = record.progress(tokens_merged=tokens_merged, rounds_committed=rounds_committed)
        if not self.patience or not progress:
            return None
        ignored = f"--early-stopping-patience {self.patience} cannot end this run"
        if progress >= UNVALIDATED_PROGRESS and self._standing.last_round <= 0 and not record.rollbacks:
            return Alert(
                f"{ignored}, because no validation loss of a trained model has arrived.",
                "It needs an evaluator that keeps up, or workers that report a `loss` when they validate.",
            )
        total = round(stretches_done(record, tokens_merged, rounds_committed) / progress)
        if record.stretch_tokens is not None and self.patience >= total:
            return Alert(
                f"{ignored}, whose budget has {total} stretches.",
                "Patience counts epochs or tenths of the budget, whichever are shorter, so give a smaller number.",
            )
        return None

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
            is_late = 2 * record.round_of(earlier.versions) < last + number  # for the last validation
            if is_late and (last >= 0 or site != report.site):
                del self._waiting[site]
        # Without a live site, as in stored reports, a site's next report completes the validation that it was part of.
        # It also ends the first wait for a site that never validates.
        if (not live or last < 0) and report.site in self._waiting:
            self._judge(record, weights)
        self._waiting[report.site] = report
        expected = live or weights.keys() - {EVALUATOR}
        is_first = bool(report.site) and self._standing.last_round < 0  # it is not yet known which sites validate
        if (expected if is_first else expected & self._known) <= self._waiting.keys():
            self._judge(record, weights)

    def _judge(self, record: RunRecord, weights: Mapping[str, float]) -> None:
        """Complete a validation. Once the patience is spent, it stays so whatever the last validations show."""
        reports = sorted(self._waiting.values(), key=lambda report: record.round_of(report.versions))
        self._waiting = {}
        standing, oldest = self._standing, reports[0]
        losses = standing.last_losses | {site: loss for report in reports for site, loss in losses_in(report).items()}
        number = record.round_of(oldest.versions)
        count, totals = standing.num_without_improvement, (oldest.tokens, number)
        if (loss := mean_loss(losses, weights)) is not None and is_better(losses, standing.best_losses, weights):
            best = BestValidation(loss=loss, round=number, tokens=oldest.tokens, versions=oldest.versions)
            finite = {site: value for site, value in losses.items() if value is not None}
            standing, count = standing.changed(best=best, best_losses=finite, waits_from=totals), 0
        elif number <= (record.last_rollback.at_round if record.last_rollback else 0):
            standing = standing.changed(waits_from=totals)
        elif record.stretch_tokens is None:
            count += 1
        else:
            waited = stretches_done(record, *totals) - stretches_done(record, *standing.waits_from)
            count = min(count + 1, max(0, math.floor(round(waited, 9))))
        self._standing = standing.changed(
            last_seq=max(report.seq for report in reports),
            last_round=record.round_of(reports[-1].versions),
            last_losses=losses,
            num_without_improvement=self.patience if self.is_patience_spent else count,
        )


def stored_validations(index: Index, record: RunRecord | None, patience: int | None = None) -> Validations:
    """Judge the reports of a run that may have no broker. Writes nothing."""
    validations = Validations(index, patience)
    if record is not None:
        validations.read(record, SiteReports(index).stored_table(record))
    return validations


def _stored_standing(index: Index) -> Standing:
    try:
        return decode(Standing, index.value(STANDING) or b"", "the best validation")
    except DamagedEntryError:  # there is none, or the reports have to be read again
        return Standing()
