"""Simulated broker: the production router, index and blob store on an in-memory disk.

As in production, a crash loses the open transaction, unsent messages, partial uploads and sessions. Committed
transactions and the blobs on disk survive.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from isles.brokers.base import events as broker
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core import ledger
from isles.brokers.routing.router import Router
from isles.brokers.store.blobs import BlobStore, MemoryBlobs
from isles.brokers.store.io_pool import perform
from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex
from isles.proto.messages import BlobRef, Hint, Init, Initialised, VersionInfo
from isles.proto.run.record import RunRecord
from isles.proto.runtime.digests import digest_of

UNIX_AT_ZERO = 1_700_000_000.0

Crash = Literal["before commit", "before answers"]


class _CrashError(Exception):
    """Raised to roll back the open transaction."""


@dataclass
class BrokerActor:
    """A broker process and its store. The simulator calls `deliver` and `work`, and empties `outbox`."""

    settings: RoutingSettings
    draw_token: Callable[[], str]
    now: float = 0.0
    on_durable: Callable[[list[broker.Instruction]], None] = lambda _: None
    """Called with each transaction's instructions once it is durable, even if a crash then discards them."""
    index: SqliteIndex = field(default_factory=lambda: SqliteIndex(IN_MEMORY))
    open_blobs: Callable[[], BlobStore] | None = None
    """Opens the blob store at startup. If None, blobs are kept in memory that survives crashes."""
    outbox: list[broker.Send] = field(default_factory=list)
    notifications: list[Hint] = field(default_factory=list)
    num_crashes: int = 0
    is_up: bool = True
    disk_queue: deque[broker.DiskInstruction] = field(default_factory=deque)
    """Pending disk operations, oldest first."""

    def __post_init__(self) -> None:
        self.blobs: BlobStore = MemoryBlobs()
        self.start()

    def start(self) -> None:
        """Start a broker process and delete incomplete blobs left by the previous one."""
        self.is_up = True
        if self.open_blobs is not None:
            self.blobs = self.open_blobs()
        self.blobs.sweep(self.index.digests())
        unix = UNIX_AT_ZERO + self.now
        self.router = Router(self.index, self.settings, self.draw_token(), self.draw_token, self.now, unix)

    def die(self) -> None:
        """Kill the process and discard its queued work."""
        self.num_crashes += 1
        self.is_up = False
        self.disk_queue.clear()
        self.outbox.clear()
        self.notifications.clear()

    def deliver(self, event: broker.Event, now: float, crash: Crash | None = None) -> bool:
        """Handle an event as the production driver does: in one transaction, replying only once it is durable.

        Returns False if the process crashed before replying. The caller decides whether to restart it.
        """
        self.now = now
        try:
            with self.index.transaction():
                instructions = self.router.handle(event, now, UNIX_AT_ZERO + now)
                if crash == "before commit":
                    raise _CrashError
        except _CrashError:
            return False
        self.on_durable(instructions)
        if crash == "before answers":
            return False
        for instruction in instructions:
            match instruction:
                case broker.Send():
                    self.outbox.append(instruction)
                case broker.Publish(hint):
                    self.notifications.append(hint)
                case broker.Log():
                    pass
                case _:
                    self.disk_queue.append(instruction)
        return True

    def work(self, now: float, crash: Crash | None = None) -> bool:
        """Execute the oldest disk operation. `crash` and the result are as in `deliver`."""
        event = perform(self.blobs, self.disk_queue.popleft())
        return event is None or self.deliver(event, now, crash)

    def tick(self, now: float) -> None:
        self.deliver(broker.Tick(self.blobs.free_bytes()), now)

    def begin(self, record: RunRecord, parameters: bytes) -> None:
        """Initialise the run with the same parameters for every fragment."""
        blob = BlobRef(digest=digest_of(parameters), size_bytes=len(parameters))
        self.blobs.write(0, 0, parameters)
        self.blobs.finish(0, blob)
        first = [
            VersionInfo(fragment=fragment, version=0, parameters_digest=blob.digest, parameters=blob)
            for fragment in range(record.sync.num_fragments)
        ]
        with self.index.transaction():
            self.index.put_blob(blob, UNIX_AT_ZERO)
            message = Init(run_record=record, versions=tuple(first))
            answer = ledger.init(self.index, message, initialiser="worker/l0", unix=UNIX_AT_ZERO)
        assert answer == Initialised(is_mine=True), answer

    def stored(self, blob: BlobRef) -> bytes:
        """Read a blob. Raises MissingBlobError or PayloadError."""
        return self.blobs.read(blob, 0, blob.size_bytes)
