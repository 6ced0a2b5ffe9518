"""Convert a run's view to the JSON values of `isles status`."""

from dataclasses import asdict
from typing import Any, Final

lazy from isles.ops.monitor.view import RunView
lazy from isles.proto.messages import Status

EVENTS_IN_JSON: Final = 100


def view_as_json(view: RunView) -> dict[str, Any]:
    """Add health, metrics and recent events to `as_json`."""
    assert view.status is not None
    values, learners = as_json(view.status, view.unix), {one.learner: one for one in view.learners}
    for entries in values["regions"].values():
        for entry in entries:
            entry |= {name: one for name, one in asdict(learners[entry["learner"]]).items() if name not in entry}
    return {
        **values,
        "name": view.name,
        "is_live": view.is_live,
        "eta_seconds": view.eta_seconds,
        "tokens_per_second": view.tokens_per_second,
        "train_loss": view.train_loss,
        "validation_loss": view.validation_loss,
        "not_finite": sorted(view.not_finite),
        "token_unit": view.token_unit,
        "participation": view.participation,
        "goodput": view.goodput,
        "rounds": None if view.rounds is None else asdict(view.rounds),
        "workers": [asdict(worker) for worker in view.workers],
        "sources": [asdict(source) for source in view.sources],
        "sites": [asdict(site) for site in view.sites],
        "site_mean": None if view.site_mean is None else asdict(view.site_mean),
        "sites_awaited": view.sites_awaited,
        "health": asdict(view.health),
        "events": [asdict(event) for event in view.events[-EVENTS_IN_JSON:]],
    }


def as_json(status: Status, unix: float) -> dict[str, Any]:
    """Convert a status to JSON values, with ages in seconds and learners grouped by region."""
    regions: dict[str, list[dict[str, Any]]] = {}
    for learner in status.learners:
        entry = learner.model_dump(mode="json", exclude={"region"})
        entry["last_seen_seconds"] = round(max(0.0, unix - learner.last_seen_unix), 3)
        regions.setdefault(learner.region, []).append(entry)
    fragments = [
        {
            "fragment": fragment.fragment,
            "version": fragment.version,
            "tokens_total": fragment.tokens_total,
            "num_participants": fragment.num_participants,
            "epoch": fragment.epoch,
            "committed_unix": fragment.committed_unix,
            "parameters_digest": fragment.parameters_digest,
            "num_pending": status.num_pending.get(fragment.fragment, 0),
        }
        for fragment in status.fragments
    ]
    return {
        "run": status.run,
        "progress": status.shown_progress,
        "num_parameters": status.num_parameters,
        "settings_epoch": status.settings_epoch,
        "rollback": None if status.rollback is None else status.rollback.model_dump(mode="json"),
        "best": None if status.best is None else status.best.model_dump(mode="json"),
        "early_stop": None if status.early_stop is None else status.early_stop.model_dump(mode="json"),
        "broker_incarnation": status.broker_incarnation,
        "uptime_seconds": status.uptime_seconds,
        "regions": regions,
        "relays": [
            {
                "relay": one.relay,
                "is_live": one.is_live,
                "has_left": one.has_left,
                "last_seen_seconds": round(max(0.0, unix - one.last_seen_unix), 3),
                **one.facts.model_dump(mode="json"),
            }
            for one in status.relays
        ],
        "fragments": fragments,
        "leases": [lease.model_dump(mode="json") for lease in status.leases],
        "reports": [report.model_dump(mode="json") for report in status.reports],
        "totals": status.totals.model_dump(mode="json"),
        "warnings": [warning.model_dump(mode="json") for warning in status.warnings],
        "num_required": status.num_required,
        "store": None if status.store is None else status.store.model_dump(mode="json"),
        "version": status.release,
        "sync": None if status.sync is None else status.sync.model_dump(mode="json"),
    }
