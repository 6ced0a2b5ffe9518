"""Driver for `FaultScheduler`: sends signals, shapes links, damages files and records each fault."""

import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Protocol

from isles.ops.chaos.descriptions import begun, happened, over, shown
from isles.ops.chaos.disk_faults import Ballast, corrupt_blob, lose_folder
from isles.ops.chaos.metrics import FaultRecord
from isles.ops.chaos.plan import Plan
from isles.ops.chaos.proxy import Network
from isles.ops.chaos.scheduler import (
    Begun,
    Corrupt,
    Event,
    Failed,
    FaultScheduler,
    FillDisk,
    Finish,
    FreeDisk,
    Freeze,
    Injection,
    Instruction,
    Kill,
    LoseDisk,
    Process,
    Reset,
    Seen,
    Shape,
    Stopped,
    Thaw,
    Tick,
)
from isles.ops.chaos.targets import Targets, ThawGuard, send_signal
from isles.ops.format import counted
from isles.ops.terminal.faults import FaultProgress
from isles.proto.errors import IslesError, UsageError
from isles.proto.observability.logs import Logger
from isles.proto.runtime.clock import Clock

POLL_SECONDS: Final = 0.05
"""Poll interval, which bounds how late a fault is injected."""
FIND_SECONDS: Final = 0.5
"""Interval between scans for processes."""


class DiskFiller(Protocol):
    """Makes the broker's disk full, reversibly."""

    def fill(self) -> int:
        """Fill the disk and return the bytes written, or 0 if simulated. Raises UsageError if not allowed."""

    def free(self) -> None:
        """Release the disk space. Idempotent."""


