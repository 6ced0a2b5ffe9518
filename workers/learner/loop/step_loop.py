"""The loop of `Learner.steps`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from isles.workers.learner.loop.length import Length
from isles.workers.learner.loop.run_loop import RunLoop, describe_site
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.loop.step_rows import StepRows, step_rows, stream_settings
from isles.workers.learner.rates.called_schedulers import Place
from isles.workers.learner.script import ScriptDriver


class StepLoop(RunLoop):
    """Yields this worker's step numbers, and then the last one. The constructor joins the run."""

    def __init__(self, script: ScriptDriver, numbers: range, loader: ScriptLoader | None) -> None:
        engine = script.engine
        if loader is not None:
            describe_site(engine, loader)
        super().__init__(script, Length("steps", numbers), stream_settings(engine, loader))
        self._loader = loader
        self._rows: StepRows | None = None
        self._number = self.length.number_at(engine.record, engine.view.work_done)
        self._taken = 0
        self.count_in(stride=1)
        with engine.closing_on_error():
            if loader is not None and not engine.view.is_finished and (rows := step_rows(engine, loader)) is not None:
                self._rows = self.stepper = rows

    @property
    def step_number(self) -> int:
        has_ended = self.holds_final and not self.is_in_last_pass
        return self.own_numbers.stop if has_ended else self._number + self.passes.has_stepped

    def _iterate(self) -> Iterator[int]:
        engine, numbers = self.engine, self.length.numbers
        try:
            while self.needs_work():
                if (taken := self.numbers.take(self.passes.accumulation)) is None:
                    if self.idle() and engine.view.is_connected:
                        self.numbers.go_back()
                    continue
                self._taken = taken
                self._begin(min(self.length.number_at(engine.record, taken), numbers.stop - 2))
                yield self._number
                self._end()
            if self.holds_final:
                self._begin(numbers.stop - 1)
                with self.last_pass():
                    yield self._number
        finally:
            self.end_loop()

    def _begin(self, number: int) -> None:
        self._number, accumulation = number, self.passes.accumulation
        first = self.own_numbers.start // accumulation
        self.begin_pass(Place(number // accumulation, first, unit=self.unit) if self.rates.called else None)

    def _end(self) -> None:
        work = 2 if self._taken == self.numbers.end - 1 else 1  # the last number trains nothing, but is in the budget
        self.end_pass(self._number, work)

    def _end_open_pass(self) -> None:
        if self.passes.has_stepped:
            self._end()

    def batches(self) -> Iterator[Any]:
        """Yield one iteration of the shared loader."""
        assert self._loader is not None
        if self._rows is None or self.is_over:
            original: Iterable[Any] = self._loader.original
            return iter(original)
        return self._rows.batches(lambda: self.is_over)
