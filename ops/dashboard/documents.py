"""Convert a run view to the JSON documents that the page reads."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from isles.ops.monitor.sync_text import describe_rounds, describe_shares, describe_sync
from isles.ops.monitor.view import History, RegionView, RunView, Series, TimelineEvent


def state_document(view: RunView) -> dict[str, Any]:
    """Return the current metrics. The history and the timeline change less often and have their own documents."""
    shares = describe_shares(view.workers, shown={one.learner for one in view.learners}, unit=view.token_unit)
    rounds = describe_rounds(view.rounds, view.token_unit)
    return {
        **_scalars(view),
        "health": {**_scalars(view.health), "findings": [_scalars(one) for one in view.health.findings]},
        "totals": view.totals.model_dump(mode="json"),
        "traffic": view.traffic._asdict(),
        "sync": [part._asdict() for part in (*rounds, *describe_sync(view.sync), *shares)],
        "not_finite": sorted(view.not_finite),
        "regions": [_region(one, view) for one in view.regions],
        "sites": [asdict(site) for site in view.sites],
        "site_mean": None if view.site_mean is None else asdict(view.site_mean),
        "num_learners": len(view.learners) if view.status is None else view.status.num_learners,
        "evaluations": {name: series[-1].value for name, series in view.history.evaluations.items() if series},
        "last_event": [len(view.events), view.events[-1].seq, view.events[-1].unix] if view.events else None,
    }


def history_document(history: History) -> dict[str, Any]:
    """Return every curve as three columns."""
    return {
        name: {key: _columns(one) for key, one in value.items()} if isinstance(value, Mapping) else _columns(value)
        for name, value in vars(history).items()
    }


def events_document(events: tuple[TimelineEvent, ...]) -> list[dict[str, Any]]:
    """Return the timeline, newest first."""
    return [
        {**_scalars(one), "is_reconnect": "is_reconnect" in one.fields, "child": one.fields.get("child", "")}
        for one in reversed(events)
    ]


def _region(region: RegionView, view: RunView) -> dict[str, Any]:
    return {
        "region": region.region,
        "num_working": region.num_working,
        "tokens_per_second": region.tokens_per_second,
        "learners": [
            {**_scalars(one), "not_finite": one.not_finite, "is_expected": view.expects(one)} for one in region.learners
        ],
        "relays": [{**_scalars(one), **_scalars(one.facts)} for one in region.relays],
    }


def _columns(series: Series) -> dict[str, list[float]]:
    return {
        "unix": [round(one.unix, 2) for one in series],
        "tokens": [round(one.tokens) for one in series],
        "value": [float(f"{one.value:.6g}") for one in series],
    }


def _scalars(record: object) -> dict[str, Any]:
    return {key: value for key, value in vars(record).items() if value is None or isinstance(value, (str, int, float))}
