"""Progress display of `isles up` and `isles follow`.

A terminal is redrawn in place, other outputs get periodic lines, and `--json` shows nothing.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Final, Protocol

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from isles.ops.follow.summary_text import change_text, loss_unit
from isles.ops.format import (
    NOT_FINITE,
    amount,
    counted,
    loss_text,
    make_table,
    metric_text,
    percent,
    rate,
    seconds_text,
    sparkline,
)
from isles.ops.hosts.link import CONNECTING
from isles.ops.monitor.health import awaited_sites_text
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.view import Finding, LearnerView, RunView
from isles.ops.processes.activities import AWAITING_SITES, SCRIPT, activities_text
from isles.ops.processes.child import Child
from isles.ops.terminal.alerts import SHOWN_MAX, finding_label, finding_lines
from isles.ops.terminal.faults import ActiveFault, FaultProgress
from isles.ops.terminal.status import COLUMNS, STYLES, column_heading
from isles.proto.messages import LOSS_METRIC, RelayInfo, Status
from isles.proto.observability.validation import EXAMPLES_METRIC
from isles.proto.run.record import Budget
from isles.workers.trainer.tasks.base import BUILT_IN

REDRAW_SECONDS: Final = 0.25
LINE_SECONDS: Final = 10.0
"""Interval between progress lines if the output is not a terminal."""
CHANGE_SECONDS: Final = 2.0
REPEAT_SECONDS: Final = 60.0
"""While a run starts or ends, a line is printed this soon if it has changed, and this late if it has not."""
EVENTS_SHOWN: Final = 5
HOSTS_SHOWN: Final = 8
METRICS_SHOWN: Final = 3
EVENTS_KEPT: Final = 256
"""Enough for all events between two updates, even if every process of a large run dies at once."""
LABEL_WIDTH: Final = len("validation loss")
BAR_WIDTH: Final = 16
SPARK_WIDTH: Final = 16
STALE_SECONDS: Final = 5.0
"""The status is marked as stale after this long without a reply from the broker."""
STOPPED_BY_LAUNCHER: Final = frozenset({"learners.missing", "outer.missing"})
"""Findings that are expected while the run shuts down."""
LEARNER_COLUMNS: Final = ("steps", "tokens/s", "s/step")
REGION_COLOURS: Final = ("cyan", "magenta", "yellow", "green", "blue", "red")


@dataclass(frozen=True)
class LoggedWarning:
    """A warning or error that a process logged."""

    child: str
    level: str
    text: str
    """Event and reason, shortened."""


@dataclass
class HostView:
    """The displayed state of a host that is not connected."""

    activity: str = ""
    """The current step of its set-up, with any details after a colon."""
    error: str = ""
    retry_at: float = 0.0


@dataclass
class ProgressView:
    """Data for the display, kept up to date by the follower, and by the supervisor if there is one."""

    run_dir: Path
    budget: Budget
    children: Mapping[str, Child]
    regions: Mapping[str, str]
    """Worker or relay -> region."""
    started_at: float
    task: str = BUILT_IN
    run: RunView | None = None
    """The view of the run that `isles status` also shows."""
    status_at: float | None = None
    unix: float = 0.0
    """Current Unix time, for `last seen`."""
    curve: LossCurve = field(default_factory=LossCurve)
    restarts_before: int = 0
    phase: str = "starting"
    awaited: str = ""
    """Description of the pending shutdown step, if any."""
    events: deque[tuple[float, str]] = field(default_factory=lambda: deque(maxlen=EVENTS_KEPT))

    warned: LoggedWarning | None = None
    """The last warning or error in a child's log."""
    warned_at: float = 0.0
    num_warned: int = 0
    faults: FaultProgress | None = None
    """Injected faults, if the run has a fault plan."""
    devices: Mapping[str, str] = field(default_factory=dict)
    """Process -> the device that it computes on."""
    failures: list[str] = field(default_factory=list)
    """One message for each child without which the run goes on. They stay on the screen."""
    hosts: dict[str, HostView] = field(default_factory=dict)
    """Remote worker -> its host."""
    activities: dict[str, str] = field(default_factory=dict)
    """Process -> what it is doing while it starts. Empty or missing once it is at work."""
    notices: list[str] = field(default_factory=list)
    """Lines that are printed once, and stay in the terminal after the run."""
    tokens_per_epoch: float = 0.0
    """0 unless the user counts in epochs."""

    def warn(self, now: float, warned: LoggedWarning) -> None:
        """Record a child's warning."""
        self.warned, self.warned_at = warned, now
        self.num_warned += 1

    def note(self, now: float, text: str) -> None:
        """Record an event."""
        self.events.append((now - self.started_at, text))

    @property
    def status(self) -> Status | None:
        """The broker's latest status, or None if there is no run yet."""
        return self.run.status if self.run is not None and self.run.run else None

    @property
    def token_unit(self) -> str:
        return self.run.token_unit if self.run is not None else "tokens"

    @property
    def findings(self) -> list[Finding]:
        """The problems that `isles status` would report, except those that a start or shutdown causes."""
        expected = frozenset() if self.phase == "training" else STOPPED_BY_LAUNCHER
        if any(self.children[name].role == "worker" and text != SCRIPT for name, text in self.starting.items()):
            expected |= {"learners.missing"}
        findings = self.run.health.findings if self.run is not None else ()
        return [finding for finding in findings if finding.level != "info" and finding.name not in expected]

    @property
    def starting(self) -> dict[str, str]:
        """The activity of each running process that is not at work yet."""
        running = (name for name, child in self.children.items() if child.is_running and child.is_reachable)
        return {name: self.activities[name] for name in running if self.activities.get(name)}

    @property
    def shown_phase(self) -> str:
        """The phase, which stays `starting` until a worker has taken a step."""
        starting = self.starting
        workers = [name for name, child in self.children.items() if child.role == "worker" and child.is_running]
        is_starting = workers and all(name in starting for name in workers) and not self.tokens_per_second
        return "starting" if self.phase == "training" and is_starting else self.phase

    @property
    def tokens_per_second(self) -> float:
        """The speed of all learners, without the figures that a restarted worker has left behind."""
        learners = self.run.learners if self.run else ()
        return sum(learner.tokens_per_second for learner in learners if not self.activities.get(learner.learner))

    @property
    def train_loss_text(self) -> str:
        """The training loss, or an empty string if there is none yet."""
        if self.run is None:
            return ""
        if LOSS_METRIC in self.run.not_finite:
            return NOT_FINITE
        if self.run.train_loss is not None:
            return loss_text(self.run.train_loss)
        losses = [learner.loss for learner in self.run.learners if learner.loss is not None]
        return loss_text(fmean(losses)) if losses else ""

    @property
    def seconds_left(self) -> float | None:
        """The estimate from recent rounds or, before there are two, from the workers' speed."""
        if self.run is None or self.shown_phase != "training" or self.run.health.verdict not in ("healthy", "warning"):
            return None
        if self.run.eta_seconds is not None or not (self.budget.tokens and self.tokens_per_second):
            return self.run.eta_seconds
        return self.budget.tokens * (1 - self.run.progress) / self.tokens_per_second

    def is_stale(self, now: float) -> bool:
        """Return whether the broker has stopped answering."""
        return self.status_at is not None and now - self.status_at > STALE_SECONDS

    @property
    def num_restarts(self) -> int:
        return self.restarts_before + sum(child.num_restarts for child in self.children.values())


