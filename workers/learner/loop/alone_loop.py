"""`Learner.steps` and `Learner.epochs` for a script that trains alone: its own range, and nothing that it could see."""

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Literal

from isles.proto.errors import UsageError
from isles.proto.run.record import Budget
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.optimizers.adapter import Subscriber, has_hooks, nested_optimizers
from isles.workers.learner.script import ScriptDriver
from isles.workers.learner.session.alone import AloneSession


class AloneLoop:
    """Yields all numbers, and counts the optimizer's steps for the learner's properties."""

    def __init__(
        self, script: ScriptDriver, kind: Literal["steps", "epochs"], numbers: range, loader: ScriptLoader | None
    ) -> None:
        self.metrics: dict[str, Any] = {}
        self._script, self._numbers, self._is_of_steps = script, numbers, kind == "steps"
        self._steps_per_number = 1
        if loader is not None and loader.is_sized and not self._is_of_steps:
            self._steps_per_number = max(1, math.ceil(len(loader.original) / (loader.accumulation or 1)))
        origin = int(not self._is_of_steps and numbers.start == 1)
        self.step_number = (numbers.start - origin) * self._steps_per_number
        self._num_done, self._share, self._has_begun = 0, 0.0, False
        """The numbers that are over, and how much of the present one is."""
        options = script.engine.options
        options.new_run = replace(options.unsized_run, budget=Budget(tokens=max(1, len(numbers))))
        script.start(has_passes=True)
        assert isinstance(script.engine.session, AloneSession)
        self._session = script.engine.session

    def __len__(self) -> int:
        return len(self._numbers)

    @property
    def progress(self) -> float:
        return self._script.engine.view.progress

    def __iter__(self) -> Iterator[int]:
        if self._has_begun:
            raise UsageError("This loop can be iterated only once. Put all training into one loop.")
        self._has_begun, engine = True, self._script.engine
        steps = Subscriber(lambda _: self._script.rates.follow(), self._after_step, replayed=self._after_step)
        with engine.hooks, steps.follow([*filter(has_hooks, nested_optimizers(engine.options.optimizers[:1]))][-1:]):
            for number in self._numbers:
                engine.poll()
                if engine.view.is_finished or engine.stop_requested:
                    return
                self.step_number = number if self._is_of_steps else self.step_number
                yield number
                self._num_done, self._share = self._num_done + 1, 0.0
                self._session.advance_to(self._num_done)
                self._script.rates.follow()

    def _after_step(self, *_: object) -> None:
        self._session.view.num_steps += 1
        self.step_number = self._numbers[self._num_done] + 1 if self._is_of_steps else self.step_number + 1
        if (share := self._share + 1 / self._steps_per_number) < 1 - 1e-9:
            self._share = share
            self._session.advance_to(self._num_done + share)
