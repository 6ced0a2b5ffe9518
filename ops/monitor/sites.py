"""Describe the sites of a run with private data, and follow their validations over time. Performs no I/O."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from isles.ops.monitor.series import ThinnedSeries
from isles.ops.monitor.view import History, Point, SiteMean, SiteView
from isles.proto.messages import LOSS_METRIC, METRICS_MAX, ReportInfo, SiteInfo, Status
from isles.proto.observability.site_mean import counted_sites, site_weights, weighted_means, worst_site
from isles.proto.observability.validation import EXAMPLES_METRIC
from isles.proto.runtime.quantities import amount

LOSS_CURVES_MAX: Final = 256
OTHER_CURVES_MAX: Final = 64
"""Curves of single sites. One for a metric other than the loss begins only while there are fewer than this."""
NAMES_SHOWN: Final = 5


def site_views(status: Status) -> tuple[SiteView, ...]:
    return tuple(
        SiteView(
            site=site.site,
            num_examples=site.num_examples or None,
            num_workers=site.num_workers,
            num_live=site.num_live,
            intended_share=site.intended_share,
            actual_share=site.actual_share,
            passes=site.passes,
            validation=site.validation.metrics if site.validation else {},
            validated_tokens=site.validation.tokens if site.validation else None,
            validated_unix=site.validation.unix if site.validation else None,
            is_final=site.validation is not None and _is_final(site.validation, status),
            epsilon=site.privacy.epsilon if site.privacy else None,
            delta=site.privacy.delta if site.privacy else None,
            is_privacy_spent=site.privacy is not None and site.privacy.is_spent,
            paced_by=site.paced_by or None,
            retired=site.retired or None,
        )
        for site in status.sites
    )


def site_mean(status: Status) -> SiteMean | None:
    """Combine the sites' newest validations. Return None before the first one."""
    sites = [site for site in status.sites if not site.retired]
    newest = {site.site: site.validation for site in sites if site.validation is not None}
    if not newest:
        return None
    metrics = {site: report.metrics for site, report in newest.items()}
    counted = {site: newest[site] for site in counted_sites(metrics)}
    worst = worst_site(metrics)
    finite = {site for site in counted if metrics[site].get(LOSS_METRIC, 0.0) is not None}
    mean = SiteMean(
        metrics=weighted_means(metrics, site_weights(status.sites)),
        worst_site=worst,
        worst_loss=None if worst is None else metrics[worst][LOSS_METRIC],
        missing_sites=tuple(site.site for site in sites if site.site not in finite),
        mixes_versions=len({tuple(sorted(report.versions.items())) for report in counted.values()}) > 1,
        is_final=all(_is_final(report, status) for report in counted.values()),
    )
    return replace(mean, notes=tuple(_notes(mean, counted, status)))


def _is_final(report: ReportInfo, status: Status) -> bool:
    return status.has_ended and report.versions == {head.fragment: head.version for head in status.fragments}


def _notes(mean: SiteMean, counted: Mapping[str, ReportInfo], status: Status) -> Iterator[str]:
    if silent := [site for site in mean.missing_sites if site not in counted]:
        yield f"The mean lacks {_few(silent)}, which reported no validation loss."
    if not_finite := [site for site, report in counted.items() if None in report.metrics.values()]:
        yield f"The mean lacks the values of {_few(not_finite)} that are not finite."
    if mean.mixes_versions:
        tokens = [report.tokens for report in counted.values()]
        first, last = amount(min(tokens)), amount(max(tokens))
        span = f"about {last}" if first == last else f"{first} to {last}"
        yield f"The mean mixes versions of the model, at {span} {status.token_unit}."
    if status.has_ended and not mean.is_final:
        behind = [site for site, report in counted.items() if not _is_final(report, status)]
        yield f"The final model has not been validated at {_few(behind)}."
    if any(site.intended_share is None for site in status.sites):
        yield "The sites count equally in the mean, because none has declared its size."


def _few(sites: Sequence[str]) -> str:
    more = f" and {len(sites) - NAMES_SHOWN} more" if len(sites) > NAMES_SHOWN else ""
    return ", ".join(sites[:NAMES_SHOWN]) + more


class SiteCurves:
    """The sites' validations as curves. The mean gets one point for each time that the sites validate."""

    def __init__(self) -> None:
        self._by_site: dict[str, ThinnedSeries] = {}
        self._means: dict[str, ThinnedSeries] = {}
        self._worst = ThinnedSeries()
        self._newest: dict[str, ReportInfo] = {}
        self._fresh: set[str] = set()
        """The sites whose newest report is in no point of the mean."""

    def add(self, report: ReportInfo, sites: Sequence[SiteInfo]) -> None:
        """Add a site's report. `sites` are those of the newest status."""
        if report.site in self._fresh:  # another site is slow or away
            self.add_mean(sites)
        self._newest[report.site] = report
        self._fresh.add(report.site)
        for name, value in report.metrics.items():
            if name == EXAMPLES_METRIC:
                continue
            limit = LOSS_CURVES_MAX if name == LOSS_METRIC else OTHER_CURVES_MAX
            _extend(self._by_site, f"{report.site}/{name}", report, value, limit)
        if all(site.site in self._fresh for site in sites if site.validation is not None and not site.retired):
            self.add_mean(sites)

    def add_mean(self, sites: Sequence[SiteInfo]) -> bool:
        """Add a point if a site has validated since the last one, and return whether one has."""
        if not self._fresh:
            return False
        last = max((self._newest[site] for site in self._fresh), key=lambda report: report.unix)
        self._fresh.clear()
        retired = {site.site for site in sites if site.retired}
        metrics = {site: report.metrics for site, report in self._newest.items() if site not in retired}
        for name, value in weighted_means(metrics, site_weights(sites)).items():
            _extend(self._means, name, last, value, METRICS_MAX)
        if (worst := worst_site(metrics)) is not None and (loss := metrics[worst][LOSS_METRIC]) is not None:
            self._worst.add(Point(last.unix, last.tokens, loss))
        return True

    def added_to(self, history: History) -> History:
        return replace(
            history,
            sites={name: series.points for name, series in sorted(self._by_site.items())},
            site_means={name: series.points for name, series in self._means.items()},
            worst_site_loss=self._worst.points,
        )


def _extend(curves: dict[str, ThinnedSeries], name: str, report: ReportInfo, value: float | None, limit: int) -> None:
    if value is not None and (name in curves or len(curves) < limit):
        curves.setdefault(name, ThinnedSeries()).add(Point(report.unix, report.tokens, value))