class Display(Protocol):
    """Renders a `ProgressView`."""

    def update(self, view: ProgressView, now: float) -> None:
        """Render the view if an update is due."""

    def close(self) -> None:
        """Release the terminal."""


class SilentDisplay:
    def update(self, view: ProgressView, now: float) -> None:
        return

    def close(self) -> None:
        return


class LineDisplay:
    """Prints periodic progress lines, and events as they occur."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._ticked_at: float | None = None
        self._printed_at = -math.inf
        self._last_event: tuple[float, str] | None = None
        self._line = ""
        self._num_warned = self._num_failures = self._num_notices = 0
        self._devices: dict[str, str] = {}
        self._host_errors: dict[str, str] = {}
        self._host_steps: dict[str, str] = {}

    def update(self, view: ProgressView, now: float) -> None:
        for child, device in sorted(view.devices.items() - self._devices.items()):
            self._devices[child] = device
            self._print(now - view.started_at, f"{child} uses {device}")
        self._print_hosts(view, now)
        for event in self._new_events(view):
            self._print(event[0], event[1])
        for text in view.failures[self._num_failures :]:
            self._print(now - view.started_at, f"warning: {text}")
        self._num_failures = len(view.failures)
        for text in view.notices[self._num_notices :]:
            self._print(now - view.started_at, text)
        self._num_notices = len(view.notices)
        is_due = self._ticked_at is None or now - self._ticked_at >= LINE_SECONDS
        if is_due:
            self._ticked_at = now
            if view.warned is not None and view.num_warned > self._num_warned:
                others = view.num_warned - self._num_warned - 1
                self._num_warned = view.num_warned
                self._print(view.warned_at - view.started_at, warning_line(view.warned, others))
        line = progress_line(view, now)
        if view.shown_phase != "training":
            is_due = now - self._printed_at >= (REPEAT_SECONDS if line == self._line else CHANGE_SECONDS)
        if is_due:
            self._line, self._printed_at = line, now
            self._print(now - view.started_at, line)

    def _print_hosts(self, view: ProgressView, now: float) -> None:
        """Print each new error and each new step, and repeat a step with its details as often as the progress."""
        is_due = self._ticked_at is not None and now - self._ticked_at >= LINE_SECONDS
        for name, host in view.hosts.items():
            if host.error and host.error != self._host_errors.get(name):
                self._print(now - view.started_at, f"warning: {name}: {host.error}")
            step = host.activity.partition(":")[0]
            if step and not (host.error and step == CONNECTING) and (is_due or step != self._host_steps.get(name)):
                self._print(now - view.started_at, f"{name}: {host.activity}")
            self._host_errors[name], self._host_steps[name] = host.error, step

    def _new_events(self, view: ProgressView) -> list[tuple[float, str]]:
        events = list(view.events)
        if self._last_event in events:
            events = events[events.index(self._last_event) + 1 :]
        self._last_event = view.events[-1] if view.events else None
        return events

    def _print(self, seconds: float, text: str) -> None:
        with suppress(OSError):  # output to a full disk must not end the run
            self._console.print(f"{clock_text(seconds)}  {text}", soft_wrap=True, highlight=False, markup=False)

    def close(self) -> None:
        return


class LiveDisplay:
    """Redraws in place."""

    def __init__(self, console: Console) -> None:
        self._live = Live(console=console, auto_refresh=False, transient=True)
        self._live.start()
        self._drawn_at: float | None = None
        self._num_notices = 0

    def update(self, view: ProgressView, now: float) -> None:
        for text in view.notices[self._num_notices :]:
            self._live.console.print(Text(text, style="yellow" if text.startswith("warning") else ""))
        self._num_notices = len(view.notices)
        if self._drawn_at is None or now - self._drawn_at >= REDRAW_SECONDS:
            self._drawn_at = now
            self._live.update(render(view, now), refresh=True)

    def close(self) -> None:
        self._live.stop()


def make_display(console: Console, *, is_silent: bool) -> Display:
    """Choose the display for this console."""
    if is_silent:
        return SilentDisplay()
    return LiveDisplay(console) if console.is_terminal else LineDisplay(console)


# ---------------------------------------------------------------------------------------------------------- line output


def clock_text(seconds: float) -> str:
    """Format elapsed time as minutes and seconds."""
    return f"{int(seconds) // 60:3d}:{int(seconds) % 60:02d}"


def progress_line(view: ProgressView, now: float) -> str:
    """Format the state of the run as one line."""
    status, phase = view.status, view.shown_phase
    if phase == "starting" and view.starting:
        phase += f": {_starting_text(view)}"
    elif view.awaited:
        phase += f": waiting for {view.awaited}"
    if status is None:
        return phase
    if view.shown_phase != "training":
        return ", ".join([phase, *_problems(view, status)])
    parts = [percent(status.shown_progress), _done_text(view, status)]
    if view.train_loss_text:
        parts.append(f"training loss {view.train_loss_text}")
    if view.curve.is_not_finite:
        parts.append(f"validation loss {NOT_FINITE}")
    elif len(points := view.curve.points) > 1 and view.curve.last is not None:
        parts.append(f"validation loss {loss_text(points[0].value)} -> {loss_text(view.curve.last)}")
    parts += [f"{name} {text}" for name, text in _other_metrics(view)]
    if (left := view.seconds_left) is not None and not view.is_stale(now):
        parts.append(f"{seconds_text(left)} left")
    if view.is_stale(now):
        parts.append("the broker does not answer")
    else:
        parts.append(counted(sum(learner.is_live for learner in status.learners), "worker"))
    if status.relays and not view.is_stale(now):
        parts.append(f"{counted(sum(relay.is_live for relay in status.relays), 'relay')} linked")
    if view.num_restarts:
        parts.append(counted(view.num_restarts, "restart"))
    return ", ".join([*parts, *_problems(view, status)])


def _starting_text(view: ProgressView) -> str:
    if view.run is None or not view.run.sites_awaited:
        return activities_text(view.starting)
    others = {name: activity for name, activity in view.starting.items() if activity != AWAITING_SITES}
    awaited = f"waiting for {counted(view.run.sites_awaited, 'more site')} to join"
    if view.status is not None and view.status.sites_missing:
        awaited += f" (missing: {', '.join(view.status.sites_missing)})"
    return f"{activities_text(others)}; {awaited}" if others else awaited


def _problems(view: ProgressView, status: Status) -> list[str]:
    if labels := [finding_label(finding, status.unix) for finding in view.findings]:
        return [f"{counted(len(labels), 'warning')}: {', '.join(labels)}"]
    return [waiting] if (waiting := _waiting_text(view)) else []


def _done_text(view: ProgressView, status: Status) -> str:
    """Format the progress in the unit that the user gave the budget in."""
    totals, budget = status.totals, view.budget
    if (rollback := status.rollback) is not None:
        totals = totals.changed(
            tokens_merged=totals.tokens_merged - rollback.tokens_undone,
            rounds_committed=totals.rounds_committed - rollback.rounds_undone,
        )
    if budget.tokens is None:
        return f"{amount(totals.rounds_committed)} of {counted(budget.amount, 'round')}"
    if size := view.tokens_per_epoch:
        return f"epoch {totals.tokens_merged / size:.2f} of {budget.tokens / size:.4g}"
    return f"{amount(totals.tokens_merged)} of {amount(budget.tokens)} {view.token_unit}"


def _waiting_text(view: ProgressView) -> str:
    """Return why a run that has just started does not merge yet, or an empty string."""
    if view.run is None or view.shown_phase != "training" or view.run.health.verdict != "waiting":
        return ""
    return view.run.health.summary


def _awaited_sites_text(view: ProgressView) -> str:
    status = view.status
    return awaited_sites_text(status) if status and status.sites_awaited and view.phase == "training" else ""


def warning_line(warned: LoggedWarning, num_others: int) -> str:
    """Format a child's warning. `num_others` counts the warnings that are not shown."""
    more = f" ({num_others} more in the logs)" if num_others else ""
    return f"{warned.level} of {warned.child}: {warned.text}{more}"


