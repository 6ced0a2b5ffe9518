"""Decide whether a run is healthy, and say what to do if it is not. Performs no I/O."""

import math
import re
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from isles.ops.crash import Crash
from isles.ops.format import counted, percent, seconds_text
from isles.ops.monitor.crashes import CRASH_FINDINGS, crash_findings
from isles.ops.monitor.processes import running
from isles.ops.monitor.series import Trends
from isles.ops.monitor.view import WORKING_STATES, Finding, Health, RunView
from isles.proto.messages import LOSS_METRIC, RunState, Status
from isles.proto.observability.alert import Alert
from isles.proto.observability.data_metrics import SKIPPED_METRIC, WAIT_METRIC
from isles.proto.observability.validation import LossTrend, early_stop_text
from isles.proto.run.budget_cuts import cooldown_position, is_cooldown_skipped
from isles.proto.run.features import AUTO_GRACE, AUTO_INTERVAL
from isles.proto.runtime.advice import advised

START_SECONDS: Final = 60.0
"""Time that the other processes get to join after a broker or run has started."""
TAKEOVER_SECONDS: Final = 1.0
"""Time that another outer gets to take over an expired lease."""
OVERDUE_CYCLES: Final = 5
OVERDUE_SECONDS_MIN: Final = 60.0
"""Rounds are overdue after `OVERDUE_CYCLES` mean cycles without one, and at least this long."""
FIRST_ROUND_SECONDS: Final = 900.0
"""The same limit while no cycle has been measured."""
REJECTION_SECONDS: Final = 600.0
"""How long a rejection is listed."""
SHORT_COOLDOWN: Final = 0.01
"""The length of a cooldown below this share of the budget is stated, since it may cover hardly a step."""
SHRUNK_FRACTION: Final = 0.5
"""Silent learners are a warning if at most this share of the earlier number still works. Otherwise they are churn."""
DATA_WAIT_MAX: Final = 0.1
DATA_WAIT_STEPS_MIN: Final = 100
"""A learner's share of time spent waiting for data is reported above `DATA_WAIT_MAX`, after this many steps."""
LEVELS: Final = ("critical", "warning", "info")
BLOCKING_ALERTS: Final = frozenset({"store.unavailable"})
"""Broker alerts during which no round can be committed."""
MISSING_ROLES: Final = {"learners.missing": "worker", "outer.missing": "outer"}
STARTING_TEXT: Final = "The run is starting. Its workers have not taken a step yet."
CONTAINER_ID: Final = re.compile(r"[0-9a-f]{12}")
"""The host name that Docker gives a container."""
BROKER_REMEDY: Final = (
    "If the broker has stopped, run " + advised("broker") + ". Workers keep their work, and submit it later."
)


def assess(view: RunView, status: Status, trends: Trends, losses: LossTrend) -> Health:
    """Judge a view whose own `health` is not set yet."""
    validation = [Finding(one.name, "warning", one.text, one.remedy) for one in [losses.problem] if one]
    validation += _site_problems(view)
    alerts, crashes = list(_alerts(view, status)) if view.is_live else [], crash_findings(view.crashes)
    if status.has_ended:
        about_store = [one for one in alerts if one.name.startswith("store.")]
        is_merging = view.is_live and status.run_state is not None and not status.run_state.final_versions
        missing = [one for one in _missing_processes(view, status) if is_merging and one.name == "outer.missing"]
        return Health("finished", _end_text(status), (*missing, *crashes, *about_store, *validation))
    if not view.is_live:
        text = f"The run is stopped at {percent(view.progress)}."
        remedy = "Start it again with the same folder to resume. `isles tail` shows how it ended."
        return Health("stopped", text, (Finding("run.stopped", "info", text, remedy), *crashes, *validation))
    outages = [one for one in alerts if one.level == "critical"]
    if not view.run:
        faults = [*outages, *crashes]
        text = faults[0].text if faults else f"The broker at {view.place} has no run yet: the first worker starts one."
        return Health("critical" if faults else "waiting", text, tuple(alerts))
    if status.sites_awaited and not outages:
        return Health("critical" if crashes else "waiting", awaited_sites_text(status), tuple(alerts))
    blockers = list(_missing_processes(view, status))
    problems = [
        *validation,
        *_silent_learners(view),
        *_learner_problems(view),
        *_data_problems(view),
        *(one for one in alerts if one not in outages),
    ]
    if trends.cycle_seconds is None and trends.roundless_seconds > FIRST_ROUND_SECONDS:
        text = f"Nothing was merged for {seconds_text(trends.roundless_seconds)}."
        remedy = (
            f"Unless a cycle takes that long, check the outer's log and run {advised('doctor')} on a worker's machine."
        )
        problems.append(Finding("rounds.overdue", "warning", text, remedy))
    age = min(status.uptime_seconds, view.unix - (view.started_unix or 0.0))
    has_merged = view.last_round_seconds is not None and view.last_round_seconds <= age
    is_troubled = any(one.name != "child.abandoned" for one in problems)  # which outlasts a restart
    if blockers and not is_troubled and not outages and not has_merged and age < START_SECONDS:
        return Health("waiting", f"The run is starting. {blockers[0].text}", tuple(problems))
    blockers = [*outages, *blockers, *_full_store(status)] or list(_overdue_rounds(status, trends))
    causes = _causes(blockers, view.crashes)
    named = {(one.name, one.subjects) for one in causes}
    problems = [one for one in problems if (one.name, one.subjects) not in named]
    located = (_with_hosts(one, view) for one in (*causes, *blockers, *problems))
    findings = tuple(sorted(located, key=lambda one: LEVELS.index(one.level)))
    if findings and findings[0].level != "info":
        return Health("critical" if blockers else "warning", findings[0].text, findings)
    if all(one.state == "starting" for one in view.learners if one.state in WORKING_STATES):
        return Health("waiting", STARTING_TEXT, findings)
    working = [region.num_working for region in view.regions if region.num_working]
    where = f"{counted(sum(working), 'worker')} in {counted(len(working), 'region')}"
    return Health("healthy", f"Training on {where}.", findings)


