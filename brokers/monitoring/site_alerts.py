"""The conditions of the alerts about sites. Pure."""

from typing import Final

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core.sites import Sites
from isles.proto.messages import SiteInfo
from isles.proto.observability.alert import Alert
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import RunRecord
from isles.proto.run.sites import BY_EXAMPLES

SHARE_FACTOR: Final = 2.0
"""A site is far off if its actual share is below its intended share divided by this, or above it times this."""
SHARE_RESOLVED_FACTOR: Final = 1.5
"""The factor within which that alert resolves. The gap prevents flapping."""
CYCLES_MIN: Final = 10
"""Versions of each fragment before shares are judged. In fewer, one round that a site missed would be enough."""
PASSES_MAX: Final = 20.0
"""Passes over a site's data after which a model is likely to memorise it."""

SITE_ALERTS: Final = frozenset({"site.share_off", "site.cycling", "site.size_unclear", "sites.settings_unused"})


def site_alerts(
    sites: Sites, record: RunRecord, settings: RoutingSettings, *, num_cycles: int, active: set[tuple[str, str]]
) -> dict[tuple[str, str], Alert]:
    """Return each alert that applies, by its name and site. `active` are those that applied before."""
    if PRIVATE_SITES not in record.features:
        if not settings.min_sites and settings.site_weights == BY_EXAMPLES:
            return {}
        alert = Alert(
            f"--min-sites and --site-weights have no effect: run {record.run} was started without private data, or by "
            "an earlier release.",
            "Start a new run with --private-data, or with private_data=True in a script.",
        )
        return {("sites.settings_unused", ""): alert}
    alerts = {}
    infos = [info for info in sites.infos(record) if not info.retired]
    remaining = sum(info.actual_share or 0.0 for info in infos)
    for info in infos:
        factor = SHARE_RESOLVED_FACTOR if ("site.share_off", info.site) in active else SHARE_FACTOR
        if num_cycles >= CYCLES_MIN:
            alerts["site.share_off", info.site] = _share_alert(info, remaining, factor)
        alerts["site.cycling", info.site] = _passes_alert(info)
        alerts["site.size_unclear", info.site] = _size_alert(info, sites)
    return {key: alert for key, alert in alerts.items() if alert}


def _share_alert(info: SiteInfo, remaining: float, factor: float) -> Alert | None:
    """Compare a site's shares. `remaining` is the actual share of all sites that are not retired."""
    intended = info.intended_share
    actual = (info.actual_share or 0.0) / remaining if remaining else None
    if intended is None or actual is None or intended / factor <= actual <= intended * factor:
        return None
    cause = (
        "It was away, or is much slower than the others. Give it more workers, or smaller batches."
        if actual < intended
        else "Other sites were away, or are much slower."
    )
    problem = f"Site {info.site} has had {actual:.0%} of the influence on the model, instead of {intended:.0%}."
    return Alert(problem, cause)


def _passes_alert(info: SiteInfo) -> Alert | None:
    if info.passes is None or info.passes < PASSES_MAX:
        return None
    return Alert(
        f"Site {info.site} has trained on its {info.num_examples:,} examples more than {PASSES_MAX:g} times, so the "
        "model may memorise them.",
        "Watch that site's validation, and lower the budget if it gets worse.",
    )


def _size_alert(info: SiteInfo, sites: Sites) -> Alert | None:
    if len(sizes := sites.declared_sizes(info.site)) > 1:
        return Alert(
            f"The workers of site {info.site} declare from {min(sizes):,} to {max(sizes):,} examples, and the largest "
            "number counts.",
            "Workers that share a key are one site, so give each data set an invite of its own.",
        )
    if info.intended_share is not None and sites.lacks_size(info.site):
        return Alert(
            f"Site {info.site} declares no number of examples, so it counts like the median site.",
            "Pass private_data=True and num_examples in its script, or give the broker --site-weights.",
        )
    return None