# ---------------------------------------------------------------------------------------------------------- live screen


def render(view: ProgressView, now: float) -> RenderableType:
    """Render the whole screen."""
    parts: list[RenderableType] = [_title(view, now), Text()]
    if view.devices:
        devices = ", ".join(sorted(set(view.devices.values())))
        parts.append(Text.assemble((f"{'device':{LABEL_WIDTH}}  ", "dim"), devices, no_wrap=True, overflow="ellipsis"))
    if view.status is not None:
        parts += [_metrics(view, view.status), Text()]
    parts += [_process_table(view, now), *_host_lines(view)]
    parts += [Text(text, style="yellow") for text in view.failures]
    if view.awaited:
        parts.append(Text(f"waiting for {view.awaited}", no_wrap=True, overflow="ellipsis"))
    if view.faults is not None:
        parts.append(_faults(view.faults, now))
    if view.run is not None:
        findings = [one for one in view.findings if f"{one.text} {one.remedy}" not in view.failures]
        parts += [_alert(line) for line in finding_lines(findings, view.run.unix, num_max=SHOWN_MAX)]
    if waiting := _waiting_text(view) or _awaited_sites_text(view):
        parts.append(Text(waiting, style="dim"))
    if view.warned is not None:
        parts.append(_warning(view, view.warned, now))
    for seconds, text in list(view.events)[-EVENTS_SHOWN:]:
        parts.append(Text.assemble((f"{clock_text(seconds)}  ", "dim"), text))
    return Group(*parts)


