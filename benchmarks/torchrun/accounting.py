"""Record what the machines do, and divide their time into useful and lost parts."""

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

from benchmarks.torchrun.plan import Outage, Plan

PAUSE_SECONDS_MIN: Final = 1.0
"""A longer gap between two steps counts as a pause. No restart of a group is this short."""


@dataclass(frozen=True)
class Event:
    """One line of a machine's journal."""

    kind: str
    """ready, step, checkpoint, relaunch or finished."""
    at: float
    seconds: float = 0.0
    """Duration of a checkpoint."""


class Journal:
    """A machine's events, in a file that outlives its processes. All machines share the monotonic clock."""

    def __init__(self, folder: Path, machine: int) -> None:
        self._path = folder / f"journal-{machine}.jsonl"

    def add(self, kind: str, seconds: float = 0.0) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps([kind, time.monotonic(), seconds]) + "\n")

    def events(self, since: float = 0.0) -> list[Event]:
        """Read the complete lines, with times relative to `since`."""
        lines = self._text().split("\n")[:-1]
        return [Event(kind, at - since, seconds) for kind, at, seconds in map(json.loads, lines)]

    def count(self, kind: str) -> int:
        return self._text().count(json.dumps(kind))

    def _text(self) -> str:
        return self._path.read_text(encoding="utf-8") if self._path.exists() else ""


@dataclass(frozen=True)
class Account:
    """Where a run's time went. The five shares are fractions of machines x seconds, and add up to 1."""

    seconds: float
    goodput: float
    """Steps that count in the final model."""
    down: float
    """From a kill to the machine's return."""
    discarded: float
    """Steps that were lost, or exceeded the budget."""
    checkpoints: float
    """Checkpoints that block the whole group."""
    waiting: float
    """The rest: restarts, waits for other machines, and steps that overran their padding."""
    num_kills: int
    num_relaunches: int
    """Times that a machine's command failed by itself and was started again."""
    pauses: list[float]
    """Seconds of each pause of the first machine, which is never killed."""
    rejoins: list[float]
    """Seconds from each machine's return to its next step."""


def account(plan: Plan, outages: Sequence[Outage], journals: Sequence[Sequence[Event]]) -> Account:
    """Account for a finished run, from each machine's events in seconds since it began."""
    seconds = next(event.at for event in journals[0] if event.kind == "finished")
    journals = [[event for event in journal if 0 <= event.at <= seconds] for journal in journals]
    steps = [[event.at for event in journal if event.kind == "step"] for journal in journals]
    outages = [outage for outage in outages if outage.killed_at < seconds]
    total = plan.machines * seconds
    goodput = plan.num_batches * plan.pace_seconds / total
    down = sum(min(outage.returns_at, seconds) - outage.killed_at for outage in outages) / total
    discarded = (sum(map(len, steps)) - plan.num_batches) * plan.pace_seconds / total
    checkpoints = sum(event.seconds for event in journals[0] if event.kind == "checkpoint") / seconds
    gaps = [later - earlier - plan.pace_seconds for earlier, later in pairwise([0.0, *steps[0]])]
    return Account(
        seconds=seconds,
        goodput=goodput,
        down=down,
        discarded=discarded,
        checkpoints=checkpoints,
        waiting=1 - goodput - down - discarded - checkpoints,
        num_kills=len(outages),
        num_relaunches=sum(event.kind == "relaunch" for journal in journals for event in journal),
        pauses=[gap for gap in gaps if gap > PAUSE_SECONDS_MIN],
        rejoins=_rejoins(outages, steps),
    )


def _rejoins(outages: Sequence[Outage], steps: Sequence[Sequence[float]]) -> list[float]:
    """Leave out a machine that was killed again, or saw the run end, before it took a step."""
    rejoins = []
    for outage in outages:
        stepped_at = next((at for at in steps[outage.machine] if at > outage.returns_at), None)
        kills = [other.killed_at for other in outages if other.machine == outage.machine]
        if stepped_at is not None and not any(outage.returns_at <= at < stepped_at for at in kills):
            rejoins.append(stepped_at - outage.returns_at)
    return rejoins


def seconds_to_reach(curve: Sequence[Sequence[float]], target: float) -> float:
    """Return when a curve of (seconds, loss) first falls to `target`, interpolating between its points."""
    if curve[0][1] <= target:
        return curve[0][0]
    for (begun, before), (ended, after) in pairwise(curve):
        if after <= target:
            return begun + (ended - begun) * (before - target) / (before - after)
    raise ValueError(f"The loss never falls to {target}.")
