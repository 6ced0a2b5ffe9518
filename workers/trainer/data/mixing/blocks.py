"""Load blocks of examples from leased shards in background threads."""

from collections.abc import Callable, Iterator, Sequence
from queue import Empty, SimpleQueue
from threading import Event, Thread
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol

from isles.workers.trainer.data.streaming.retry import PATIENCE, TRAINING_SECONDS, Patience

LOADER_THREADS: Final = 8
"""Blocks that are fetched at once."""
CLOSE_SECONDS: Final = 3.0
"""Time that threads get to finish their block. One that waits for a server is left behind."""


class Block(NamedTuple):
    """Consecutive examples of a shard. Plain data, so that ranks can exchange it."""

    first: int
    """The cursor of the first example. Each further one adds 1."""
    end: int
    """The cursor that follows the last example: that of the next block, or of the next pass."""
    examples: Sequence[bytes]
    warnings: Sequence[str] = ()
    num_kept: int = 0
    num_lost: int = 0
    """Its rows that could be used, and those that could not. Only the first pass counts them."""


class BlockSource(Protocol):
    """One source of a mixture."""

    num_shards: int
    pass_length: int
    """Distance between a shard's cursors at the start of two consecutive passes."""

    def blocks(self, shard: int, cursor: int, seed: int) -> Iterator[Block]:
        """Yield a shard's blocks, from the one that holds `cursor` to the end of its pass."""


Share = Callable[[Callable[[], Any]], Any]
"""Runs a function on the leader of a worker's ranks, and returns its result on all."""


class BlockLoader:
    """Advances iterators of blocks in the background. With several ranks, only the leader reads the source."""

    def __init__(self, share: Share = lambda action: action(), *, is_leader: bool = True) -> None:
        self._share, self._is_leader = share, is_leader
        self._jobs: SimpleQueue[tuple[int, Iterator[Block]] | None] = SimpleQueue()
        self._results: SimpleQueue[tuple[int, Block] | Exception] = SimpleQueue()
        self._stop = Event()
        self._threads: list[Thread] = []

    def request(self, key: int, blocks: Iterator[Block]) -> None:
        """Load the next block of an iterator, which must not be requested again until `collect` has returned it."""
        if not self._is_leader:
            return
        self._jobs.put((key, blocks))
        if len(self._threads) < LOADER_THREADS:
            self._threads.append(Thread(target=self._work, name="data-loader", daemon=True))
            self._threads[-1].start()

    def collect(self) -> list[tuple[int, Block]]:
        """Return the blocks that are ready, with their keys, or raise the error of one. Collective; never waits."""
        return [(key, Block(*block)) for key, block in self._share(self._take)]

    def close(self) -> None:
        self._stop.set()
        for _ in self._threads:
            self._jobs.put(None)
        deadline = monotonic() + CLOSE_SECONDS
        for thread in self._threads:
            thread.join(max(0.0, deadline - monotonic()))

    def _take(self) -> list[tuple[int, Block]]:
        ready: list[tuple[int, Block]] = []
        while True:
            try:
                result = self._results.get_nowait()
            except Empty:
                return ready
            if isinstance(result, Exception):
                raise result
            ready.append(result)

    def _work(self) -> None:
        PATIENCE.set(Patience(self._stop, TRAINING_SECONDS))
        while (job := self._jobs.get()) is not None and not self._stop.is_set():
            try:
                self._results.put((job[0], next(job[1])))
            except Exception as error:  # noqa: BLE001 - raised by `collect`
                self._results.put(error)
            del job  # a finished iterator still holds its buffers