def _host_lines(view: ProgressView) -> list[Text]:
    """Render the progress of each host that is being set up, and each host's error with its remedy."""
    lines, width = [], max(map(len, view.hosts), default=0)
    for name, host in view.hosts.items():
        if host.activity and not (host.error and host.activity == CONNECTING):
            lines.append(Text.assemble((f"{name:{width}}  ", "dim"), host.activity, no_wrap=True, overflow="ellipsis"))
        elif host.error:
            lines.append(Text(f"{name}: {host.error}", style="yellow"))
    more = [Text(f"and {len(lines) - HOSTS_SHOWN} more hosts", style="dim")] if len(lines) > HOSTS_SHOWN else []
    return [*lines[:HOSTS_SHOWN], *more, *([Text()] if lines else [])]


def _host_state(child: Child, host: HostView | None, now: float) -> str:
    """Return the state of a worker whose host is not connected, with colour markup."""
    if host is None:
        return "[dim]removed[/]"
    if host.activity or not host.error:
        return "[yellow]connecting[/]" if host.activity in ("", CONNECTING) else "[yellow]setting up[/]"
    return f"[red]{child.host}, retry in {max(0.0, host.retry_at - now):.0f} s[/]"


def _faults(faults: FaultProgress, now: float) -> Text:
    """Render one line per active fault, or the plan's progress if none is active."""
    if faults.active:
        lines = [f"{fault.text} ({_seconds_left(fault, now)} left)" for fault in faults.active]
        return Text("\n".join(lines), style="bold yellow", no_wrap=True, overflow="ellipsis")
    so_far = f"{faults.num_begun} of {counted(faults.num_faults, 'fault')} so far"
    if faults.is_over:
        so_far = f"{counted(faults.num_faults, 'fault')}, all over"
    elif faults.next_at is not None:
        so_far += f", the next in {max(0.0, faults.next_at - now):.0f} s"
    elif not faults.num_begun:
        so_far = f"{counted(faults.num_faults, 'fault')} to come, once the first round is committed"
    return Text(so_far, style="dim")


