"""Progress display of `isles up`.

A terminal is redrawn in place, other outputs get periodic lines, and `--json` shows nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from isles.ops.format import (
    amount,
    bytes_text,
    counted,
    loss_unit,
    make_table,
    percent,
    rate,
    seconds_text,
    sparkline,
)
from isles.ops.launcher.restart_policy import Child
from isles.ops.launcher.summary import bits_down, bits_up
from isles.ops.monitor.logs import LoggedWarning
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.terminal.alerts import SHOWN_MAX, alert_lines, stalled_learners
from isles.ops.terminal.faults import ActiveFault, FaultProgress
from isles.proto.messages import LearnerInfo, RelayInfo, Status
from isles.proto.run_record import Budget
from isles.workers.tasks.base import BUILT_IN

REDRAW_SECONDS: Final = 0.25
LINE_SECONDS: Final = 10.0
"""Interval between progress lines if the output is not a terminal."""
EVENTS_SHOWN: Final = 5
EVENTS_KEPT: Final = 256
"""Enough for all events between two updates, even if every process of a large run dies at once."""
BAR_WIDTH: Final = 24
SPARK_WIDTH: Final = 24
STALE_SECONDS: Final = 5.0
"""The status is marked as stale after this long without a reply from the broker."""
ETA_PROGRESS_MIN: Final = 0.02
"""Fraction of the run that must complete before the remaining time is estimated."""
REGION_COLOURS: Final = ("cyan", "magenta", "yellow", "green", "blue", "red")


@dataclass
class View:
    """Data for the display, kept up to date by the supervisor."""

    run_dir: Path
    budget: Budget
    children: Mapping[str, Child]
    regions: Mapping[str, str]
    """Worker or relay -> region."""
    started_at: float
    task: str = BUILT_IN
    status: Status | None = None
    status_at: float | None = None
    unix: float = 0.0
    """Current Unix time, for `last seen`."""
    curve: LossCurve = field(default_factory=LossCurve)
    restarts_before: int = 0
    phase: str = "starting"
    awaited: str = ""
    """Description of the pending shutdown step, if any."""
    progress_at_start: tuple[float, float] | None = None
    """First (progress, time) observed in this start: the baseline for estimating the remaining time."""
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

    def warn(self, now: float, warned: LoggedWarning) -> None:
        """Record a child's warning."""
        self.warned, self.warned_at = warned, now
        self.num_warned += 1

    def note(self, now: float, text: str) -> None:
        """Record an event."""
        self.events.append((now - self.started_at, text))

    def seconds_left(self, now: float) -> float | None:
        """Estimate the remaining time from the speed since the start. Return None if there is no estimate."""
        if self.progress_at_start is None or self.status is None:
            return None
        first, at = self.progress_at_start
        gained, left = self.status.progress - first, 1.0 - self.status.progress
        return (now - at) * left / gained if gained >= ETA_PROGRESS_MIN and left > 0 else None

    @property
    def num_restarts(self) -> int:
        return self.restarts_before + sum(child.num_restarts for child in self.children.values())


class Display(Protocol):
    """Renders a `View`."""

    def update(self, view: View, now: float) -> None:
        """Render the view if an update is due."""

    def close(self) -> None:
        """Release the terminal."""


class SilentDisplay:
    def update(self, view: View, now: float) -> None:
        return

    def close(self) -> None:
        return


class LineDisplay:
    """Prints periodic progress lines, and events as they occur."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._printed_at: float | None = None
        self._last_event: tuple[float, str] | None = None
        self._num_warned = self._num_failures = 0
        self._devices: dict[str, str] = {}

    def update(self, view: View, now: float) -> None:
        for child, device in sorted(view.devices.items() - self._devices.items()):
            self._devices[child] = device
            self._print(now - view.started_at, f"{child} uses {device}")
        for event in self._new_events(view):
            self._print(event[0], event[1])
        for text in view.failures[self._num_failures :]:
            self._print(now - view.started_at, f"warning: {text}")
        self._num_failures = len(view.failures)
        if self._printed_at is None or now - self._printed_at >= LINE_SECONDS:
            self._printed_at = now
            if view.warned is not None and view.num_warned > self._num_warned:
                others = view.num_warned - self._num_warned - 1
                self._num_warned = view.num_warned
                self._print(view.warned_at - view.started_at, warning_line(view.warned, others))
            self._print(now - view.started_at, progress_line(view))

    def _new_events(self, view: View) -> list[tuple[float, str]]:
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

    def update(self, view: View, now: float) -> None:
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


def progress_line(view: View) -> str:
    """Format the state of the run as one line."""
    status = view.status
    phase = f"{view.phase}, waiting for {view.awaited}" if view.awaited else view.phase
    if status is None or not status.run:
        return phase
    totals = status.totals
    live = sum(learner.is_live for learner in status.learners)
    parts = [
        f"{percent(status.progress)}",
        f"{amount(totals.tokens_merged)} tokens",
        f"{counted(totals.rounds_committed, 'round')} of {totals.participation_mean:.1f}",
        f"loss {_loss_text(view)}",
        f"{bits_up(status):.2f} bits up, {bits_down(status):.2f} down",
        f"{counted(live, 'learner')} live",
    ]
    if status.relays:
        parts.append(f"{counted(sum(relay.is_live for relay in status.relays), 'relay')} linked")
    if view.num_restarts:
        parts.append(counted(view.num_restarts, "restart"))
    if alerts := alert_lines(status):
        parts.append(f"{counted(len(alerts), 'warning')}: {', '.join(line.partition(':')[0] for line in alerts)}")
    return ", ".join(parts if view.phase == "training" else [phase, *parts])


def warning_line(warned: LoggedWarning, num_others: int) -> str:
    """Format a child's warning. `num_others` counts the warnings that are not shown."""
    more = f" ({num_others} more in the logs)" if num_others else ""
    return f"{warned.level} of {warned.child}: {warned.text}{more}"