def _causes(blockers: Sequence[Finding], crashes: Sequence[Crash]) -> list[Finding]:
    """Return the crashes for which the run lacks workers or an outer. They come first, since they have the error."""
    roles = {MISSING_ROLES.get(one.name) for one in blockers}
    return [replace(one, level="critical") for one in crash_findings(one for one in crashes if one.role in roles)]


def _start_advice(view: RunView, role: str, advice: str) -> str:
    """Advise to start a process only if nothing is doing that already."""
    is_restarted = any(one.role == role and not one.is_given_up for one in view.crashes)
    return "Wait for the restart. If the error repeats, fix its cause." if is_restarted else advice


def _with_hosts(finding: Finding, view: RunView) -> Finding:
    """Say where the affected learners run. Their IDs need not match the numbers of their containers."""
    hosts = {one.learner: one.host for one in view.learners if one.host} if finding.subjects else {}
    places = [f"{name} was last seen {place_text(hosts[name])}." for name in finding.subjects[:3] if name in hosts]
    parts = [*places, finding.remedy] if finding.name in CRASH_FINDINGS else [finding.remedy, *places]  # a path is last
    return replace(finding, remedy=" ".join(parts).strip()) if places else finding


def place_text(host: str) -> str:
    return f"in the container {host}" if CONTAINER_ID.fullmatch(host) else f"on the host {host}"


def _end_text(status: Status) -> str:
    if status.ended_progress is not None:
        who = f"The script of worker {status.ended_by_worker}" if status.ended_by_worker else "An operator"
        return f"{who} has ended the run at {percent(status.ended_progress)}."
    if status.early_stop is not None:
        return f"The run has ended at {percent(status.shown_progress)}: {early_stop_text(status.early_stop)}."
    if (state := status.run_state) is not None and state.is_privacy_spent:
        return "Every site has spent its privacy budget."
    if state is not None and cooldown_position(state.budget.amount, state.budget_cuts) is not None:
        return f"An operator has ended the run{cooldown_text(state)}."
    return "The run has reached its budget."


def cooldown_text(state: RunState) -> str:
    """Continue "ended the run" for a budget that ends with a cooldown."""
    if is_cooldown_skipped(state.budget.tokens, state.budget_cuts):
        return ", but work from before the cooldown spent the budget, so the cooldown was skipped or cut short"
    if (tokens := state.budget.tokens) and (length := tokens - state.budget_cuts[-1].start) < SHORT_COOLDOWN * tokens:
        return f" with a cooldown of only {counted(length, 'token')}"
    return " with a cooldown"


def awaited_sites_text(status: Status) -> str:
    text = f"Waiting for {counted(status.sites_awaited, 'more site')} to join before the first step."
    remedy = "Revoke any key that no site will use, or start with fewer by setting --min-sites."
    return f"{text} Missing: {', '.join(status.sites_missing)}. {remedy}" if status.sites_missing else text