def _is_hit(child: Child, fault: ActiveFault) -> bool:
    return fault.started_before is None or child.started_at < fault.started_before


def _seconds_left(fault: ActiveFault, now: float) -> str:
    return f"{max(0.0, fault.ends_at - now):.0f} s"


def _warning(view: ProgressView, warned: LoggedWarning, now: float) -> Text:
    """Render the latest warning, truncated to one line."""
    text = Text.assemble((f"{clock_text(view.warned_at - view.started_at)}  ", "dim"))
    is_new = now - view.warned_at < STALE_SECONDS
    style = "red" if warned.level != "warning" else "yellow"
    text.append(warning_line(warned, view.num_warned - 1), style=style if is_new else f"dim {style}")
    text.no_wrap, text.overflow = True, "ellipsis"
    return text


def _alert(line: str) -> Text:
    """Render a finding, truncated to one line."""
    return Text(line, style="yellow", no_wrap=True, overflow="ellipsis")


def _title(view: ProgressView, now: float) -> Text:
    title = Text.assemble(("isles", "bold cyan"))
    if view.status is not None:
        title.append(f" {view.status.run}", style="bold")
    title.append(f"  {view.shown_phase}", style="green")
    title.append(f"  {seconds_text(now - view.started_at)}", style="dim")
    if (left := view.seconds_left) is not None and not view.is_stale(now):
        title.append(f", {seconds_text(left)} left", style="dim")
    title.append(f"  {view.run_dir}", style="dim")
    if view.status_at is not None and view.is_stale(now):
        title.append(f"  the broker has not answered for {seconds_text(now - view.status_at)}", style="yellow")
    title.no_wrap = True
    return title


