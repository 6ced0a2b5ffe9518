"""State machine that picks targets for a plan's faults, starts and ends them, and records them. Performs no I/O.

Events: Seen, Begun, Failed, Stopped, Tick.
Instructions: Kill, Freeze, Thaw, Shape, Reset, Corrupt, FillDisk, FreeDisk, LoseDisk, Finish.

A fault whose target is not running is recorded as skipped; the scheduler never waits for a process. Faults may overlap:
a process frozen twice thaws when both faults end, and the newest fault on a link determines its shape.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from isles.ops.chaos.plan import MOMENTARY_KINDS, NETWORK_KINDS, NETWORK_ROLES, Fault, Plan, RandomSource, Role

GONE: Final = "no such process was running"


@dataclass(frozen=True, slots=True)
class Process:
    """A discovered process of the run."""

    name: str
    role: Role
    region: str
    pid: int
    birth: int = 0
    """Depends on the start time, and so detects PID reuse."""
    is_merging: bool = False
    """True for an outer that holds a lease."""
    has_relay: bool = False
    """True for a worker with two links: one to its region's relay and one to the broker."""


@dataclass(frozen=True, slots=True)
class LinkShape:
    """Traffic shaping applied to a link."""

    delay_seconds: float = 0.0
    bytes_per_second: int = 0
    """0 = no limit."""
    is_blackhole: bool = False
    is_refusing: bool = False


CLEAR: Final = LinkShape()


# --------------------------------------------------------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class Seen:
    """Event: these processes are running."""

    processes: tuple[Process, ...]


@dataclass(frozen=True, slots=True)
class Begun:
    """Event: the plan starts now."""


@dataclass(frozen=True, slots=True)
class Failed:
    """Event: an instruction of this fault failed."""

    number: int
    text: str


@dataclass(frozen=True, slots=True)
class Stopped:
    """Event: the run is ending or was interrupted, so all faults must be undone."""


@dataclass(frozen=True, slots=True)
class Tick:
    """Event: time has passed."""


Event = Seen | Begun | Failed | Stopped | Tick


# --------------------------------------------------------------------------------------------------------- instructions


@dataclass(frozen=True, slots=True)
class Kill:
    """Instruction: send SIGKILL to these processes."""

    number: int
    processes: tuple[Process, ...]


@dataclass(frozen=True, slots=True)
class Freeze:
    """Instruction: SIGSTOP."""

    number: int
    process: Process


@dataclass(frozen=True, slots=True)
class Thaw:
    """Instruction: SIGCONT, if it is still the same process."""

    number: int
    process: Process


@dataclass(frozen=True, slots=True)
class Shape:
    """Instruction: apply this shape to the link."""

    number: int
    link: str
    shape: LinkShape


@dataclass(frozen=True, slots=True)
class Reset:
    """Instruction: reset all connections of this link."""

    number: int
    link: str


@dataclass(frozen=True, slots=True)
class Corrupt:
    """Instruction: flip one bit of a stored payload."""

    number: int


@dataclass(frozen=True, slots=True)
class FillDisk:
    """Instruction: make the broker's disk full."""

    number: int


@dataclass(frozen=True, slots=True)
class FreeDisk:
    """Instruction: undo `FillDisk`."""

    number: int


@dataclass(frozen=True, slots=True)
class LoseDisk:
    """Instruction: kill this relay and delete its folder."""

    number: int
    process: Process


@dataclass(frozen=True, slots=True)
class Finish:
    """Instruction: all faults are over."""


Instruction = Kill | Freeze | Thaw | Shape | Reset | Corrupt | FillDisk | FreeDisk | LoseDisk | Finish


@dataclass(frozen=True, slots=True)
class Injection:
    """Execution record of one planned fault. Times use the same clock as `now`."""

    number: int
    fault: Fault
    targets: tuple[str, ...] = ()
    began_at: float | None = None
    ended_at: float | None = None
    failure: str = ""
    """Reason that the fault was skipped; empty if it was injected."""

    @property
    def ends_at(self) -> float:
        """Scheduled end time. Valid only after the fault has begun."""
        assert self.began_at is not None, "a fault that has not begun has no end"
        return self.began_at + self.fault.seconds