def automatic_cycle_seconds(status: Status) -> float:
    """Return the cycle that an automatic interval and grace window imply, which can far exceed all earlier ones.

    Fixed settings count as 0.
    """
    if (sync := status.sync) is None:
        return 0.0
    seconds = sync.grace_seconds if AUTO_GRACE in sync.automatic else 0.0
    steps = [one.step_seconds for one in status.learners if one.is_live and one.step_seconds]
    if steps and AUTO_INTERVAL in sync.automatic:
        seconds += sync.interval_steps * statistics.median_low(steps)
    return seconds


def unreachable(text: str, remedy: str = "") -> Health:
    return Health("unreachable", text, (Finding("broker.unreachable", "critical", text, remedy),))


def broker_alerts(view: RunView, status: Status) -> list[Finding]:
    """Return the findings that need no history: missing required learners, silent relays and the broker's alerts."""
    alerts = list(_alerts(view, status))
    if status.run and not status.has_ended:
        return [*_missing_required(view, status), *alerts]
    return [one for one in alerts if one.name != "relay.silent"]


def _num_working(view: RunView, status: Status) -> int:
    live = {one.learner for one in status.learners if one.is_live}
    return sum(one.state in WORKING_STATES and one.learner in live for one in view.learners)


def _missing_required(view: RunView, status: Status) -> Iterator[Finding]:
    if (working := _num_working(view, status)) < status.num_required:
        text = f"Rounds wait: {working} of {status.num_required} required workers are live."
        remedy = _start_advice(view, "worker", "Start more workers, or lower outer.require_learners.")
        yield Finding("learners.missing", "critical", text, remedy)


def _missing_processes(view: RunView, status: Status) -> Iterator[Finding]:
    yield from _missing_required(view, status)
    if not status.num_required and not _num_working(view, status):
        remedy = (
            "Start workers, with `isles worker` or `docker compose up --detach`. If they are running, check their "
            f"logs and run {advised('doctor')} on their machines."
        )
        yield Finding("learners.missing", "critical", "No worker is training.", _start_advice(view, "worker", remedy))
    left = {lease.fragment: lease.expires_seconds for lease in status.leases}
    # A released lease has exactly 0 s left. That is normal while outers hand fragments to each other.
    expired = [fragment for fragment, seconds in left.items() if seconds < -TAKEOVER_SECONDS]
    if expired or not any(left.values()):
        which = f" {len(expired)} of the {len(left)} fragments" if 0 < len(expired) < len(left) else ""
        remedy = f"Start {advised('outer')}, or check its log. Workers keep their work until it is merged."
        yield Finding("outer.missing", "critical", f"No outer is merging{which}.", _start_advice(view, "outer", remedy))


def _full_store(status: Status) -> Iterator[Finding]:
    if status.store is not None and status.store.disk_free_bytes < status.store.disk_free_bytes_min:
        remedy = "Free disk space, or lower broker.versions_kept."
        yield Finding("store.full", "critical", "The store's disk is full, so uploads pause.", remedy)


def _overdue_rounds(status: Status, trends: Trends) -> Iterator[Finding]:
    if trends.cycle_seconds is None:
        return
    cycle, waited = max(trends.cycle_seconds, automatic_cycle_seconds(status)), trends.roundless_seconds
    if waited > max(OVERDUE_SECONDS_MIN, OVERDUE_CYCLES * cycle):
        text = f"Nothing was merged for {seconds_text(waited)}; a cycle usually takes {seconds_text(cycle)}."
        remedy = f"Check the outer's log, and run {advised('doctor')} on a worker's machine to test its uploads."
        yield Finding("rounds.overdue", "critical", text, remedy)


def _data_problems(view: RunView) -> Iterator[Finding]:
    for source in (one for one in view.sources if one.passes > 1):
        text = f"The data source {source.name} repeats: this is pass {source.passes:,}."
        yield Finding(
            "data.repeated", "info", text, "If that is not intended, start a run with more data or a lower weight."
        )
    if lost := {one.learner: share for one in view.learners if (share := one.metrics.get(SKIPPED_METRIC, 0.0)) > 0}:
        most = percent(min(1.0, max(lost.values())))
        text = f"Up to {most} of the rows that {_few(tuple(lost))} read from a stream cannot be trained on."
        remedy = "The worker's log names the rows and the reason. To train on them, fix the data and start a new run."
        yield Finding("data.skipped", "warning", text, remedy, tuple(lost))
    training = [one for one in view.learners if one.state == "training" and one.steps >= DATA_WAIT_STEPS_MIN]
    if waits := {one.learner: wait for one in training if (wait := one.metrics.get(WAIT_METRIC, 0.0)) > DATA_WAIT_MAX}:
        most = percent(min(1.0, max(waits.values())))
        text = f"Waiting for data takes up to {most} of the time of {_few(tuple(waits))}."
        remedy = "Check the link to the data and the free cores there, and that the sources have enough shards."
        yield Finding("data.slow", "info", text, remedy, tuple(waits))


