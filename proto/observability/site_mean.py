"""Combine the sites' validations into one figure. Shared by broker, evaluator and monitor. Performs no I/O."""

import math
from collections.abc import Iterable, Mapping

from isles.proto.messages import LOSS_METRIC, SiteInfo
from isles.proto.observability.validation import EXAMPLES_METRIC

SiteMetrics = Mapping[str, Mapping[str, float | None]]
"""Site -> metric -> value. None stands for NaN or infinity."""


def site_weights(sites: Iterable[SiteInfo]) -> dict[str, float]:
    """Return each site's intended share, or equal weights if the run has no shares. Retired sites have none."""
    return {
        site.site: 1.0 if site.intended_share is None else site.intended_share for site in sites if not site.retired
    }


def counted_sites(metrics: SiteMetrics) -> list[str]:
    """Return the sites that a mean covers: those with a loss, or all if none reports one."""
    return [site for site in metrics if LOSS_METRIC in metrics[site]] or list(metrics)


def weighted_means(metrics: SiteMetrics, weights: Mapping[str, float]) -> dict[str, float | None]:
    """Return the mean of each metric that all counted sites report, over its finite values. None if it has none."""
    sites = counted_sites({site: values for site, values in metrics.items() if weights.get(site)})
    if not sites:
        return {}
    means: dict[str, float | None] = {}
    for name in metrics[sites[0]]:
        if name == EXAMPLES_METRIC or not all(name in metrics[site] for site in sites):
            continue
        finite = {site: value for site in sites if (value := metrics[site][name]) is not None}
        total = math.fsum(weights[site] for site in finite)
        means[name] = math.fsum(value * weights[site] for site, value in finite.items()) / total if finite else None
    return means


def mean_loss(losses: Mapping[str, float | None], weights: Mapping[str, float]) -> float | None:
    """Return the weighted mean of the sites' finite losses, or None if there is none."""
    return weighted_means({site: {LOSS_METRIC: loss} for site, loss in losses.items()}, weights).get(LOSS_METRIC)


def is_better(losses: Mapping[str, float | None], best: Mapping[str, float], weights: Mapping[str, float]) -> bool:
    """Return whether a model with these losses, by site or `EVALUATOR`, replaces the best one so far.

    The broker and the evaluator both decide by this rule. A model that further sites have validated wins, so that the
    first sites to report do not decide alone. Sites without a finite loss are left out on both sides, but a model loses
    if it is newly not finite at sites that weigh as much as the others.
    """

    def weight(sites: Iterable[str]) -> float:
        return math.fsum(weights.get(site, 0.0) for site in sites)

    if (loss := mean_loss(losses, weights)) is None:
        return False
    finite = {site for site, value in losses.items() if value is not None and weights.get(site)}
    if weight((losses.keys() & best.keys()) - finite) >= weight(finite):
        return False
    if finite - best.keys():
        return True
    best_loss = mean_loss({site: best[site] for site in finite}, weights)
    return best_loss is None or loss < best_loss


def worst_site(metrics: SiteMetrics) -> str | None:
    """Return the site with the highest loss, where one that is not finite counts as highest."""
    losses = {site: values[LOSS_METRIC] for site, values in metrics.items() if LOSS_METRIC in values}
    return max(losses, key=lambda site: math.inf if (loss := losses[site]) is None else loss, default=None)