def _metrics(view: ProgressView, status: Status) -> RenderableType:
    grid = Table.grid(padding=(0, 2))
    grid.add_column(style="dim", no_wrap=True, min_width=LABEL_WIDTH)
    grid.add_column(no_wrap=True)
    bar = Table.grid(padding=(0, 2))
    bar.add_row(
        ProgressBar(total=1.0, completed=status.shown_progress, width=BAR_WIDTH),
        Text(percent(status.shown_progress), style="bold"),
        Text(_done_text(view, status)),
    )
    grid.add_row("progress", bar)
    if view.tokens_per_second:
        grid.add_row("speed", f"{rate(view.tokens_per_second)} {view.token_unit}/s")
    if view.run is not None and view.train_loss_text:
        curve = sparkline([point.value for point in view.run.history.train_loss], SPARK_WIDTH)
        grid.add_row("training loss", Text.assemble((f"{view.train_loss_text}  ", "bold"), (curve, "cyan")))
    if view.curve.is_not_finite:
        grid.add_row("validation loss", Text(NOT_FINITE, style="bold yellow"))
    elif view.curve.points:
        grid.add_row("validation loss", _validation_loss(view))
    for name, text in _other_metrics(view):
        grid.add_row(Text(name), text)
    return grid


def _other_metrics(view: ProgressView) -> list[tuple[str, str]]:
    """Return the name and text of a script's first validation metrics, or of the sites' means."""
    texts = [(name, change_text(metric, "->")) for name, metric in view.curve.metrics.items()]
    if view.run is not None and (mean := view.run.site_mean) is not None:
        texts = [(f"sites' {name}", metric_text(one)) for name, one in mean.metrics.items() if name != EXAMPLES_METRIC]
    return texts[:METRICS_SHOWN]


def _validation_loss(view: ProgressView) -> Text:
    points = view.curve.points
    text = Text.assemble(loss_text(points[0].value))
    if len(points) == 1 or view.curve.last is None:
        when = f" at {amount(points[0].tokens)} {view.token_unit}" if points[0].tokens else " before training"
        text.append(when, style="dim")
    else:
        text.append(" → ", style="dim")
        text.append(loss_text(view.curve.last), style="bold green")
        text.append(f"{loss_unit(view.task, view.curve.accuracy)}  ", style="dim")
        text.append(sparkline([point.value for point in points], SPARK_WIDTH), style="cyan")
    return text