def _loss_text(view: View) -> str:
    points = view.curve.points
    if not points:
        return "not yet known"
    return f"{points[0].value:.3f}" + (f" -> {view.curve.last:.3f}" if len(points) > 1 else "")


# ---------------------------------------------------------------------------------------------------------- live screen


def render(view: View, now: float) -> RenderableType:
    """Render the whole screen."""
    parts: list[RenderableType] = [_title(view, now), Text()]
    if view.devices:
        devices = ", ".join(sorted(set(view.devices.values())))
        parts.append(Text.assemble(("device  ", "dim"), devices, no_wrap=True, overflow="ellipsis"))
    if view.status is not None and view.status.run:
        parts += [_metrics(view, view.status), Text()]
    parts += [_process_table(view, now)]
    parts += [Text(text, style="yellow") for text in view.failures]
    if view.awaited:
        parts.append(Text(f"waiting for {view.awaited}", no_wrap=True, overflow="ellipsis"))
    if view.faults is not None:
        parts.append(_faults(view.faults, now))
    if view.status is not None:
        parts += [_alert(line) for line in alert_lines(view.status, num_max=SHOWN_MAX)]
    if view.warned is not None:
        parts.append(_warning(view, view.warned, now))
    for seconds, text in list(view.events)[-EVENTS_SHOWN:]:
        parts.append(Text.assemble((f"{clock_text(seconds)}  ", "dim"), text))
    return Group(*parts)


def _faults(faults: FaultProgress, now: float) -> Text:
    """Render one line per active fault, or the plan's progress if none is active."""
    if faults.lasting:
        lines = [f"{fault.text} ({_seconds_left(fault, now)} left)" for fault in faults.lasting]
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


def _warning(view: View, warned: LoggedWarning, now: float) -> Text:
    """Render the latest warning, truncated to one line."""
    text = Text.assemble((f"{clock_text(view.warned_at - view.started_at)}  ", "dim"))
    is_new = now - view.warned_at < STALE_SECONDS
    style = "red" if warned.level != "warning" else "yellow"
    text.append(warning_line(warned, view.num_warned - 1), style=style if is_new else f"dim {style}")
    text.no_wrap, text.overflow = True, "ellipsis"
    return text


def _alert(line: str) -> Text:
    """Render a broker alert, truncated to one line."""
    return Text(line, style="yellow", no_wrap=True, overflow="ellipsis")


def _title(view: View, now: float) -> Text:
    title = Text.assemble(("isles", "bold cyan"))
    if view.status is not None and view.status.run:
        title.append(f" {view.status.run}", style="bold")
    title.append(f"  {view.phase}", style="green")
    title.append(f"  {seconds_text(now - view.started_at)}", style="dim")
    left = view.seconds_left(now) if view.phase == "training" else None
    if left is not None:
        title.append(f", {seconds_text(left)} left", style="dim")
    title.append(f"  {view.run_dir}", style="dim")
    if view.status_at is not None and now - view.status_at > STALE_SECONDS:
        title.append(f"  the broker has not answered for {seconds_text(now - view.status_at)}", style="yellow")
    title.no_wrap = True
    return title


def _metrics(view: View, status: Status) -> RenderableType:
    totals = status.totals
    grid = Table.grid(padding=(0, 2))
    grid.add_column(style="dim", no_wrap=True, min_width=6)
    grid.add_column(no_wrap=True)
    if view.budget.tokens:
        done = f"{amount(totals.tokens_merged)} of {amount(view.budget.tokens)}"
    else:
        budget = counted(view.budget.rounds or 0, "round")
        done = f"{amount(totals.tokens_merged)} in {totals.rounds_committed} of {budget}"
    speed = sum(learner.tokens_per_second for learner in status.learners if learner.is_live)
    bar = Table.grid(padding=(0, 2))
    bar.add_row(
        ProgressBar(total=1.0, completed=status.progress, width=BAR_WIDTH),
        Text(percent(status.progress), style="bold"),
        Text(f"{done}, {rate(speed)}/s"),
    )
    grid.add_row("tokens", bar)
    grid.add_row("loss", _loss(view))
    live = sum(learner.is_live for learner in status.learners)
    grid.add_row(
        "rounds",
        f"{totals.rounds_committed} committed, {totals.participation_mean:.1f} participants of {live} live, "
        f"fraction {totals.fraction_mean:.2f}, staleness {totals.staleness_mean:.2f}",
    )
    pending = sum(status.num_pending.values())
    grid.add_row(
        "work", f"{totals.merged} merged, {pending} pending, {totals.expired} expired, {totals.rejected} rejected"
    )
    grid.add_row(
        "wire",
        f"{bits_up(status):.2f} bits up and {bits_down(status):.2f} down per parameter, "
        f"{bytes_text(totals.bytes_up)} up, {bytes_text(totals.bytes_down)} down",
    )
    return grid


