"""The one interface through which the built-in trainer reads batches, and the adapter for a task's own stream."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from isles.proto.errors import UsageError
from isles.workers.sampling.shards import NUM_SHARDS, ShardReader


class DataStream(ABC):
    """A `Batches` stream that chooses a batch's examples (`draw`) apart from loading them (`collate`).

    Every rank draws the batches of all ranks, which keeps their cursors equal, and collates only its own.
    """

    has_epochs = False
    """Whether it reads every example once per pass, so that a budget can be counted in passes."""
    can_skip = True
    """False if `seek` starts from the beginning."""

    @property
    @abstractmethod
    def cursors(self) -> dict[int, int]:
        """Shard -> cursor after the examples that were drawn, for all held shards."""

    @property
    @abstractmethod
    def is_exhausted(self) -> bool:
        """Whether a step must end, because nothing more can be drawn from the held shards."""

    @abstractmethod
    def replace(self, leased: Mapping[int, int]) -> None:
        """Hold exactly these shards (shard -> cursor). One that is held already keeps the larger cursor."""

    @abstractmethod
    def finished_shards(self) -> dict[int, int]:
        """Return the shards to give back to the broker, with their cursors."""

    @abstractmethod
    def draw(self) -> Any:
        """Advance the cursors by one batch, and return what `collate` needs to build it."""

    @abstractmethod
    def collate(self, drawn: Any, /) -> Any:
        """Build a batch from a result of `draw`."""

    def next_batch(self) -> Any:
        return self.collate(self.draw())

    def prepare_ahead(self, draw_step: Callable[[DataStream], Iterable[Any]]) -> None:  # noqa: B027 - optional
        """Build the next step's batches early, if that is safe. No cursor moves.

        Args:
            draw_step: Draws a step from a copy of this stream, and returns the results that will be collated.
        """

    def seek(self, num_batches: int) -> None:
        """Read all data without leases, from after `num_batches`."""
        raise UsageError(f"Streamed or weighted data needs leases, so it cannot skip {num_batches:,} batches.")

    def metrics(self) -> dict[str, float]:
        """Return metrics about the examples drawn so far."""
        return {}

    def lockstep_settings(self) -> dict[str, int]:
        """Return values that must be equal on all ranks, beyond the task's settings."""
        return {}

    def close(self) -> None:  # noqa: B027 - optional
        """Stop any background threads."""


class AdaptedStream(DataStream):
    """Wraps any other `Batches`. Drawing loads the batch, which may have side effects, so none is built early."""

    def __init__(self, batches: Any) -> None:
        self._batches = batches
        self.can_skip = isinstance(batches, ShardReader)

    @property
    def cursors(self) -> dict[int, int]:
        return dict(self._batches.cursors)

    @property
    def is_exhausted(self) -> bool:
        return bool(getattr(self._batches, "is_exhausted", False))

    def replace(self, leased: Mapping[int, int]) -> None:
        self._batches.replace(leased)

    def finished_shards(self) -> dict[int, int]:
        return dict(self._batches.finished_shards())

    def draw(self) -> Any:
        return self._batches.next_batch()

    def collate(self, drawn: Any, /) -> Any:
        return drawn

    def seek(self, num_batches: int) -> None:
        """Hold all shards. `Batches` has no way to skip, so a custom task's stream starts from its beginning."""
        if self.can_skip:
            self._batches.seek(num_batches)
        else:
            self._batches.replace(dict.fromkeys(range(NUM_SHARDS), 0))


def as_stream(batches: Any) -> DataStream:
    """Return the result of a task's `batches` as a `DataStream`."""
    return batches if isinstance(batches, DataStream) else AdaptedStream(batches)
