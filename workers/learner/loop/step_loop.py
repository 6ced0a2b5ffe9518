"""The loop of `Learner.steps`."""

from collections.abc import Generator, Iterator
from itertools import count

from isles.workers.learner.data.data_settings import data_settings
from isles.workers.learner.loop.batch_reader import divide
from isles.workers.learner.loop.length import Length
from isles.workers.learner.loop.run_loop import RunLoop, describe_site
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.loop.shared_loader import Load, own_loads
from isles.workers.learner.loop.step_rows import StepRows, StreamRows, describe_stream
from isles.workers.learner.rates.called_schedulers import Place
from isles.workers.learner.script import ScriptDriver


class StepLoop(RunLoop):
    """Yields this worker's step numbers, and then the last one. The constructor joins the run."""

    def __init__(self, script: ScriptDriver, numbers: range, loader: ScriptLoader | None) -> None:
        engine, stream = script.engine, None
        if loader is not None:
            describe_site(engine, loader)
            if loader.is_stream and not engine.options.private_data:
                stream = describe_stream(engine, loader)
        super().__init__(script, Length("steps", numbers), {} if stream is None else data_settings(stream))
        self._rows: dict[ScriptLoader, StepRows | StreamRows] = {}
        self._number = self.length.number_at(engine.record, engine.view.work_done)
        self._taken = 0
        self._stepped_at: int | None = None
        """The last number with an optimizer step."""
        self.count_in(stride=1)
        with engine.closing_on_error():
            if loader is not None and engine.has_shared_data and not engine.view.is_finished:
                if stream is None:
                    self._rows |= {one: StepRows(self, reader) for one, reader in divide(engine, loader).items()}
                else:
                    self._rows[loader] = rows = StreamRows(engine, loader, stream)
                    self.stepper = rows.stream

    @property
    def step_number(self) -> int:
        has_ended = self.holds_final and not self.is_in_last_pass
        return self.own_numbers.stop if has_ended else self._number + self.passes.has_stepped

    def _iterate(self) -> Generator[int]:
        engine, numbers = self.engine, self.length.numbers
        while self.needs_work():
            if (taken := self.numbers.take(self.passes.accumulation)) is None:
                self.await_numbers()
                continue
            self._taken = taken
            for rows in self._rows.values():
                if isinstance(rows, StepRows):
                    rows.begin_pass(taken)
            self._begin(min(self.length.number_at(engine.record, taken), numbers.stop - 2))
            yield self._number
            self._end()
        if self.holds_final:
            with self.last_pass():
                last = self.length.numbers.stop - 1
                if self.has_constraints and (rest := self._passes_after_step(last)):
                    self._begin(last - rest)
                    yield self._number
                self._begin(last)
                yield self._number

    def _passes_after_step(self, number: int) -> int:
        """Return how far a number lies behind the end of an accumulation, where the script's constraints act."""
        return 0 if self._stepped_at is None else (number - self._stepped_at) % self.passes.accumulation

    def _begin(self, number: int) -> None:
        self._number, accumulation = number, self.passes.accumulation
        first = self.own_numbers.start // accumulation
        self.begin_pass(Place(number // accumulation, first, unit=self.unit) if self.rates.called else None)

    def _end(self) -> None:
        work = 2 if self._taken == self.numbers.end - 1 else 1  # the last number trains nothing, but is in the budget
        self._stepped_at = self._number if self.passes.has_stepped else self._stepped_at
        self.end_pass(self._number, work)

    def _end_open_pass(self) -> None:
        if self.passes.has_stepped:
            self._end()

    def batches(self, loader: ScriptLoader) -> Iterator[Load]:
        """Yield one iteration of a shared loader: as many batches as it has, and its own once the run is over."""
        if (rows := self._rows.get(loader)) is not None:
            rows.restart()
            for _ in count() if loader.is_stream else range(len(loader.original)):
                if self.is_over:
                    break
                yield rows.load
            else:
                return
        yield from own_loads(loader)
