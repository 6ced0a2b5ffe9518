"""Run health alerts, such as single-participant rounds, stale contributions and a filling store. Pure.

An alert is logged once when it fires and once when it resolves, and `isles status` shows it in between. Alerts are not
persisted; a restarted broker detects them again.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from isles.brokers.base.events import Log
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.base.replies import log
from isles.brokers.base.sessions import Sessions
from isles.brokers.core.sites import Sites
from isles.brokers.monitoring import slow_rounds
from isles.brokers.monitoring.site_alerts import SITE_ALERTS, site_alerts
from isles.brokers.store.condition import SharedCondition, Standbys
from isles.proto.client.protocol import STALL_SECONDS
from isles.proto.messages import Straggler, SyncCosts, Timing, VersionInfo, WarningInfo
from isles.proto.observability.alert import Alert
from isles.proto.run.features import AUTO_GRACE, AUTO_INTERVAL
from isles.proto.run.ids import NAME_LENGTH_MAX, ContributionId
from isles.proto.run.record import RunRecord, SyncSettings
from isles.proto.run.script_differences import differing, script_alert
from isles.proto.runtime.advice import advised, truncated
from isles.proto.transport.link_state import closed_ports_alert

ALONE_CYCLES: Final = 10
"""Cycles with one sole contributor before it counts as isolated. A peer joins or recovers from a crash in fewer."""
SINGLE_CYCLES: Final = 5
"""Cycles' worth of single-participant rounds before their alert. A late start or a few slow steps cause fewer."""
EXPIRED_IN_A_ROW: Final = 3
"""Consecutive expired contributions before a learner counts as stale. After an absence only the first few expire,
because later ones are based on the newest version.
"""
LAG_VERSIONS_MIN: Final = 8
"""Versions of one fragment before others count as lagging. Fragments take turns, so they start out uneven."""
LAG_CYCLES: Final = 3
"""Cycles for which a lag must last. The work of an outage reaches one fragment after another."""
LAG_FRACTION: Final = 0.25
"""A fragment lags below this fraction of another's merged tokens, and has caught up at twice as much."""
FULL_FRACTION: Final = 0.9
"""Fraction of `stored_bytes_max` at which the store alert fires."""
RESOLVED_FRACTION: Final = 0.85
"""Fraction below which the store alert resolves. The gap prevents flapping."""
DISK_FACTOR: Final = 4
"""The disk alert fires below this multiple of `disk_free_bytes_min`: 1 GiB by default."""
DISK_RESOLVED_FACTOR: Final = 5
"""Multiple at which the disk alert resolves. The gap prevents flapping."""
SHOWN_SECONDS: Final = 600.0
"""Lifetime of alerts that have no resolving event, such as a join attempt from another run."""
OTHER_STORE_ALERTS_MAX: Final = 16
"""Maximum alerts of each such kind. Clients choose their names, so they could crowd out other alerts."""
STANDBY_GRACE_SECONDS: Final = 10.0
"""Absence of a standby before its alert fires. After an outage of the database, standbys return within this time."""
PORT_REPORT_SECONDS: Final = 2 * STALL_SECONDS
"""Lifetime of a report of closed ports. The worker that starts a run renews it only when it repeats its upload."""
WARNINGS_MAX: Final = 256
"""Maximum alerts in a status message."""


