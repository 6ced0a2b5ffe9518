"""Export a run view as Prometheus metrics.

An unknown value has no sample. While no broker answers, only the health, totals and last losses are exported, so that
graphs show a gap instead of an outdated rate.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final, get_args

from prometheus_client import CollectorRegistry, Metric, generate_latest
from prometheus_client.registry import Collector

from isles.ops.monitor.view import WORKING_STATES, LearnerState, LearnerView, RunView, Verdict
from isles.proto.messages import LOSS_METRIC, Status, SyncInfo
from isles.proto.observability.validation import LOSS_NAME
from isles.proto.rules.automatic import FIXED_BY

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
LEARNERS_MAX: Final = 1024
"""Learners with their own series, about ten each. Those that need attention come first."""
METRIC_NAMES_MAX: Final = 64
"""Custom metrics with a series. Clients choose the names, and each learner could choose different ones."""

METRICS: Final = {
    "broker_up": "1 if the broker answers.",
    "health": "1 for the run's current health state, 0 for the others.",
    "finding": "1 for each problem shown at the top of the dashboard.",
    "store_fault_info": "1 for each problem of the store, with its cause as a label.",
    "progress_ratio": "Share of the budget that is done.",
    "remaining_seconds": "Estimated time until the run finishes.",
    "parameters": "Synchronised model parameters.",
    "train_loss": "Recent training loss over all workers.",
    "validation_loss": "Latest validation loss.",
    "evaluation": "Latest value of another evaluator metric.",
    "custom_metric": "Mean of a custom metric over the active workers.",
    "tokens_trained_total": "Tokens that workers have trained on.",
    "tokens_merged_total": "Tokens merged into the global model.",
    "tokens_per_second": "Training throughput of a region.",
    "goodput_ratio": "Share of trained tokens that have been merged.",
    "rounds_total": "Committed rounds over all fragments.",
    "round_steps": "Time of a round, in inner steps.",
    "waiting_ratio": "Share of their time that workers have waited for rounds.",
    "round_participants": "Recent contributions per round.",
    "last_round_age_seconds": "Time since the last committed round.",
    "contributions_total": "Contributions by outcome.",
    "contributions_pending": "Contributions that wait for a merge.",
    "payload_bytes_total": "Payload bytes to (up) and from (down) the broker.",
    "sync_info": "1, with the merge rule and the limit that sets an automatic interval as labels.",
    "sync_automatic": "1 if a part of synchronisation is automatic, 0 if it is fixed.",
    "sync_interval_steps": "Inner steps between a worker's contributions to the same fragment (H).",
    "sync_grace_seconds": "Grace window of the newest round.",
    "sync_cap_bytes_per_second": "Bandwidth cap per worker and direction, if the run has one.",
    "outer_learning_rate": "Learning rate of the newest outer step.",
    "outer_momentum": "Momentum of the newest outer step.",
    "learners": "Workers of a region by state.",
    "learner_info": "1, with a worker's state and device as labels.",
    "learner_tokens_total": "Tokens that a worker has trained on.",
    "learner_tokens_per_second": "Training throughput of a worker.",
    "learner_step_seconds": "Duration of a worker's inner step.",
    "learner_loss": "Training loss of a worker.",
    "learner_learning_rate": "Inner learning rate of a worker.",
    "learner_blocked_ratio": "Share of recent time that a worker's training thread spent in isles.",
    "learner_last_seen_age_seconds": "Time since a worker's last heartbeat.",
    "learner_last_contribution_age_seconds": "Time since a worker's last accepted contribution.",
    "sites_awaited": "Further sites that must join before the first step.",
    "site_examples": "Training examples that a site has declared.",
    "site_workers": "Live workers of a site.",
    "site_intended_share_ratio": "A site's part of the weights of all sites.",
    "site_actual_share_ratio": "A site's part of the merged training so far.",
    "site_passes": "Merged passes over a site's data.",
    "site_validation": "A site's latest value of a validation metric of the global model.",
    "site_validated_tokens": "Merged tokens of the model that a site validated last.",
    "sites_mean_validation": "Mean of a validation metric over the sites, by intended share.",
    "sites_worst_validation_loss": "Highest validation loss of any site.",
    "sites_mean_missing": "Sites that the mean lacks.",
    "sites_mean_mixed": "1 if the sites in the mean validated different versions of the model.",
    "relay_up": "1 if a relay is linked to the home broker.",
    "relay_queued_bytes": "Contributions that a relay has yet to forward.",
    "relay_round_trip_seconds": "Round-trip time between a relay and the home broker.",
    "broker_uptime_seconds": "Time since the broker started.",
    "store_bytes": "Size of all stored payloads.",
    "store_limit_bytes": "Payload quota of the store, if it has one.",
    "store_free_bytes": "Free space on the broker's disk.",
    "store_deletions_waiting": "Objects of a shared store that are due for deletion and still in the bucket.",
    "standby_brokers": "Live standby brokers of a shared store.",
}
"""Name without `isles_` -> help. Names that end in `_total` are counters, the others gauges."""


class _Samples(Collector):
    def __init__(self, run: str) -> None:
        self._run = run
        self._families: dict[str, Metric] = {}

    def add(self, name: str, value: float | None, /, **labels: str) -> None:
        if value is None:
            return
        if name not in self._families:
            kind = "counter" if name.endswith("_total") else "gauge"
            self._families[name] = Metric(f"isles_{name.removesuffix('_total')}", METRICS[name], kind)
        self._families[name].add_sample(f"isles_{name}", {"run": self._run, **labels}, value)

    def collect(self) -> Iterable[Metric]:
        return self._families.values()


def render(view: RunView) -> bytes:
    """Return the body of `/metrics`."""
    samples = _Samples(view.run)
    samples.add("broker_up", view.is_live)
    for verdict in get_args(Verdict):
        samples.add("health", verdict == view.health.verdict, state=verdict)
    for name, level in sorted({(one.name, one.level) for one in view.health.findings}):
        samples.add("finding", 1, name=name, level=level)
    for name, cause in {one.name: one.text for one in view.health.findings if one.name.startswith("store.")}.items():
        samples.add("store_fault_info", 1, name=name, cause=cause)
    if view.run:
        _add_totals(samples, view)
        _add_sites(samples, view)
    if view.run and view.is_live:
        _add_activity(samples, view)
        _add_learners(samples, view.learners)
        _add_custom_metrics(samples, view.learners)
    if view.is_live and view.sync is not None:
        _add_sync(samples, view.sync)
    if view.is_live and view.status is not None:
        _add_broker(samples, view.status)
    registry = CollectorRegistry()
    registry.register(samples)
    return generate_latest(registry)


def _add_totals(samples: _Samples, view: RunView) -> None:
    totals = view.totals
    samples.add("progress_ratio", view.progress)
    samples.add("parameters", view.num_parameters)
    samples.add("train_loss", math.nan if LOSS_METRIC in view.not_finite else view.train_loss)
    samples.add("validation_loss", math.nan if LOSS_NAME in view.not_finite else view.validation_loss)
    samples.add("goodput_ratio", view.goodput)
    samples.add("tokens_trained_total", totals.tokens_produced)
    samples.add("tokens_merged_total", totals.tokens_merged)
    samples.add("rounds_total", totals.rounds_committed)
    if view.rounds is not None:
        samples.add("round_steps", view.rounds.steps)
        samples.add("waiting_ratio", view.rounds.waiting_fraction)
    samples.add("contributions_total", totals.merged, outcome="merged")
    samples.add("contributions_total", totals.rejected, outcome="rejected")
    samples.add("contributions_total", totals.expired, outcome="expired")
    samples.add("payload_bytes_total", totals.bytes_up, direction="up")
    samples.add("payload_bytes_total", totals.bytes_down, direction="down")
    for name, series in sorted(view.history.evaluations.items())[:METRIC_NAMES_MAX]:
        last = series[-1].value if series else None
        samples.add("evaluation", math.nan if name in view.not_finite else last, name=name)


def _add_sites(samples: _Samples, view: RunView) -> None:
    sites = view.sites[:LEARNERS_MAX]
    if view.is_live and (sites or view.sites_awaited):
        samples.add("sites_awaited", view.sites_awaited)
    names = dict(Counter(name for site in sites for name in site.validation).most_common(METRIC_NAMES_MAX))
    for site in sites:
        samples.add("site_examples", site.num_examples, site=site.site)
        samples.add("site_workers", site.num_live if view.is_live else None, site=site.site)
        samples.add("site_intended_share_ratio", site.intended_share, site=site.site)
        samples.add("site_actual_share_ratio", site.actual_share, site=site.site)
        samples.add("site_passes", site.passes, site=site.site)
        samples.add("site_validated_tokens", site.validated_tokens, site=site.site)
        for name, value in site.validation.items():
            if name in names:
                samples.add("site_validation", _or_nan(value), site=site.site, name=name)
    if (mean := view.site_mean) is not None:
        for name, value in mean.metrics.items():
            samples.add("sites_mean_validation", _or_nan(value), name=name)
        samples.add("sites_worst_validation_loss", _or_nan(mean.worst_loss) if mean.worst_site else None)
        samples.add("sites_mean_missing", len(mean.missing_sites))
        samples.add("sites_mean_mixed", mean.mixes_versions)


def _or_nan(value: float | None) -> float:
    return math.nan if value is None else value


def _add_activity(samples: _Samples, view: RunView) -> None:
    samples.add("remaining_seconds", view.eta_seconds)
    samples.add("round_participants", view.participation)
    samples.add("last_round_age_seconds", view.last_round_seconds)
    for region in view.regions:
        samples.add("tokens_per_second", region.tokens_per_second, region=region.region)
        counts = Counter(one.state for one in region.learners)
        for state in get_args(LearnerState):
            samples.add("learners", counts[state], region=region.region, state=state)
        for relay in region.relays:
            labels = {"region": region.region, "relay": relay.relay}
            samples.add("relay_up", relay.is_live, **labels)
            if relay.is_live:
                samples.add("relay_queued_bytes", relay.facts.waiting_bytes, **labels)
                samples.add("relay_round_trip_seconds", relay.facts.round_trip_seconds or None, **labels)


def _add_sync(samples: _Samples, sync: SyncInfo) -> None:
    samples.add("sync_info", 1, merge_rule=sync.merge_rule, interval_limit=sync.interval_limit)
    for feature in FIXED_BY:
        samples.add("sync_automatic", feature in sync.automatic, part=feature.removeprefix("auto-"))
    samples.add("sync_interval_steps", sync.interval_steps)
    samples.add("sync_grace_seconds", sync.grace_seconds)
    samples.add("sync_cap_bytes_per_second", sync.bandwidth_mbit * 1e6 / 8 if sync.bandwidth_mbit else None)
    samples.add("outer_learning_rate", sync.outer_learning_rate)
    samples.add("outer_momentum", sync.outer_momentum)


def _add_learners(samples: _Samples, learners: Iterable[LearnerView]) -> None:
    present = [one for one in learners if one.state not in ("left", "gone")]
    for one in sorted(present, key=lambda one: one.state in WORKING_STATES)[:LEARNERS_MAX]:
        labels = {"region": one.region, "learner": one.learner}
        samples.add("learner_info", 1, **labels, state=one.state, device=one.device)
        samples.add("learner_tokens_total", one.tokens, **labels)
        samples.add("learner_tokens_per_second", one.tokens_per_second, **labels)
        samples.add("learner_last_seen_age_seconds", one.last_seen_seconds, **labels)
        samples.add("learner_last_contribution_age_seconds", one.last_contribution_seconds, **labels)
        if one.state in WORKING_STATES:
            samples.add("learner_step_seconds", one.step_seconds or None, **labels)
            samples.add("learner_loss", None if "loss" in one.not_finite else one.loss, **labels)
            samples.add("learner_learning_rate", one.learning_rate, **labels)
            samples.add("learner_blocked_ratio", one.blocked_fraction, **labels)


def _add_custom_metrics(samples: _Samples, learners: Iterable[LearnerView]) -> None:
    by_name = defaultdict(list)
    for one in learners:
        if one.state in WORKING_STATES:
            for name, value in one.metrics.items():
                by_name[name].append(value)
    for name, values in sorted(by_name.items(), key=lambda item: (-len(item[1]), item[0]))[:METRIC_NAMES_MAX]:
        samples.add("custom_metric", sum(value / len(values) for value in values), name=name)


def _add_broker(samples: _Samples, status: Status) -> None:
    samples.add("broker_uptime_seconds", status.uptime_seconds)
    samples.add("contributions_pending", sum(status.num_pending.values()))
    if status.store is not None:
        samples.add("store_bytes", status.store.stored_bytes)
        samples.add("store_limit_bytes", status.store.stored_bytes_max)
        samples.add("store_free_bytes", status.store.disk_free_bytes)
        if status.store.num_standbys is not None:
            samples.add("standby_brokers", status.store.num_standbys)
            samples.add("store_deletions_waiting", status.store.num_deletions_waiting)
