"""Describe what a script's own loader yields for the first steps, so that the broker can compare the learners.

Augmentation gives equal rows different inputs, which hides them from `BatchWatch`. It leaves labels and text as they
are, so each of those fields has its own checksum.
"""

import threading
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from typing import Any, Final

import numpy as np
import torch

from isles.proto.messages import BATCH_CHECKSUMS_MAX, RowSketch
from isles.workers.learner import private_names
from isles.workers.learner.checks.batch_watch import WATCHED_BATCHES
from isles.workers.learner.checks.check import Check
from isles.workers.learner.checks.row_sketch import hash_rows, sketch_rows
from isles.workers.learner.shared_patch import SharedPatch
from isles.workers.learner.sync.events import StepReport

NUM_ROWS: Final = 64
"""Rows that are hashed. Even their binary labels do not agree by chance."""
STEPS_MAX: Final = 2 * NUM_ROWS
"""Steps in which to find them."""
WINDOW: Final = 8
"""Consecutive rows by which an irregular field is told from a counter or a cycle."""


class LoaderWatch(Check):
    """Watches the batches that the training thread draws with gradients enabled, unless the broker divides the data."""

    def __init__(self) -> None:
        super().__init__()
        self.rows: RowSketch | None = None
        """Of the first loader that a step has trained on."""
        self.checksums: tuple[int, ...] = ()
        """Set once one pass has supplied `WATCHED_BATCHES` steps. All learners may need all rows of a shorter one."""
        self._thread = 0
        self._steps_left = STEPS_MAX
        self._drawn: dict[int, tuple[Any, Any]] = {}
        """ID of a data set -> its iterator and last batch in this step. The latest comes last."""
        self._pass = _Pass(None)

    def start(self) -> None:
        self._thread = threading.get_ident()
        watch_batches(self._hooks, self._see)
        self._hooks.callback(self._forget)

    def _see(self, iterator: Any, batch: Any) -> None:
        if threading.get_ident() == self._thread and torch.is_grad_enabled():
            key = id(private_names.dataset_of(iterator))
            self._drawn.pop(key, None)
            self._drawn[key] = iterator, batch

    def after_step(self, step: StepReport) -> None:
        if not self._steps_left:
            return
        self._steps_left -= 1
        drawn, self._drawn = list(self._drawn.values()), {}
        if self._pass.iterator is None:  # any loader may have been read before the first step
            drawn = drawn[-1:]
        if len(drawn) == 1 and not step.cursor:  # a second loader may be for a validation
            with suppress(Exception):  # a script's data may be anything, such as sparse tensors or lazy objects
                self._add(*drawn[0])
        if step.cursor or self.checksums or not self._steps_left:
            self.close()

    def _add(self, iterator: Any, batch: Any) -> None:
        is_first = self._pass.iterator is None
        if self._pass.iterator is not iterator:
            self._pass = _Pass(iterator)
        if is_first:
            self.rows = sketch_rows(private_names.dataset_of(iterator), private_names.index_sampler_of(iterator))
        self.checksums = self._pass.add(batch)

    def _forget(self) -> None:
        self._steps_left, self._drawn, self._pass = 0, {}, _Pass(None)


class _Pass:
    """The hashes of the first rows that one iterator has yielded, by field."""

    def __init__(self, iterator: Any) -> None:
        self.iterator = iterator
        self._num_batches = 0
        self._fields: dict[tuple[int, bool], list[int]] = defaultdict(list)

    def add(self, batch: Any) -> tuple[int, ...]:
        """Return the checksums once there are enough rows: of all fields together, and of each without floats."""
        self._num_batches += 1
        for number, field in zip(range(BATCH_CHECKSUMS_MAX - 2), _fields(batch), strict=False):
            hashes = self._fields[number, isinstance(field, torch.Tensor) and field.is_floating_point()]
            if len(hashes) < NUM_ROWS:
                hashes += hash_rows(field[: NUM_ROWS - len(hashes)]).tolist()
        if self._num_batches < WATCHED_BATCHES or any(len(one) < NUM_ROWS for one in self._fields.values()):
            return ()
        telling = [(is_float, hashes) for (_, is_float), hashes in self._fields.items() if _is_irregular(hashes)]
        alone = [hashes for is_float, hashes in telling if not is_float]  # unrelated series may share their times
        return tuple(zlib.crc32(str(one).encode()) for one in [telling, *alone] if one)


def _fields(batch: Any) -> Iterator[Any]:
    if isinstance(batch, torch.Tensor):
        yield from [batch] * bool(batch.ndim and batch.numel())
    elif isinstance(batch, list | tuple) and batch and isinstance(batch[0], str | int):
        yield batch
    elif isinstance(batch, Mapping | list | tuple):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _fields(part)


def _is_irregular(hashes: list[int]) -> bool:
    """Return whether unrelated data is unlikely to have these values, unlike row numbers or sorted labels."""
    windows = np.lib.stride_tricks.sliding_window_view(np.diff(np.array(hashes, np.uint64)), WINDOW)
    return 2 * len(np.unique(windows, axis=0)) >= len(windows)


def watch_batches(hooks: ExitStack, see: Callable[[Any, Any], None]) -> None:
    """Call `see` with the iterator and the batch whenever any `DataLoader` yields one, until `hooks` is closed."""
    _PATCH.add(see)
    hooks.callback(_PATCH.remove, see)


def _next_batch(former: Callable[[Any], Any], iterator: Any) -> Any:
    batch = former(iterator)
    for see in _PATCH.users:
        see(iterator, batch)
    return batch


_PATCH: Final = SharedPatch[Callable[[Any, Any], None]](next_loader_batch=_next_batch)
