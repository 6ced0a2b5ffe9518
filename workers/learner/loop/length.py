"""Derive a run's budget from a script's loop, and map the run's work back to the script's numbers."""

import math
from dataclasses import dataclass, replace
from typing import Final, Literal

from isles.proto.errors import ScriptError
from isles.proto.run.record import BUDGET_MAX, Budget, RunRecord, TokenUnit
from isles.proto.runtime.advice import advised
from isles.workers.learner.comm.new_run import NewRun

# Keys of the run record's task settings.
LOOP: Final = "script_loop"
FIRST: Final = "script_loop_first"
STOP: Final = "script_loop_stop"

ROUNDING: Final = 1e-6
"""Added before a number is rounded down, so that a rounding error does not lose one."""


@dataclass(frozen=True)
class Length:
    """The range of a script's loop."""

    kind: Literal["steps", "epochs"]
    numbers: range
    work: int = 1
    """What each number counts for in the budget: one step, or the examples of an epoch."""

    def __post_init__(self) -> None:
        if (self.numbers.stop - self.numbers.start) * self.work > BUDGET_MAX:
            raise ScriptError(
                f"{self._call} is too long for a run's budget. Give the loop fewer {self.kind}. To train until a "
                "condition holds, use a generous number and call learner.finish()."
            )

    def for_new_run(self, new_run: NewRun, given: Budget | None) -> NewRun:
        """Give a new run this length, or a refusal. `given` is the budget from the arguments or the environment."""
        total, numbers = len(self.numbers) * self.work, self.numbers
        unit: TokenUnit = "steps" if self.kind == "steps" else "examples"
        refusal = new_run.refusal
        if len(numbers) < (2 if self.kind == "steps" else 1):
            refusal = f"{self._call} leaves nothing to train on. Give the loop more {self.kind}."
        elif given is not None and given.tokens != total:
            refusal = (
                f"The budget of {given.amount} {given.unit} contradicts {self._call}, which makes {total} {unit}. "
                f"Leave --{given.unit} and budget= out, since the loop sets the budget."
            )
        new_run = replace(
            new_run,
            budget=Budget(tokens=max(1, total)),
            task_settings={**new_run.task_settings, LOOP: self.kind, FIRST: numbers.start, STOP: numbers.stop},
            token_unit=unit,
            refusal=refusal,
        )
        if self.kind == "steps":
            return new_run
        if new_run.private_data:  # the broker extends the epoch to the other sites
            return replace(new_run, epochs=max(1, len(numbers)), tokens_per_epoch=self.work)
        return replace(new_run, stretch_tokens=self.work)

    def in_run(self, record: RunRecord) -> Length:
        """Return the whole run's range, which a resumed script begins later. Raise ScriptError for another length."""
        settings = record.task_settings
        if settings.get(LOOP) != self.kind:
            began = f"learner.{settings[LOOP]}" if LOOP in settings else "a budget of its own"
            raise ScriptError(
                f"Run {record.run} began with {began}, so learner.{self.kind} cannot continue it. Keep the earlier "
                "loop, or start a new run."
            )
        work = (record.tokens_per_epoch or record.stretch_tokens if self.kind == "epochs" else 0) or self.work
        whole = replace(self, numbers=range(int(settings[FIRST] or 0), self.numbers.stop), work=work)
        wanted = Budget(tokens=max(1, len(whole.numbers) * work))
        if self.numbers.stop != settings[STOP] and wanted not in (record.budget, *record.past_budgets):
            raise ScriptError(
                f"The script has {self._call}, but run {record.run} began with {settings[STOP]} {self.kind}. To "
                f"continue it with the new length, use {advised('change', '--tokens', wanted.amount)}, or give "
                f"`isles up` that flag. Otherwise start a new run."
            )
        return whole

    def position(self, record: RunRecord, work: float) -> float:
        """Return how many of the numbers lie before this much of the run's work. A changed budget rescales them."""
        return len(self.numbers) * record.schedule_position(min(1.0, work / record.budget.amount))

    def number_at(self, record: RunRecord, work: float) -> int:
        """Return the script's number for this much of the run's work."""
        return self.numbers[min(len(self.numbers) - 1, math.floor(self.position(record, work) + ROUNDING))]

    @property
    def _call(self) -> str:
        start = f"{self.numbers.start}, " if self.numbers.start else ""
        return f"learner.{self.kind}({start}{self.numbers.stop})"
