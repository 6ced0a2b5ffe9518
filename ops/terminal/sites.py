"""Draw the table of sites, for `isles status` and the summary of `isles up`."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from rich.console import RenderableType
from rich.text import Text

from isles.ops.format import NOT_FINITE, amount, make_table, percent, printable
from isles.ops.monitor.view import SiteMean, SiteView
from isles.proto.messages import LOSS_METRIC
from isles.proto.observability.validation import EXAMPLES_METRIC
from isles.proto.run.sites import REVOKED

METRICS_SHOWN: Final = 2
"""Columns of validation metrics, so that the table fits 100 characters. The JSON has all of them."""
HEADING_LENGTH_MAX: Final = 16


def render_sites(
    sites: Sequence[SiteView], mean: SiteMean | None, *, is_live: bool, unit: str = "tokens"
) -> list[RenderableType]:
    """Draw the table and what must be said about its mean; nothing for a run without sites."""
    if not sites:
        return []
    counts = Counter(name for site in sites for name in site.validation if name != EXAMPLES_METRIC)
    names = sorted(counts, key=lambda name: (name != LOSS_METRIC, -counts[name]))[:METRICS_SHOWN]
    table = make_table(("site",), ("examples", "workers", "intended", "actual", "passes"))
    for name in names:
        heading = printable(name)
        heading = heading if len(heading) <= HEADING_LENGTH_MAX else f"{heading[: HEADING_LENGTH_MAX - 1]}…"
        table.add_column(Text(heading), justify="right", no_wrap=True)
    if names:
        table.add_column("validated at", justify="right", no_wrap=True)
    if has_rows := bool(names) and any(site.validation.get(EXAMPLES_METRIC) for site in sites):
        table.add_column("on rows", justify="right", no_wrap=True)
    for site in sites:
        validated = [*(_value(site.validation, name) for name in names), _validated_at(site, unit)] if names else []
        if has_rows:
            validated.append(amount(rows) if (rows := site.validation.get(EXAMPLES_METRIC)) else "")
        table.add_row(*(Text(printable(cell)) for cell in (*_description(site, is_live=is_live), *validated)))
    states = [Text(printable(line)) for line in _states(sites, is_live=is_live)]
    if mean is None:
        return [table, *states]
    table.add_row("weighted mean", *[""] * 5, *(_value(mean.metrics, name) for name in names), style="bold")
    worst = [Text(printable(f"worst site: {_worst(mean)}"))] if mean.worst_site and len(sites) > 1 else []
    return [table, *worst, *states, *(Text(printable(note), "yellow") for note in mean.notes)]


def mean_text(mean: SiteMean | None) -> str:
    """Summarise the sites' validation loss in one line, or return an empty string if there is none."""
    if mean is None or LOSS_METRIC not in mean.metrics:
        return ""
    caveats = [f"lacks {len(mean.missing_sites)} of the sites"] if mean.missing_sites else []
    caveats += ["mixed versions"] if mean.mixes_versions else []
    caveat = f" ({', '.join(caveats)})" if caveats else ""
    return printable(f"mean loss {_value(mean.metrics, LOSS_METRIC)}{caveat}; worst {_worst(mean)}")


def _worst(mean: SiteMean) -> str:
    return f"{mean.worst_site}, loss {_number(mean.worst_loss)}"


def _description(site: SiteView, *, is_live: bool) -> list[str]:
    return [
        site.site,
        "unknown" if site.num_examples is None else amount(site.num_examples),
        f"{site.num_live} of {site.num_workers}" if is_live else str(site.num_workers),
        "" if site.intended_share is None else percent(site.intended_share),
        "" if site.actual_share is None else percent(site.actual_share),
        "" if site.passes is None else f"{site.passes:,.1f}",
    ]


def _states(sites: Sequence[SiteView], *, is_live: bool) -> Iterator[str]:
    if is_live and (paced := [site for site in sites if site.paced_by]):
        names = ", ".join(site.site for site in paced)
        yield f"{paced[0].paced_by} sets the pace for {names} (--max-site-slowdown 1 turns pacing off)"
    for site in sites:
        if site.retired:
            reason = "its key is revoked" if site.retired == REVOKED else "it has long been away"
            yield f"{site.site} is not in the weights or the mean: {reason}"
        if site.epsilon is not None:
            yield _privacy_budget(site)


def _privacy_budget(site: SiteView) -> str:
    state = "has spent its" if site.is_privacy_spent else "is within its"
    return f"{site.site} {state} privacy budget: epsilon {site.epsilon:g} at delta {site.delta:g}"


def _validated_at(site: SiteView, unit: str) -> str:
    if site.validated_tokens is None:
        return "never"
    return "final model" if site.is_final else f"{amount(site.validated_tokens)} {unit}"


def _value(metrics: Mapping[str, float | None], name: str) -> str:
    return _number(metrics[name]) if name in metrics else ""


def _number(value: float | None) -> str:
    return NOT_FINITE if value is None else f"{value:#.4g}".removesuffix(".")