@dataclass
class Alerts:
    """The active alerts and the counters that trigger them."""

    settings: RoutingSettings
    shared: SharedCondition | None = None
    """The last condition of a shared store, or None for an embedded one."""
    _active: dict[tuple[str, str], WarningInfo] = field(default_factory=dict)
    """Keyed by event name and subject."""
    _until: dict[tuple[str, str], float] = field(default_factory=dict)
    """Expiry times of alerts that have no resolving event."""
    _num_single: int = 0
    """Single-participant rounds since the last full cycle without one."""
    _num_shared: int = 0
    """Rounds since the last single-participant round."""
    _num_lagging: int = 0
    """Consecutive rounds after which a fragment lagged."""
    _only: str = ""
    """The sole contributor to recent rounds."""
    _has_others: bool = False
    """Whether other learners were training at the last round."""
    _num_only: int = 0
    """Consecutive rounds with only that contributor."""
    _expired: dict[str, tuple[ContributionId, int]] = field(default_factory=dict)
    """Learner -> its last expired contribution and the number of consecutive expiries."""
    _scripts: dict[str, Mapping[str, str]] = field(default_factory=dict)
    """Learner -> the fingerprints in its last HELLO."""
    _script_alerts: dict[str, Alert | None] = field(default_factory=dict)

    _unsaved: set[int] = field(default_factory=set)
    """Fragments whose last checkpoint could not be stored."""
    _standby_missing_since: float | None = None

    def infos(self) -> tuple[WarningInfo, ...]:
        """Return the active alerts, oldest first."""
        return tuple(sorted(self._active.values(), key=lambda one: one.since_unix))[:WARNINGS_MAX]

    # ---------------------------------------------------------------------------------------------------------- rounds

    def record_commit(
        self,
        learners: Collection[str],
        training: Collection[str],
        where: Mapping[str, int],
        sync: SyncSettings,
        unix: float,
        features: Collection[str] = (),
        live: Collection[str] = (),
    ) -> list[Log]:
        """Record a version merged from `learners` while the learners in `training` were taking steps.

        `where` holds the `fragment` and `version` log fields. `features` are those of the run. `live` are
        all connected learners.
        """
        logs = []
        is_automatic = AUTO_GRACE in features
        has_window = is_automatic or sync.grace_max_seconds > 0
        if sync.quorum > 1 or has_window:  # otherwise single-participant rounds are intended
            logs += self._check_participation(learners, training, where, sync.num_fragments, unix, is_automatic)
        if not sync.is_deterministic:  # deterministic mode has a single learner
            logs += self._check_isolation(learners, training, live, sync.num_fragments, unix)
        return logs

    def record_stalls(self, stalled: Mapping[str, float], live: Collection[str], unix: float) -> list[Log]:
        """Keep one alert for each learner in `stalled`, which maps it to its seconds without a step."""
        name = "learner.stalled"
        logs = self._end_others(name, "learner.resumed", stalled, live)
        for learner, seconds in stalled.items():
            alert = Alert(
                f"Worker {learner} sends heartbeats but takes no steps, so rounds go on without it until it steps "
                "again.",
                "If it hangs, check its device and data loader, and restart it. Before a planned pause, call "
                "Learner.flush().",
            )
            logs += self._begin(name, learner, alert, unix, learner=learner, seconds=round(seconds, 1))
        return logs

    def record_not_finite(self, learners: Collection[str], training: Collection[str], unix: float) -> list[Log]:
        """Keep one alert for each of the `learners`, which keep computing NaN or infinity."""
        name = "learner.not_finite"
        logs = self._end_others(name, "learner.recovered", learners, training)
        for learner in sorted(learners):
            alert = Alert(
                f"Worker {learner} keeps computing NaN or infinity, so rounds go on without it.",
                "If the others train well, check its device. Otherwise lower the learning rate ("
                + advised("change", "--learning-rate")
                + ", or in your script), or check the data.",
            )
            logs += self._begin(name, learner, alert, unix, learner=learner)
        return logs

    def record_checkpoint_errors(self, errors: Mapping[str, str], training: Collection[str], unix: float) -> list[Log]:
        """Keep one alert for each learner in `errors`, which maps it to the reason why its checkpoint failed."""
        name = "checkpoint.failing"
        logs = self._end_others(name, "checkpoint.recovered", errors, training)
        for learner, error in errors.items():
            alert = Alert(
                f"Worker {learner} cannot write its checkpoint, so a restart would lose its recent work.",
                f"Free space in its checkpoint folder, or check that disk. The error: {error:.300}",
            )
            logs += self._begin(name, learner, alert, unix, learner=learner)
        return logs

    def record_blocked(
        self, blocked: Mapping[str, str], needed_by: Mapping[str, str], live: Collection[str], unix: float
    ) -> list[Log]:
        """Keep one alert for each learner in `blocked`, which maps it to the direction that does not move."""
        name = "learner.blocked"
        logs = self._end_others(name, "learner.unblocked", blocked, live)
        for learner, direction in blocked.items():
            reason = needed_by.get(learner)
            effect = f"The run needs it because of {reason}" if reason else "Any other workers make up for it"
            alert = Alert(
                f"Worker {learner} sends heartbeats, but its {direction} do not move, so its work is not merged.",
                f"{effect}. Check its bulk connection (the broker's second port), or its relay's, with "
                + advised("doctor")
                + ".",
            )
            logs += self._update(name, learner, alert, unix, learner=learner, direction=direction)
        return logs

    def record_fragments(self, heads: Sequence[VersionInfo], unix: float) -> list[Log]:
        """Keep an alert while some of the trained fragments have merged far fewer tokens than another."""
        name, first = "fragments.lagging", max(heads, key=lambda head: head.tokens_total)
        fraction = 2 * LAG_FRACTION if (name, "") in self._active else LAG_FRACTION
        lagging = [head.fragment for head in heads if head.tokens_total < fraction * first.tokens_total]
        self._num_lagging = self._num_lagging + 1 if lagging else 0
        if self._num_lagging < LAG_CYCLES * len(heads) or first.version < LAG_VERSIONS_MIN:
            return self._end(name, "", "fragments.caught_up")
        alert = Alert(
            f"Part of the model is hardly trained: fragment {first.fragment} has merged far more tokens than "
            f"{few_names([str(one) for one in lagging])}.",
            "If workers are killed within one interval, lower sync.interval_steps. Otherwise check the outer's log.",
        )
        return self._show(name, alert, unix, fragments=lagging)

    def record_closed_ports(self, sessions: Sessions, now: float, unix: float) -> list[Log]:
        """Keep one alert for each connected client that reaches only some of its peer's ports."""
        name, logs = "client.blocked", []
        present = {one.id: one for one in sessions if not one.has_left and now - one.heard_at < PORT_REPORT_SECONDS}
        blocked = {client: one for client, one in present.items() if one.closed_ports}
        for client in [subject for event, subject in self._active if event == name and subject not in blocked]:
            ended = self._end(name, client, "client.unblocked", id=client)
            logs += ended if client in present else []
        for client, one in blocked.items():
            ports = [f"{port:.300}" for port in one.closed_ports]
            alert = closed_ports_alert(f"{one.role.capitalize()} {client}", ports)
            logs += self._update(name, client, alert, unix, role=one.role, id=client)  # one port may have opened
        return logs

    def record_waits(
        self,
        timings: Sequence[Timing],
        costs: Sequence[SyncCosts],
        unix: float,
        stragglers: Mapping[str, Straggler],
        write_seconds: float,
    ) -> list[Log]:
        """Keep an alert while the learners with these reports spend much of their time waiting for rounds."""
        times = slow_rounds.round_times(timings)
        if times is None or times.num_learners == 1 or times.waiting_fraction < slow_rounds.RESOLVED_FRACTION:
            return self._end("rounds.slow", "", "rounds.slow_ended")
        if not times.is_waiting_long:
            return []
        fields = {"round_steps": round(times.round_steps), "waiting_fraction": round(times.waiting_fraction, 2)}
        return self._show("rounds.slow", slow_rounds.advice(times, costs, stragglers, write_seconds), unix, **fields)

    def _end_others(self, name: str, ending: str, affected: Collection[str], present: Collection[str]) -> list[Log]:
        """End this alert for the learners that are no longer affected."""
        logs = []
        for learner in [subject for event, subject in self._active if event == name and subject not in affected]:
            ended = self._end(name, learner, ending, learner=learner)
            if learner in present:  # a departure has already been logged
                logs += ended
        return logs

    def _check_participation(
        self,
        learners: Collection[str],
        training: Collection[str],
        where: Mapping[str, int],
        cycle: int,
        unix: float,
        is_automatic: bool,
    ) -> list[Log]:
        name = "round.alone"
        others = set(training) - set(learners)
        if len(learners) == 1 and others:
            self._num_shared = 0
            self._num_single += 1
            if self._num_single < SINGLE_CYCLES * cycle:
                return []
            [learner] = learners
            remedy = (
                "to wait longer for them, raise sync.grace_min_seconds up to 10"  # it stays automatic
                if is_automatic
                else "check sync.overlap_steps and sync.grace_max_seconds"
            )
            alert = Alert(
                f"Many rounds have one participant, the last only {learner} although {few_names(others)} also trained.",
                f"Slower workers miss the grace window, and their work goes into later rounds; {remedy}.",
            )
            return self._begin(name, "", alert, unix, **where, learner=learner, num_others=len(others))
        self._num_shared += 1
        if self._num_shared < cycle:
            return []
        num_rounds, self._num_single = self._num_single, 0
        return self._end(name, "", "round.shared", **where, num_rounds=num_rounds)

    def _check_isolation(
        self, learners: Collection[str], training: Collection[str], live: Collection[str], cycle: int, unix: float
    ) -> list[Log]:
        name = "learner.alone"
        others = set(training) - set(learners)
        has_newcomers, self._has_others = bool(others) and not self._has_others, bool(others)
        if set(learners) != {self._only} or has_newcomers:
            ended = self._end(name, self._only, "learner.accompanied", learner=self._only)
            self._only, self._num_only = next(iter(learners)) if len(learners) == 1 else "", 1
            return ended
        self._num_only += 1
        if self._num_only < ALONE_CYCLES * cycle:
            return []
        if others:
            cause, remedy = (
                f"{few_names(others)} also trained but submitted nothing",
                "Check their logs and their uplinks.",
            )
        elif idle := set(live) - set(learners):
            cause = f"{few_names(idle)} joined but took no steps"
            remedy = "Their logs say why: they may be starting, or the data may have too few parts for all workers."
        else:
            cause = "no other worker trains"
            remedy = "If you expect other workers, check the broker address that they use."
        problem = f"Worker {self._only} was the only contributor in the last {ALONE_CYCLES} cycles: {cause}."
        alert = Alert(problem, remedy)
        begun = self._update(name, self._only, alert, unix, learner=self._only, num_cycles=ALONE_CYCLES)
        return begun if others else [replace(entry, level="info") for entry in begun]  # one worker may be the plan

    # --------------------------------------------------------------------------------------------------- contributions

    def record_expiry(
        self, name: ContributionId, versions_behind: int, unix: float, features: Collection[str] = ()
    ) -> list[Log]:
        """Record a contribution refused as too stale. Repeated offers of it count once."""
        last, num = self._expired.get(name.learner, (None, 0))
        num += last != name
        self._expired[name.learner] = name, num
        if num < EXPIRED_IN_A_ROW:
            return []
        shorter = "" if AUTO_INTERVAL in features else "with a smaller sync.interval_steps or "
        alert = Alert(
            f"The last {EXPIRED_IN_A_ROW} contributions of worker {name.learner} all came too late: its steps or its "
            "link are too slow for sync.max_staleness.",
            f"Raise that limit, or contribute more often {shorter}with sync.has_dynamic_interval.",
        )
        fields = {"learner": name.learner, "num_expired": num, "versions_behind": versions_behind}
        return self._begin("learner.outdated", name.learner, alert, unix, **fields)

    def record_acceptance(self, learner: str) -> list[Log]:
        """Record an accepted contribution and resolve the learner's staleness alert."""
        self._expired.pop(learner, None)
        return self._end("learner.outdated", learner, "learner.caught_up", learner=learner)

    def record_script(self, learner: str, own: Mapping[str, str], record: RunRecord | None) -> list[Log]:
        """Record the fingerprints in a learner's HELLO, and log how they differ from the run's."""
        if record is None or self._scripts.get(learner) == own:
            return []
        self._scripts[learner] = own
        self._active.pop(("script.differs", learner), None)
        self._script_alerts[learner] = alert = script_alert(record, learner, own)
        return [log("warning", "script.differs", learner=learner, text=alert.text)] if alert else []

    def _check_scripts(self, live: Collection[str], unix: float) -> None:
        """Show those alerts only while live learners disagree. If all have changed alike, that was meant."""
        alerts = {learner: alert for learner, alert in self._script_alerts.items() if alert}
        scripts = [own for learner, own in self._scripts.items() if learner in live] if alerts else []
        merged = {key: value for own in scripts for key, value in own.items()}
        is_mixed = any(differing(merged, own) for own in scripts if own != merged)
        for learner, alert in alerts.items():
            if is_mixed and learner in live:
                self._begin("script.differs", learner, alert, unix)
            else:
                self._active.pop(("script.differs", learner), None)

    # ----------------------------------------------------------------------------------------------------------- sites

    def record_sites(self, sites: Sites, record: RunRecord, num_cycles: int, unix: float) -> list[Log]:
        """Bring the alerts about sites up to date, after `num_cycles` versions of each fragment. Call periodically."""
        active = {key for key in self._active if key[0] in SITE_ALERTS}
        alerts = site_alerts(sites, record, self.settings, num_cycles=num_cycles, active=active)
        logs = []
        for name, site in sorted(active - alerts.keys()):
            logs += self._end(name, site, "site.alert_ended", site=site, alert=name)
        for (name, site), alert in alerts.items():
            logs += self._update(name, site, alert, unix, site=site)
        return logs

    # ---------------------------------------------------------------------------------------------- storage, other runs

    def poll(self, *, disk_free_bytes: int, stored_bytes: int, live: Collection[str], unix: float) -> list[Log]:
        """Check storage usage and drop obsolete alerts. Call periodically."""
        for key in [key for key, until in self._until.items() if unix >= until]:
            del self._until[key], self._active[key]
        for learner in self._expired.keys() - set(live):
            # The learner's departure has already been logged.
            del self._expired[learner]
            self._active.pop(("learner.outdated", learner), None)
        self._check_scripts(live, unix)
        return [*self._check_disk(disk_free_bytes, unix), *self._check_stored(stored_bytes, unix)]

    def _check_disk(self, free: int, unix: float) -> list[Log]:
        limit = self.settings.disk_free_bytes_min
        fields = {"limit": "disk_free_bytes_min", "bytes": free, "limit_bytes": limit}
        if free >= DISK_RESOLVED_FACTOR * limit:
            return self._end("store.filling", "disk", "store.relieved", **fields)
        if free >= DISK_FACTOR * limit:
            return []
        alert = Alert(
            f"The store's disk has {free} bytes left, and uploads pause below {limit} (broker.disk_free_bytes_min).",
            "Free disk space or lower broker.versions_kept.",
        )
        return self._begin("store.filling", "disk", alert, unix, **fields)

    def _check_stored(self, stored: int, unix: float) -> list[Log]:
        limit = self.settings.stored_bytes_max
        if limit is None:
            return []
        fields = {"limit": "stored_bytes_max", "bytes": stored, "limit_bytes": limit}
        if stored < RESOLVED_FRACTION * limit:
            return self._end("store.filling", "stored", "store.relieved", **fields)
        if stored < FULL_FRACTION * limit:
            return []
        alert = Alert(
            f"The store holds {stored} of at most {limit} bytes (broker.stored_bytes_max), and uploads pause at the "
            "limit.",
            "Raise it, or lower broker.versions_kept or outer.checkpoint_versions.",
        )
        return self._begin("store.filling", "stored", alert, unix, **fields)

    def record_checkpoint(self, fragment: int, fault: str, unix: float) -> list[Log]:
        """Record why a fragment's checkpoint cannot be stored or, if `fault` is empty, that it was stored."""
        name = "checkpoint.blocked"
        if not fault:
            self._unsaved.discard(fragment)
            return [] if self._unsaved else self._end(name, "", "checkpoint.unblocked", fragment=fragment)
        self._unsaved.add(fragment)
        alert = Alert(
            f"The outer cannot checkpoint fragment {fragment}: {fault:.500}.",
            "Free space in the store or raise the broker's limit; until then nothing is pruned, and a new outer has "
            "more versions to recompute.",
        )
        return self._begin(name, "", alert, unix, fragment=fragment)

    def record_points(self, shortage: str, unix: float) -> list[Log]:
        """Record why the store keeps fewer rollback points than it should or, if `shortage` is empty, that all fit."""
        name = "rollback.points_limited"
        if not shortage:
            return self._end(name, "", "rollback.points_fit")
        return self._show(name, Alert.from_text(shortage), unix)

    def record_other_store(self, role: str, name: str, run: str, store: str, alert: Alert, unix: float) -> list[Log]:
        """Record a join attempt from a run with the same name in another store."""
        return self._show_briefly("run.duplicated", name, alert, unix, role=role, id=name, run=run, store=store)

    def record_crashes(self, child: str, region: str, error: str, unix: float) -> list[Log]:
        """Record that a process has crashed repeatedly, the last time with this error."""
        remedy = "Check its log there. Last crash: " + truncated(error, 600)
        alert = Alert(f"{child} in region {region} keeps crashing.", remedy)
        return self._show_briefly("child.crashing", child[:NAME_LENGTH_MAX], alert, unix, child=child, region=region)

    def record_damage(self, digests: Collection[str], unix: float) -> list[Log]:
        """Record which indexed blobs are known to be missing or corrupt."""
        if not digests:
            return self._end("store.damaged", "", "store.repaired")
        alert = Alert(
            f"Stored blobs are missing or corrupt ({len(digests)} in all: {few_names([one[:12] for one in digests])}).",
            "Check the disk, or remove the bucket's expiry rule, and run "
            + advised("check")
            + ". The alert ends when they have been pruned or uploaded again; restart the broker if you restore them "
            "yourself.",
        )
        return self._show("store.damaged", alert, unix, num_blobs=len(digests))

    # ---------------------------------------------------------------------------------------------------- shared store

    def record_shared(self, shared: SharedCondition, unix: float) -> list[Log]:
        """Record the condition of a shared store. Call periodically."""
        self.shared, logs = shared, []
        for name, ending, text in (
            ("store.unavailable", "store.available", shared.bucket.outage),
            ("store.deletes_refused", "store.deletes_resumed", shared.bucket.deletes_refused),
        ):
            logs += self._show(name, Alert.from_text(text), unix) if text else self._end(name, "", ending)
        return logs + self._check_standbys(shared.standbys, unix)

    def _check_standbys(self, standbys: Standbys, unix: float) -> list[Log]:
        if standbys.num_live >= standbys.num_expected:
            self._standby_missing_since = None
            return self._end("standby.lost", "", "standby.restored", num_standbys=standbys.num_live)
        if self._standby_missing_since is None:
            self._standby_missing_since = unix
        if unix - self._standby_missing_since < STANDBY_GRACE_SECONDS:
            return []
        alert = Alert(
            f"Only {standbys.num_live} of {standbys.num_expected} standby brokers are running.",
            "Start another broker with the same --index and --blobs. If you want fewer, the alert ends after a day, "
            "or when all brokers are stopped and started again.",
        )
        return self._show("standby.lost", alert, unix, num_standbys=standbys.num_live)

    # ------------------------------------------------------------------------------------------------------ alert state

    def _show(self, event: str, alert: Alert, unix: float, /, **fields: Any) -> list[Log]:
        """Begin an alert about the whole run, or bring its text up to date."""
        return self._update(event, "", alert, unix, **fields)

    def _show_briefly(self, event: str, subject: str, alert: Alert, unix: float, /, **fields: Any) -> list[Log]:
        """Begin or renew an alert that has no resolving event."""
        key = event, subject
        if key not in self._until and sum(name == event for name, _ in self._until) >= OTHER_STORE_ALERTS_MAX:
            return []
        self._until[key] = unix + SHOWN_SECONDS
        return self._update(event, subject, alert, unix, **fields)

    def _update(self, event: str, subject: str, alert: Alert, unix: float, /, **fields: Any) -> list[Log]:
        """Begin an alert, or bring its text up to date."""
        if (active := self._active.get((event, subject))) is not None and active.text != alert.text:
            self._active[event, subject] = alert.info(event, subject, active.since_unix)
        return self._begin(event, subject, alert, unix, **fields)

    def _begin(self, event: str, subject: str, alert: Alert, unix: float, /, **fields: Any) -> list[Log]:
        if (event, subject) in self._active:
            return []
        self._active[event, subject] = alert.info(event, subject, unix)
        return [log("warning", event, **fields, text=alert.text)]

    def _end(self, event: str, subject: str, ending: str, /, **fields: Any) -> list[Log]:
        return [] if self._active.pop((event, subject), None) is None else [log("info", ending, **fields)]


def few_names(names: Collection[str]) -> str:
    """Format up to three names and the count of the rest."""
    shown = sorted(names)[:3]
    more = len(names) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")
