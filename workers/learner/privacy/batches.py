"""The batches of `PrivacyBudget.batches`: one stream for each learner, in which no batch can be passed over."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

lazy from opacus.utils.batch_memory_manager import wrap_data_loader

from isles.proto.errors import UsageError
from isles.workers.learner.privacy.step_checks import StepChecks

OFFERS_MAX: Final = 10
"""Iterators that may begin with the same batch. A few are peeks; more are a loop that waits for another batch."""
SKIPPED: Final = (
    "A batch of privacy.batches() was not trained on. Skipping batches uses some rows more often than epsilon assumes. "
    "Call backward() and optimizer.step() for each batch, even an empty one, before you take the next. To accumulate "
    "gradients, raise the loader's batch size and pass max_physical_batch_size."
)


class BatchStream:
    """Hands out a loader's batches, epoch after epoch. A batch stays the next one until the optimizer has taken it."""

    def __init__(self, loader: Any, optimizer: Any, checks: StepChecks, is_budget_reached: Callable[[], bool]) -> None:
        self._loader, self._optimizer = loader, optimizer
        self._checks = checks
        self._is_budget_reached = is_budget_reached
        self._source: Iterator[Any] | None = None
        self._part_size: int | None = None
        self._batch: Any = None
        self._drawn_at: int | None = None
        """The optimizer's number of parts when `_batch` was drawn."""
        self._num_offers = 0
        self._is_closed = False

    def close(self) -> None:
        """End the iterators, and release the loader's worker processes."""
        self._is_closed, self._source, self._batch = True, None, None

    def iterate(self, part_size: int | None) -> Iterator[Any]:
        """Yield batches of at most `part_size` rows, until a noisy step ends with the budget reached."""
        if self._source is None:
            self._source, self._part_size = _endless(self._split(part_size)), part_size
        elif part_size != self._part_size:
            raise UsageError(
                f"max_physical_batch_size = {part_size} differs from the earlier {self._part_size}. Pass the same "
                "value to each call of privacy.batches()."
            )
        while not self._is_closed and (self._checks.is_inside_step or not self._is_budget_reached()):
            if self._is_taken:
                self._draw(self._source)
            self._num_offers += 1
            if self._num_offers > OFFERS_MAX:
                self._checks.refuse(SKIPPED)
            num_parts = self._checks.num_parts
            yield self._batch
            if self._checks.num_parts == num_parts:
                self._checks.refuse(SKIPPED)

    @property
    def _is_taken(self) -> bool:
        return self._drawn_at != self._checks.num_parts

    def _draw(self, source: Iterator[Any]) -> None:
        try:
            self._batch = next(source)
        except StopIteration:
            self._checks.refuse("The loader has failed, and its batch cannot be skipped. Restart the worker.")
        self._drawn_at, self._num_offers = self._checks.num_parts, 0

    def _split(self, part_size: int | None) -> Any:
        if part_size is None:
            return self._loader
        return wrap_data_loader(data_loader=self._loader, max_batch_size=part_size, optimizer=self._optimizer)


def _endless(loader: Iterable[Any]) -> Iterator[Any]:
    while True:
        yield from loader