class Runner:
    """Executes one fault plan on one thread. `stop` may be called from another."""

    def __init__(
        self,
        plan: Plan,
        targets: Targets,
        *,
        logger: Logger,
        clock: Clock,
        network: Network | None = None,
        store: Path | None = None,
        disk_filler: DiskFiller | None = None,
        relay_store: Callable[[str], Path] | None = None,
        on_message: Callable[[str], None] = lambda _text: None,
    ) -> None:
        """Create a runner. Faults that need a missing network, store or disk filler are skipped with a message.

        `relay_store` returns a relay's folder. `on_message` is called for each fault, on the thread of `run`.
        """
        self._rng = random.Random(plan.seed)
        self.scheduler = FaultScheduler(plan, self._rng)
        self._targets = targets
        self._logger = logger
        self._clock = clock
        self._network = network
        self._store = store
        self._relay_store = relay_store
        self._disk_filler = disk_filler or (Ballast(store) if store is not None else None)
        self._details: dict[int, str] = {}
        self._logged_states: dict[int, str] = {}
        self._num_reset: Counter[int] = Counter()
        self._guards: dict[tuple[int, int], ThawGuard] = {}
        self._has_to_stop = False
        self._on_message = on_message
        self.shown: FaultProgress = shown(self.scheduler)
        """Display state. It is replaced atomically, so other threads may read it."""
        self._offset = clock.unix() - clock.now()
        self.damaged: list[str] = []
        """Digests of the blobs that were damaged."""

    def stop(self) -> None:
        """Make `run` undo all active faults and return soon."""
        self._has_to_stop = True

    def run(self, has_begun: Callable[[], bool], is_ending: Callable[[], bool] = lambda: False) -> None:
        """Inject faults until the plan is complete, the run ends or `stop` is called.

        The plan starts when `has_begun` first returns True. Active faults are undone on return, because a run with
        frozen processes could not shut down.
        """
        is_begun = False
        found_at = self._clock.now() - FIND_SECONDS
        try:
            while not self.scheduler.is_finished:
                events: list[Event] = []
                if self._clock.now() - found_at >= FIND_SECONDS:
                    found_at = self._clock.now()
                    events += self._find()
                if not is_begun and has_begun():
                    is_begun = True
                    events.append(Begun())
                    self._on_message(begun(self.scheduler.plan))
                self._handle([*events, Stopped() if self._has_to_stop or is_ending() else Tick()])
                time.sleep(POLL_SECONDS)
        finally:
            self._handle([Stopped()])
        if is_begun and self.scheduler.plan.fault:
            self._on_message(over(self.scheduler.plan))

    def records(self) -> list[FaultRecord]:
        """Return the faults so far in time order, with Unix timestamps."""
        return [self._record(injection) for injection in self.scheduler.injections.values()]

    def _find(self) -> list[Event]:
        try:
            return [Seen(self._targets.find())]
        except UsageError as error:
            self._logger.debug("message.refused", code="not-found", text=str(error))
            return [Seen(())]

    def _handle(self, events: Sequence[Event]) -> None:
        waiting = list(events)
        while waiting:
            event = waiting.pop(0)
            for instruction in self.scheduler.handle(event, self._clock.now()):
                try:
                    self._perform(instruction)
                except IslesError as error:
                    number = getattr(instruction, "number", 0)
                    if not isinstance(instruction, Thaw | FreeDisk):  # an exited process needs no thawing
                        waiting.append(Failed(number, str(error)))
        self._log_changes()
        self.shown = shown(self.scheduler)

    def _perform(self, instruction: Instruction) -> None:
        match instruction:
            case Kill(number, processes):
                gone = [text for process in processes if (text := _kill(process))]
                self._details[number] = "; ".join(gone)
                if len(gone) == len(processes):
                    raise UsageError(self._details[number])
            case Freeze(_, process):
                self._freeze(process)
            case Thaw(_, process):
                self._dismiss(process)
                send_signal(process, signal.SIGCONT)
            case Shape(_, link, shape):
                self._links.shape(link, shape)
            case Reset(number, link):
                self._num_reset[number] += self._links.reset(link)
                self._details[number] = f"{self._num_reset[number]} connections were reset"
            case Corrupt(number):
                digest, position = corrupt_blob(self._required_store, self._rng, self.damaged)
                self.damaged.append(digest)
                self._details[number] = f"bit 0 of byte {position} of blob {digest[:12]}"
            case FillDisk(number):
                num_bytes = self._required_disk_filler.fill()
                self._details[number] = f"{num_bytes} bytes were taken" if num_bytes else "by its watermark"
            case FreeDisk():
                self._required_disk_filler.free()
            case LoseDisk(number, process):
                folder = self._find_relay_store(process.name)
                num_files = lose_folder(folder, lambda: send_signal(process, signal.SIGKILL))
                self._details[number] = f"{counted(num_files, 'file')} deleted"
            case Finish():
                pass

    def _freeze(self, process: Process) -> None:
        """Freeze a process, first starting a guard that thaws it if this process is killed."""
        key = process.pid, process.birth
        if key not in self._guards:
            self._guards[key] = ThawGuard(process)
        try:
            send_signal(process, signal.SIGSTOP)
        except UsageError:
            self._dismiss(process)
            raise

    def _dismiss(self, process: Process) -> None:
        guard = self._guards.pop((process.pid, process.birth), None)
        if guard is not None:
            guard.close()

    @property
    def _links(self) -> Network:
        if self._network is None:
            raise UsageError(
                "The workers connect to their broker directly. Network faults need `isles up --chaos PLAN`."
            )
        return self._network

    @property
    def _required_store(self) -> Path:
        if self._store is None:
            raise UsageError("The location of the store is unknown. Pass --run-dir.")
        return self._store

    def _find_relay_store(self, relay: str) -> Path:
        if self._relay_store is None:
            raise UsageError(f"The location of the disk of {relay} is unknown. Pass --run-dir.")
        return self._relay_store(relay)

    @property
    def _required_disk_filler(self) -> DiskFiller:
        if self._disk_filler is None:
            raise UsageError("The location of the store is unknown. Pass --run-dir.")
        return self._disk_filler

    # ---------------------------------------------------------------------------------------------------------- logging

    def _log_changes(self) -> None:
        """Log each fault whose state has changed."""
        for number, injection in self.scheduler.injections.items():
            kind, targets = injection.fault.kind, list(injection.targets)
            is_over = injection.ended_at is not None
            state = "skipped" if injection.failure else "ended" if is_over else "injected"
            before = self._logged_states.get(number)
            if before == state:
                continue
            self._logged_states[number] = state
            detail = self._details.get(number, "")
            if before is None or injection.failure:
                self._on_message(happened(injection, len(self.scheduler.plan.fault), detail))
            if injection.failure:
                self._logger.warning("fault.skipped", fault=number, kind=kind, text=injection.failure)
                continue
            if before is None:
                self._logger.warning("fault.injected", fault=number, kind=kind, targets=targets, detail=detail)
            if is_over and injection.began_at != injection.ended_at:
                self._logger.info("fault.ended", fault=number, kind=kind, targets=targets)

    def _record(self, injection: Injection) -> FaultRecord:
        began = injection.began_at or 0.0
        ended = injection.ended_at if injection.ended_at is not None else self._clock.now()
        return FaultRecord(
            number=injection.number,
            kind=injection.fault.kind,
            targets=injection.targets,
            began_unix=round(began + self._offset, 3),
            ended_unix=round(ended + self._offset, 3),
            seconds=injection.fault.ends_at - injection.fault.at,
            failure=injection.failure,
            detail=self._details.get(injection.number, ""),
        )


def _kill(process: Process) -> str:
    try:
        send_signal(process, signal.SIGKILL)
    except UsageError as error:
        return str(error)
    return ""