def _loss(view: View) -> Text:
    points = view.curve.points
    if not points:
        return Text("not yet known", style="dim")
    text = Text.assemble(f"{points[0].value:.3f}")
    if len(points) > 1:
        text.append(" → ", style="dim")
        text.append(f"{view.curve.last:.3f}", style="bold green")
        text.append(f"{loss_unit(view.task, view.curve.accuracy)}  ", style="dim")
        text.append(sparkline([point.value for point in points], SPARK_WIDTH), style="cyan")
    return text


def _process_table(view: View, now: float) -> RenderableType:
    table = make_table(("process", "region", "state"), ("steps", "tokens/s", "s/step", "silent", "restarts"))
    known = {learner.learner: learner for learner in view.status.learners} if view.status is not None else {}
    relays = {relay.relay: relay for relay in view.status.relays} if view.status is not None else {}
    stalled = stalled_learners(view.status) if view.status is not None else frozenset()
    order = list(dict.fromkeys(view.regions.values()))
    lasting = view.faults.lasting if view.faults is not None else ()
    hit = {name: fault for fault in lasting for name in fault.processes}
    for child in view.children.values():
        region = view.regions.get(child.name, "")
        learner = known.get(child.name) if child.role == "worker" else None
        colour = REGION_COLOURS[order.index(region) % len(REGION_COLOURS)] if region in order else ""
        restarts = f"[yellow]{child.num_restarts}[/]" if child.num_restarts else "[dim]0[/]"
        relay = relays.get(child.name) if child.role == "relay" else None
        state = child_state(child, learner, now, view.unix, relay, is_stalled=child.name in stalled)
        if child.is_running and child.name in hit and _is_hit(child, hit[child.name]):
            state = f"[bold yellow]{hit[child.name].state}, {_seconds_left(hit[child.name], now)}[/]"
        table.add_row(
            child.name, f"[{colour}]{region}[/]" if colour else region, state,
            *_learner_cells(learner, relay, view.unix), restarts,
        )  # fmt: skip
    return table


def _learner_cells(learner: LearnerInfo | None, relay: RelayInfo | None, unix: float) -> tuple[str, str, str, str]:
    heard = learner or relay
    if heard is None:
        return ("", "", "", "")
    age = max(0.0, unix - heard.last_seen_unix)
    seen = seconds_text(age) if age < STALE_SECONDS else f"[yellow]{seconds_text(age)}[/]"
    if learner is None:
        return ("", "", "", seen)
    return (amount(learner.steps), rate(learner.tokens_per_second), f"{learner.step_seconds:.3g}", seen)


def child_state(
    child: Child,
    learner: LearnerInfo | None,
    now: float,
    unix: float,
    relay: RelayInfo | None = None,
    *,
    is_stalled: bool = False,
) -> str:
    """Return a process's state with colour markup. `now` (monotonic) and `unix` are the same instant."""
    if child.restart_at is not None:
        return f"[red]starts again in {max(0.0, child.restart_at - now):.0f} s[/]"
    if child.failure:
        return "[red]failed[/]"
    if not child.is_running:
        return "[dim]finished[/]" if child.last_code == 0 else "[dim]stopped[/]"
    if child.killed_at is not None:
        return "[yellow]draining[/]" if child.role == "worker" else "[yellow]stopping[/]"
    if child.role == "relay":
        return _relay_state(child, relay, now, unix)
    if child.role != "worker":
        return "[green]running[/]"
    # A lease outlives its process, so check that the broker has seen the learner since this process started.
    if learner is None or learner.last_seen_unix < unix - (now - child.started_at):
        return "[yellow]joining[/]"
    state = "[yellow]stalled[/]" if is_stalled else "[green]training[/]"
    return state if learner.is_live else "[yellow]unheard[/]"


def _relay_state(child: Child, relay: RelayInfo | None, now: float, unix: float) -> str:
    """Return a relay's link state and outbox size, with colour markup."""
    waiting = f", holds {amount(relay.facts.num_waiting)}" if relay is not None and relay.facts.num_waiting else ""
    is_heard = relay is not None and relay.is_live and relay.last_seen_unix >= unix - (now - child.started_at)
    return f"[green]linked{waiting}[/]" if is_heard else f"[yellow]no link{waiting}[/]"