@dataclass
class FaultScheduler:
    """Execution state of a fault plan."""

    plan: Plan
    rng: RandomSource
    injections: dict[int, Injection] = field(default_factory=dict)
    """Injections by fault number, counted from 1 in time order."""
    is_finished: bool = False
    _began_at: float | None = None
    _waiting: list[tuple[int, Fault]] = field(default_factory=list)
    _active: dict[int, tuple[Process, ...]] = field(default_factory=dict)
    _processes: tuple[Process, ...] = ()
    _shapes: dict[str, dict[int, LinkShape]] = field(default_factory=dict)
    """Link -> fault number -> shape, newest last."""

    def __post_init__(self) -> None:
        ordered = sorted(self.plan.fault, key=lambda fault: fault.at)
        self._waiting = list(enumerate(ordered, 1))

    @property
    def active(self) -> list[Injection]:
        """Active faults, oldest first."""
        return [self.injections[number] for number in self._active]

    @property
    def next_at(self) -> float | None:
        """Time of the next fault; None if the plan has not started or no fault is left."""
        if self._began_at is None or not self._waiting:
            return None
        return self._began_at + self._waiting[0][1].at

    def handle(self, event: Event, now: float) -> list[Instruction]:
        """Process one event and return the instructions to execute, in order."""
        if self.is_finished:
            # The plan's final instruction may be the one that failed.
            return self._handle_failure(event.number, event.text, now) if isinstance(event, Failed) else []
        match event:
            case Seen(processes):
                self._processes = processes
            case Begun():
                self._began_at = now if self._began_at is None else self._began_at
            case Failed(number, text):
                return [*self._handle_failure(number, text, now), *self._advance(now)]
            case Stopped():
                self._waiting.clear()
                return [*self._end(list(self._active), now), *self._finish()]
        return self._advance(now)

    def _advance(self, now: float) -> list[Instruction]:
        if self._began_at is None:
            return []
        out = self._end([number for number in self._active if self.injections[number].ends_at <= now], now)
        while self._waiting and self._began_at + self._waiting[0][1].at <= now:
            number, fault = self._waiting.pop(0)
            out += self._inject(number, fault, now)
        if not self._waiting and not self._active:
            out += self._finish()
        return out

    def _finish(self) -> list[Instruction]:
        self.is_finished = True
        return [Finish()]

    def _handle_failure(self, number: int, text: str, now: float) -> list[Instruction]:
        """Record a failed fault and undo its partial effects, such as a partly cut region."""
        out = self._end_one(number, now) if number in self._active else []
        self.injections[number] = replace(self.injections[number], failure=text, ended_at=now)
        return out

    # -------------------------------------------------------------------------------------------------------- beginning

    def _inject(self, number: int, fault: Fault, now: float) -> list[Instruction]:
        victims = self._choose(fault)
        is_momentary = fault.kind in MOMENTARY_KINDS
        targets = _named(fault, victims) or ("the store",)
        self.injections[number] = Injection(number, fault, targets, now, now if is_momentary else None)
        if not victims and fault.kind not in ("corrupt", "disk-full"):
            self.injections[number] = Injection(number, fault, (), now, now, GONE)
            return []
        if not is_momentary:
            self._active[number] = victims
        match fault.kind:
            case "kill" | "kill-all":
                return [Kill(number, victims)]
            case "freeze":
                return [Freeze(number, victims[0])]
            case "corrupt":
                return [Corrupt(number)]
            case "disk-full":
                return [FillDisk(number)]
            case "disk-lost":
                return [LoseDisk(number, victims[0])]
            case "reset":
                return [Reset(number, link) for link in _links(fault, victims)]
            case _:
                return [self._shape(number, link, shape_of(fault)) for link in _links(fault, victims)]

    def _choose(self, fault: Fault) -> tuple[Process, ...]:
        """Choose the targets: a whole region, the whole run or one process."""
        if fault.kind in ("corrupt", "disk-full"):
            return ()
        if fault.kind == "kill-all":
            return self._processes
        found = list(self._candidates(fault))
        if fault.role == "outer":
            found = [process for process in found if process.is_merging] or found
        if fault.region or not found:
            return tuple(found)
        return (self.rng.choice(found),)

    def _candidates(self, fault: Fault) -> Iterable[Process]:
        for process in self._processes:
            is_meant = (
                process.name == fault.process
                if fault.process
                else process.role in ((fault.role,) if fault.role else (process.role,))
            )
            if fault.region:
                is_meant = process.region == fault.region
            if fault.kind in NETWORK_KINDS:
                is_meant = is_meant and process.role in NETWORK_ROLES
            if fault.kind == "disk-lost":
                is_meant = is_meant and process.role == "relay"
            if is_meant:
                yield process

    def _shape(self, number: int, link: str, shape: LinkShape) -> Instruction:
        self._shapes.setdefault(link, {})[number] = shape
        return Shape(number, link, shape)

    # ----------------------------------------------------------------------------------------------------------- ending

    def _end(self, numbers: Sequence[int], now: float) -> list[Instruction]:
        return [instruction for number in numbers for instruction in self._end_one(number, now)]

    def _end_one(self, number: int, now: float) -> list[Instruction]:
        victims = self._active.pop(number)
        injection = self.injections[number]
        self.injections[number] = replace(injection, ended_at=now)
        kind = injection.fault.kind
        if kind == "disk-full":
            is_held = any(self.injections[other].fault.kind == kind for other in self._active)
            return [] if is_held else [FreeDisk(number)]
        if kind == "freeze":
            return [Thaw(number, victim) for victim in victims if not self._is_frozen(victim)]
        out: list[Instruction] = []
        for link in _links(injection.fault, victims):
            shapes = self._shapes[link]
            shapes.pop(number, None)
            out.append(Shape(number, link, list(shapes.values())[-1] if shapes else CLEAR))
        return out

    def _is_frozen(self, process: Process) -> bool:
        """Return whether an active fault keeps the process frozen."""
        frozen = [
            victim.pid
            for number, victims in self._active.items()
            if self.injections[number].fault.kind == "freeze"
            for victim in victims
        ]
        return process.pid in frozen


def link_to_relay(worker: str) -> str:
    """Return the name of a worker's link to its relay. Links to the broker are named after their client."""
    return f"{worker}@relay"


def _links(fault: Fault, victims: Sequence[Process]) -> list[str]:
    """Return the links that a network fault affects: a region's links to the broker, or all links of a worker."""
    links = []
    for victim in victims:
        links.append(victim.name)
        if victim.has_relay and not fault.region:
            links.append(link_to_relay(victim.name))
    return links


def _named(fault: Fault, victims: Sequence[Process]) -> tuple[str, ...]:
    """Return the target names to report. For a region with a relay, that is only the relay: its workers continue."""
    is_behind = bool(fault.region) and any(victim.role == "relay" for victim in victims)
    return tuple(victim.name for victim in victims if not (is_behind and victim.has_relay))


def shape_of(fault: Fault) -> LinkShape:
    """Return the link shape for a network fault."""
    match fault.kind:
        case "delay":
            return LinkShape(delay_seconds=fault.delay_seconds)
        case "rate":
            return LinkShape(bytes_per_second=fault.bytes_per_second)
        case "refuse":
            return LinkShape(is_refusing=True)
        case _:
            return LinkShape(is_blackhole=True)
