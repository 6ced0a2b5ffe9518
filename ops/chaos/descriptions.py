"""Messages and display state for injected faults. Performs no I/O."""

from collections.abc import Sequence
from typing import Final

from isles.ops.chaos.plan import MOMENTARY_KINDS, WIDE_KINDS, Kind, Plan
from isles.ops.chaos.scheduler import FaultScheduler, Injection
from isles.ops.format import counted, seconds_text
from isles.ops.terminal.faults import ActiveFault, FaultProgress

TARGETS_SHOWN: Final = 4
"""Maximum names listed in a message. The rest are counted."""
STATES: Final[dict[Kind, str]] = {
    "freeze": "frozen",
    "delay": "delayed",
    "rate": "throttled",
    "blackhole": "cut off",
    "refuse": "refused",
    "cut": "cut off",
    "disk-full": "disk full",
}
"""Process state shown while a fault of each kind is active."""


def shown(scheduler: FaultScheduler) -> FaultProgress:
    """Build the display state from the scheduler."""
    num_faults = len(scheduler.plan.fault)
    return FaultProgress(
        num_faults=num_faults,
        num_begun=len(scheduler.injections),
        next_at=scheduler.next_at,
        active=tuple(_active_fault(injection, num_faults) for injection in scheduler.active),
        is_over=scheduler.is_finished,
    )


def _active_fault(injection: Injection, num_faults: int) -> ActiveFault:
    kind = injection.fault.kind
    target = ("broker",) if kind == "disk-full" else injection.targets
    text = f"{numbered(injection, num_faults)}: {_what(injection)}"
    started_before = injection.began_at if kind == "freeze" else None  # links and disks outlast processes
    return ActiveFault(text, injection.ends_at, frozenset(target), STATES.get(kind, kind), started_before)


def begun(plan: Plan) -> str:
    """Format the message for the start of a plan."""
    if not plan.fault:
        return "the plan has no faults"
    return f"the fault plan starts: {counted(len(plan.fault), 'fault')} within {seconds_text(plan.ends_at)}"


def over(plan: Plan) -> str:
    """Format the message for the end of a plan."""
    return f"the faults are over, {len(plan.fault)} in all"


def happened(injection: Injection, num_faults: int, detail: str = "") -> str:
    """Format the message for an injected or skipped fault, with optional `detail`."""
    if injection.failure:
        return f"{numbered(injection, num_faults)} is skipped: {_what(injection)}: {injection.failure}"
    kind = injection.fault.kind
    duration = "" if kind in MOMENTARY_KINDS else f" for {injection.fault.seconds:g} s"
    more = f" ({detail})" if detail else ""
    return f"{numbered(injection, num_faults)}: {_what(injection)}{duration}{more}"


def numbered(injection: Injection, num_faults: int) -> str:
    """Format a fault's position: `fault 3 of 12`."""
    return f"fault {injection.number} of {num_faults}"


def _what(injection: Injection) -> str:
    fault = injection.fault
    if fault.kind in WIDE_KINDS:
        return fault.kind
    target = fault.region or names(injection.targets) or fault.process or fault.role or "any process"
    return f"{fault.kind} {target}"


def names(targets: Sequence[str]) -> str:
    """List the first few targets and count the rest."""
    more = len(targets) - TARGETS_SHOWN
    return ", ".join(targets[:TARGETS_SHOWN]) + (f" and {more} more" if more > 0 else "")
