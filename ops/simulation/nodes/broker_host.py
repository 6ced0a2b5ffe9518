"""Host of the simulated broker, with a disk and a clock. It can freeze and lose power."""

import random
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from isles.brokers.base import events as broker
from isles.brokers.store.blobs import FolderBlobs
from isles.brokers.store.local.recycling import SPARE_BYTES_MAX
from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex
from isles.ops.simulation.disk import FOLDER, FREE_BYTES, PowerLostError, SimulatedFiles
from isles.ops.simulation.event_queue import Timeline
from isles.ops.simulation.invariants import InvariantChecker
from isles.ops.simulation.nodes.broker import BrokerActor, Crash
from isles.ops.simulation.nodes.process import Clock
from isles.ops.simulation.scenario import Scenario
from isles.ops.simulation.values import ZERO, ItemId
from isles.proto.messages import BlobRef

TICK_SECONDS: Final = 0.5
DOWN_SECONDS: Final = (0.1, 4.0)
"""Range of delays before the broker restarts."""
ROWS_KEPT: Final = 512
AIMED_CHANCE: Final = 0.7
"""Probability that bit rot targets a blob likely to be read soon. Most other blobs are never read again."""


class _Index(SqliteIndex):
    """In-memory index that caches parsed rows, so each is validated only once."""

    def __init__(self) -> None:
        super().__init__(IN_MEMORY)
        self._row = lru_cache(ROWS_KEPT)(super()._row)  # type: ignore[method-assign]
        self._version = lru_cache(ROWS_KEPT)(super()._version)  # type: ignore[method-assign]