def _site_problems(view: RunView) -> Iterator[Finding]:
    if names := tuple(site.site for site in view.sites if site.validation.get(LOSS_METRIC, 0.0) is None):
        text = f"The validation loss of {_few(names, 'site')} is NaN or infinite."
        remedy = (
            "Check the held-out data and the precision there. If all sites are affected, lower the learning rate "
            f"({advised('change', '--learning-rate')}, or in your script)."
        )
        yield Finding("validation.not_finite", "warning", text, remedy, names)


def _silent_learners(view: RunView) -> Iterator[Finding]:
    silent = {learner.learner: learner.last_seen_seconds for learner in view.learners if learner.state == "silent"}
    if not silent:
        return
    names, since = tuple(sorted(silent, key=silent.__getitem__)), view.unix - max(silent.values())
    text = f"No heartbeat from {_few(names)} for {seconds_text(min(silent.values()))}."
    earlier = [point.value for point in view.history.learners if point.unix <= since]
    later = [point.value for point in view.history.learners if point.unix > since]
    num_working = sum(region.num_working for region in view.regions)
    num_before = math.ceil(max([*earlier[-1:], *later], default=num_working + len(silent)))  # the points are means
    if num_working > SHRUNK_FRACTION * num_before:
        yield Finding("learner.silent", "info", text, "The other workers go on.", names, since)
    else:
        remedy = (
            "Any other workers go on. If you have removed it, do nothing: this alert ends by itself. Otherwise check "
            "the machine and its link, and restart the worker."
        )
        yield Finding("learner.silent", "warning", text, remedy, names, since)


def _learner_problems(view: RunView) -> Iterator[Finding]:
    learners = view.learners
    if names := tuple(one.learner for one in learners if one.state in WORKING_STATES and LOSS_METRIC in one.not_finite):
        remedy = (
            f"Lower the learning rate ({advised('change', '--learning-rate')}, or in your script), or check the data "
            "and the precision."
        )
        yield Finding("loss.not_finite", "warning", f"The loss of {_few(names)} is NaN or infinite.", remedy, names)
    since = view.unix - REJECTION_SECONDS
    if rejected := [one for one in view.events if one.event == "contribution.rejected" and one.unix >= since]:
        names = tuple(sorted({one.learner for one in rejected}))
        text = f"The outer recently rejected {counted(len(rejected), 'contribution')} of {_few(names)}."
        remedy = f"Check the data and the learning rate there. Last reason: {rejected[-1].fields.get('reason')}"
        yield Finding("contribution.rejected", "warning", text, remedy, names, rejected[0].unix)


def _alerts(view: RunView, status: Status) -> Iterator[Finding]:
    for region in view.regions:
        if region.relays and not any(relay.is_live for relay in region.relays):
            text = f"No relay of region {region.region} has a link to the broker."
            remedy = "Check the relay and its link. Its workers train on for a while, or connect directly."
            names, since = tuple(one.relay for one in region.relays), max(one.last_seen_unix for one in region.relays)
            yield Finding("relay.silent", "warning", text, remedy, names, since)
    yield from crash_findings(view.crashes)
    for report in dict.fromkeys(one.report for one in running(status) if one.report.obstacle):
        text, remedy = f"{report.name} cannot start yet: {report.obstacle}", "It keeps trying."
        yield Finding("child.retrying", "warning", text, remedy, (report.name,))
    repeats = {("child.crashing", one.name) for one in view.crashes}
    for alert in (one for one in status.warnings if (one.name, one.subject) not in repeats):
        text, remedy = Alert.from_info(alert)
        is_expected = alert.name == "learner.alone" and sum(region.num_working for region in view.regions) <= 1
        subjects = (alert.subject,) if alert.subject else ()
        finding = Finding(alert.name, "warning", text, remedy, subjects, alert.since_unix)
        if alert.name in BLOCKING_ALERTS:
            finding = replace(finding, level="critical")
        yield replace(finding, level="info") if is_expected else finding


def _few(names: Sequence[str], noun: str = "worker") -> str:
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return f"{noun}{'s' if len(names) > 1 else ''} {', '.join(names[:3])}{more}"
