"""Judge the evaluator's model by the sites' validations, to keep the best one in a run with private data. Pure.

The evaluator fetches the model at the marks at which the sites validate, and holds it until they have reported. During
the run a site may have validated a slightly different version, and one that is away counts with its last figure until
it is retired. The sites validate the final model exactly.
"""

from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from isles.proto.messages import LOSS_METRIC, AskStatus, ReportInfo, SiteInfo, Status
from isles.proto.observability.site_mean import mean_loss, site_weights
from isles.proto.observability.validation_marks import NUM_MARKS, QUARTER, ValidationSchedule, stretches_done
from isles.proto.run.record import RunRecord

REPORTS_KEPT: Final = 16
"""Recent reports per site, among which the one nearest to the model is chosen."""
NEAR_FRACTION: Final = 0.02
"""A report is near a model if at most this part of the budget, or one version of each fragment, lies between them."""


@dataclass(frozen=True)
class Verdict:
    """What the sites say about one model."""

    reports: Mapping[str, ReportInfo]
    """Site -> its report that is nearest to the model."""
    weights: Mapping[str, float]

    @property
    def losses(self) -> dict[str, float | None]:
        return {site: report.metrics[LOSS_METRIC] for site, report in self.reports.items()}

    @property
    def loss(self) -> float | None:
        """The weighted mean of the finite losses; None if there is none."""
        return mean_loss(self.losses, self.weights)


class SiteJury:
    """Follows one candidate at a time. The caller keeps that model loaded while `is_waiting`."""

    def __init__(self, record: RunRecord) -> None:
        self.record = record
        """The run's record, with its present budget."""
        self.is_waiting = False
        self._schedule = ValidationSchedule()
        self._sites: tuple[SiteInfo, ...] = ()
        self._reports: dict[str, deque[ReportInfo]] = defaultdict(lambda: deque(maxlen=REPORTS_KEPT))
        self._is_silent = False
        """Whether the sites train without reporting a loss. Those that do report send one before they train."""
        self._last_seq = 0
        self._versions: dict[int, int] = {}
        self._progress = 0.0
        self._spacing = 0
        """The spacing of the candidate's mark."""
        self._stretch = 0
        """The whole stretches in the candidate."""

    def request(self) -> AskStatus:
        return AskStatus(reports_after=self._last_seq, wants_newest=True)

    def take(self, status: Status) -> None:
        """Add the reply to `request`."""
        self._sites = status.sites
        self._last_seq = max([self._last_seq, *(report.seq for report in status.reports)])
        for report in (*status.reports, *(site.validation for site in status.sites if site.validation)):
            is_undone = self.record.is_undone(self.record.round_of(report.versions))
            if report.site and LOSS_METRIC in report.metrics and not is_undone:
                kept = self._reports[report.site]
                if not any((known.versions, known.metrics) == (report.versions, report.metrics) for known in kept):
                    kept.append(report)
        for site in status.sites:
            if site.retired:
                self._reports.pop(site.site, None)
        self._is_silent = status.totals.rounds_committed > 0 and not self._reports

    def next_mark(self, heads: Mapping[int, int], progress: float, now: float, stretch: int | None) -> int:
        """Return the spacing of a mark at which the newest versions should replace the candidate, or else 0."""
        spacing = self._schedule.see(progress, now, stretch)
        if progress >= 1.0:
            return NUM_MARKS if heads != self._versions else 0
        return spacing if not self.is_waiting or spacing >= min(self._spacing, QUARTER) else 0

    def hold(self, versions: Mapping[int, int], tokens: float, spacing: int) -> None:
        """Make the model with these versions the candidate."""
        self._versions, self._spacing, self.is_waiting = dict(versions), spacing, True
        number = self.record.round_of(versions)
        self._progress = self.record.progress(tokens_merged=tokens, rounds_committed=number)
        self._stretch = int(stretches_done(self.record, tokens, number))

    @property
    def is_complete(self) -> bool:
        """Whether a site has validated the candidate and no live site is still expected to, or else none will."""
        if self._is_silent or (self._progress >= 1.0 and not any(site.num_live for site in self._sites)):
            return True
        answered = {site for site, reports in self._reports.items() if any(map(self._answers, reports))}
        is_start = not any(self._versions.values())
        expected = {site.site for site in self._sites if site.num_live and (is_start or site.site in self._reports)}
        return bool(answered) and expected <= answered

    def decide(self) -> Verdict | None:
        """End the wait. Return None if no site has validated a model near the candidate."""
        self.is_waiting = False
        nearest = {}
        for site, reports in self._reports.items():
            if usable := [report for report in reports if self._is_near(report) or self._lead(report) < 0]:
                nearest[site] = min(reversed(usable), key=self._distance)
        return Verdict(nearest, site_weights(self._sites)) if any(map(self._is_near, nearest.values())) else None

    def _answers(self, report: ReportInfo) -> bool:
        if self._progress >= 1.0:
            return self._lead(report) >= 0
        mark = int(self._progress * NUM_MARKS) // self._spacing * self._spacing
        stretches = stretches_done(self.record, report.tokens, self.record.round_of(report.versions))
        return self._progress_of(report) * NUM_MARKS >= mark and stretches >= self._stretch

    def _lead(self, report: ReportInfo) -> int:
        return sum(report.versions.values()) - sum(self._versions.values())

    def _differences(self, report: ReportInfo) -> list[int]:
        return [abs(report.versions.get(fragment, 0) - version) for fragment, version in self._versions.items()]

    def _distance(self, report: ReportInfo) -> int:
        return sum(self._differences(report))

    def _is_near(self, report: ReportInfo) -> bool:
        if not any(self._versions.values()):  # the first versions change the loss most
            return not self._distance(report)
        return max(self._differences(report)) <= 1 or abs(self._progress_of(report) - self._progress) <= NEAR_FRACTION

    def _progress_of(self, report: ReportInfo) -> float:
        return self.record.progress(tokens_merged=report.tokens, rounds_committed=self.record.round_of(report.versions))