class BrokerMachine:
    """Runs successive broker processes on one store."""

    def __init__(
        self,
        scenario: Scenario,
        timeline: Timeline,
        rng: random.Random,
        draw_clock: Callable[[], Clock],
        draw_token: Callable[[], str],
        increment: Callable[[ItemId, int], int],
        flush: Callable[[], None],
    ) -> None:
        """Start the broker. `flush` sends its messages; `increment` gives the change from one step on an item."""
        self._timeline = timeline
        self._rng = rng
        self._draw_clock = draw_clock
        self._flush = flush
        self._files = SimulatedFiles(rng)
        self._clock = draw_clock()
        self.broker = BrokerActor(
            scenario.routing, draw_token, self._clock.at(0.0), index=_Index(), open_blobs=self._open_blobs
        )
        self.outbox, self.notifications = self.broker.outbox, self.broker.notifications
        self.invariants = InvariantChecker(
            scenario.record.sync.num_fragments, self.broker.index, self._stored, increment
        )
        self.invariants.is_corrupt = self._files.is_corrupt
        self.broker.on_durable = self.invariants.observe
        self.broker.begin(scenario.record, ZERO.encode())
        self._crash: Crash | None = None
        """Crash to inject into the broker's next operation."""
        self._frozen_until = 0.0
        self._backlog: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._disk_seconds = self._disk_seconds_usual = scenario.disk_seconds
        self._disk_free_at = 0.0
        self._num_planned = 0
        """Number of queued disk operations that are already scheduled."""
        timeline.plan(TICK_SECONDS, self._tick)

    def _open_blobs(self) -> FolderBlobs:
        self._seen_blobs = FolderBlobs(FOLDER, self._files)
        return FolderBlobs(FOLDER, self._files, spare_bytes_max=SPARE_BYTES_MAX)

    def _stored(self, blob: BlobRef) -> bytes:
        """Read a blob through a separate store object, leaving the broker's verification state unchanged."""
        return self._seen_blobs.read(blob, 0, blob.size_bytes)

    @property
    def now(self) -> float:
        """Current time on this host's clock."""
        return self._clock.at(self._timeline.now)

    # --------------------------------------------------------------------------------------------------- event handling

    def deliver(self, event: broker.MessageArrived) -> None:
        if not self.broker.deliver(event, self.now, self._take_crash()):
            self._end()
        if self.broker.disk_queue:
            self.plan_disk()

    def drop_or_defer(self, later: Callable[..., None], *arguments: Any) -> bool:
        if not self.broker.is_up:
            return True
        if self._frozen_until > self._timeline.now:
            self._backlog.append((later, arguments))
            return True
        return False

    def _take_crash(self) -> Crash | None:
        crash, self._crash = self._crash, None
        return crash

    def plan_disk(self) -> None:
        while len(self.broker.disk_queue) > self._num_planned:
            self._num_planned += 1
            self._disk_free_at = max(self._disk_free_at, self._timeline.now) + self._disk_seconds
            self._timeline.plan(self._disk_free_at, self._work, self.broker.num_crashes)

    def _work(self, num_crashes: int) -> None:
        if num_crashes != self.broker.num_crashes or self.drop_or_defer(self._work, num_crashes):
            return
        self._num_planned -= 1
        try:
            if not self.broker.work(self.now, self._take_crash()):
                self._end()
        except PowerLostError:
            self._lose_power()
        self._flush()

    def _tick(self) -> None:
        self._timeline.plan(self._timeline.now + TICK_SECONDS, self._tick)
        if self.broker.is_up and self._frozen_until <= self._timeline.now:
            try:
                self.broker.tick(self.now)
            except PowerLostError:  # a tick deletes recycled files when the disk is full
                self._lose_power()
            self._flush()

    # ----------------------------------------------------------------------------------------------------------- faults

    def kill(self, crash: Crash | None) -> None:
        """Kill the broker now or, if `crash` is given, at that point of its next operation."""
        if crash is None:
            self._end()
        self._crash = crash

    def _end(self) -> None:
        self._timeline.trace("broker ends")
        self.broker.die()
        self._crash = None
        self._backlog.clear()
        self._frozen_until = 0.0
        self._num_planned = 0
        self._disk_free_at = self._timeline.now
        self._timeline.plan(self._timeline.now + self._rng.uniform(*DOWN_SECONDS), self._start)

    def _start(self) -> None:
        self._timeline.trace("broker starts")
        self.broker.now = self.now
        try:
            self.broker.start()
        except PowerLostError:
            self._lose_power()
            return
        self.invariants.check_store()

    def fail_power(self, after: int | None) -> None:
        """Cut power after `after` disk operations, or immediately if it is None."""
        self._files.operations_left = after
        if after is None:
            self._lose_power()

    def _lose_power(self) -> None:
        if self.broker.is_up:
            self._end()
        self._files.fail_power()
        self._timeline.trace(f"the broker's machine loses power; {self._files.num_lost} files so far were torn")
        self._clock = self._draw_clock()

    def freeze(self, until: float) -> None:
        """Suspend the broker and its disk."""
        if self.broker.is_up and self._frozen_until <= self._timeline.now:
            self._frozen_until = until
            self._timeline.plan(until, self._thaw)

    def _thaw(self) -> None:
        backlog, self._backlog = self._backlog, []
        for call, arguments in backlog:
            call(*arguments)

    def slow_disk(self, seconds: float, until: float) -> None:
        """Make each disk operation take `seconds` until time `until`."""
        self._disk_seconds = seconds
        self._timeline.plan(until, self._speed_disk)

    def _speed_disk(self) -> None:
        self._disk_seconds = self._disk_seconds_usual

    def fill_disk(self, until: float) -> None:
        """Report no free disk space until time `until`."""
        self._files.free = 0
        self._timeline.plan(until, self._empty_disk)

    @property
    def is_disk_full(self) -> bool:
        return not self._files.free

    def _empty_disk(self) -> None:
        self._files.free = FREE_BYTES

    def corrupt(self) -> str:
        """Corrupt a stored blob and describe the damage. Returns "" if no blob is intact."""
        intact = [one for one in sorted(self.broker.index.digests()) if not self._files.is_corrupt(one)]
        if not intact:
            return ""
        wanted = [one for one in self.invariants.recent_digests() if one in intact]
        is_aimed = wanted and self._rng.random() < AIMED_CHANCE
        digest = self._rng.choice(wanted if is_aimed else intact)
        self.invariants.record_corruption(digest)
        return f"{self._files.corrupt(digest)} of blob {digest[:12]}"

    def corrupt_digests(self) -> list[str]:
        """Return the digests of the corrupt blobs in the store."""
        return [digest for digest in sorted(self.broker.index.digests()) if self._files.is_corrupt(digest)]

    def restore_blobs(self) -> None:
        """Stop the broker and restore all corrupt blobs, as an operator would from a backup."""
        corrupt_digests = self.corrupt_digests()
        if self.broker.is_up:
            self._end()
        for digest in corrupt_digests:
            self._files.restore(digest)

    def heal(self) -> None:
        """Clear this host's active and scheduled faults."""
        self._crash = self._files.operations_left = None
        self._frozen_until = min(self._frozen_until, self._timeline.now)
        self._speed_disk()
        self._empty_disk()
        self._timeline.plan(self._timeline.now, self._thaw)