def _process_table(view: ProgressView, now: float) -> RenderableType:
    starting = view.starting
    columns = LEARNER_COLUMNS[:-1] if starting else LEARNER_COLUMNS  # an activity needs the room, at 80 columns
    headings = [column_heading(name, view.token_unit) for name in columns]
    table = make_table(("process", "region", "state"), (*headings, "silent", "restarts"))
    learners = {learner.learner: learner for learner in view.run.learners} if view.run is not None else {}
    relays = {relay.relay: relay for relay in view.status.relays} if view.status is not None else {}
    seen_unix = {name: relay.last_seen_unix for name, relay in relays.items()}
    if view.status is not None:
        seen_unix |= {learner.learner: learner.last_seen_unix for learner in view.status.learners}
    order = list(dict.fromkeys(view.regions.values()))
    active = view.faults.active if view.faults is not None else ()
    hit = {name: fault for fault in active for name in fault.processes}
    for child in view.children.values():
        region = view.regions.get(child.name, "")
        learner = learners.get(child.name) if child.role == "worker" else None
        colour = REGION_COLOURS[order.index(region) % len(REGION_COLOURS)] if region in order else ""
        restarts = f"[yellow]{child.num_restarts}[/]" if child.num_restarts else "[dim]0[/]"
        relay = relays.get(child.name) if child.role == "relay" else None
        peer = learner or relay
        silent_seconds = max(0.0, view.unix - seen_unix[child.name]) if peer and child.name in seen_unix else None
        state = child_state(child, peer, now, silent_seconds)
        if child.name in starting and child.killed_at is None:
            state, learner, silent_seconds = f"[yellow]{starting[child.name]}[/]", None, None
        if not child.is_reachable and not child.failure:
            state = _host_state(child, view.hosts.get(child.name), now)
        if child.is_running and child.name in hit and _is_hit(child, hit[child.name]):
            state = f"[bold yellow]{hit[child.name].state}, {_seconds_left(hit[child.name], now)}[/]"
        table.add_row(
            child.name, f"[{colour}]{region}[/]" if colour else region, state,
            *_learner_cells(learner, columns, silent_seconds), restarts,
        )  # fmt: skip
    return table


def _learner_cells(learner: LearnerView | None, columns: Sequence[str], silent_seconds: float | None) -> list[str]:
    cells = [COLUMNS[name](learner) if learner else "" for name in columns]
    if silent_seconds is None:
        return [*cells, ""]
    silent = seconds_text(silent_seconds)
    return [*cells, silent if silent_seconds < STALE_SECONDS else f"[yellow]{silent}[/]"]


def child_state(child: Child, peer: LearnerView | RelayInfo | None, now: float, silent_seconds: float | None) -> str:
    """Return a process's state with colour markup. A running worker has the state that `isles status` shows.

    Args:
        child: The process.
        peer: The broker's record of it, if it is a worker or a relay.
        now: Monotonic time.
        silent_seconds: Time since the broker last had a message from it.
    """
    if child.restart_at is not None:
        return f"[red]starts again in {max(0.0, child.restart_at - now):.0f} s[/]"
    if child.failure:
        return "[red]failed[/]"
    if not child.is_running:
        return "[dim]finished[/]" if child.last_code == 0 else "[dim]stopped[/]"
    if child.killed_at is not None:
        return "[yellow]draining[/]" if child.role == "worker" else "[yellow]stopping[/]"
    # A lease outlives its process, so the broker's record may describe the previous one.
    is_current = silent_seconds is not None and silent_seconds <= now - child.started_at
    if child.role == "relay":
        return _relay_state(peer if isinstance(peer, RelayInfo) else None, is_current=is_current)
    if child.role != "worker":
        return "[green]running[/]"
    state = peer.state if isinstance(peer, LearnerView) and is_current else "starting"
    return f"[{STYLES.get(state, 'yellow')}]{state}[/]"


def _relay_state(relay: RelayInfo | None, *, is_current: bool) -> str:
    """Return a relay's link state and outbox size, with colour markup."""
    waiting = f", holds {amount(relay.facts.num_waiting)}" if relay is not None and relay.facts.num_waiting else ""
    is_linked = relay is not None and relay.is_live and is_current
    return f"[green]linked{waiting}[/]" if is_linked else f"[yellow]no link{waiting}[/]"
