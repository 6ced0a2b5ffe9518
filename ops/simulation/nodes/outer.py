"""Simulated outer: the production service with a simulated connection, executor and clock."""

import random
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from typing import Any, Final

from isles.ops.simulation.merge_backend import CountedStates, ExactMergeBackend
from isles.ops.simulation.nodes.broker import UNIX_AT_ZERO
from isles.ops.simulation.values import ItemId, Pair, counted
from isles.outer.drivers.context import Capacity
from isles.outer.service import Outer
from isles.outer.settings import OuterSettings
from isles.proto.client.connection import ClientEvent, Connection
from isles.proto.client.protocol import Client, Instruction, Send
from isles.proto.errors import RefusedError, StoreError
from isles.proto.messages import Hello, Message
from isles.proto.observability.logs import Logger
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord
from isles.proto.runtime.clock import Clock
from isles.proto.transport.memory import MemoryBroker

MERGES_AT_ONCE: Final = (1, 2, 4)
"""Each incarnation draws one of these, as if it ran on another machine."""
OVERTAKEN_CHANCE: Final = 0.25
"""Chance that a deferred task stays unfinished for another loop iteration."""


class _DirectConnection(Connection):
    """A connection that passes message objects directly, because serialisation would dominate the run time."""

    def __init__(self, hello: Hello, clock: Clock, outbox: list[Send]) -> None:
        super().__init__(hello, MemoryBroker().connect(), clock)
        self._outbox = outbox

    def deliver(self, message: Message, payload: bytes | None) -> None:
        self._execute(self.client.handle(message, self._clock.now(), payload))

    def pass_time(self) -> None:
        self._execute(self.client.tick(self._clock.now()))

    def poll(self, timeout_seconds: float) -> list[ClientEvent]:
        events, self._events = self._events, []
        return events

    def wake(self) -> None:
        """Do nothing: `poll` never blocks."""

    def _execute(self, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            if isinstance(instruction, Send):
                self._outbox.append(instruction)
            else:
                self._events.append(instruction)


class _SimulatedExecutor(Executor):
    """Runs each task immediately or in a later loop iteration. As on a thread pool, tasks overtake each other."""

    def __init__(self, is_late: Callable[[], bool], rng: random.Random) -> None:
        self._is_late = is_late
        self._rng = rng
        self._late: list[Callable[[], None]] = []

    def submit(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()

        def work() -> None:
            future.set_result(call(*args, **kwargs))

        if self._is_late():
            self._late.append(work)
        else:
            work()
        return future

    def catch_up(self) -> None:
        late, self._late = self._late, []
        self._rng.shuffle(late)
        for work in late:
            if self._rng.random() < OVERTAKEN_CHANCE:
                self._late.append(work)
            else:
                work()


class _Outer(Outer):
    """The production outer with exact integers instead of tensors."""

    def __init__(self, actor: OuterActor, connection: _DirectConnection, executor: _SimulatedExecutor) -> None:
        super().__init__(actor.settings, connection, actor.logger, actor, executor)
        self._actor = actor

    @property
    def num_checkpointing(self) -> int:
        return 0 if self._resources is None else self._resources.checkpoints.num_started

    def draw_token(self) -> str:
        return self._actor.draw_token()

    def open_memory(self, record: RunRecord) -> tuple[CountedStates, Capacity]:
        return self._actor.states, self._actor.capacity

    def open_backend(self, fragment: int, record: RunRecord, manifest: Manifest) -> ExactMergeBackend:
        return ExactMergeBackend(self._actor.rejects)


@dataclass(eq=False)
class OuterActor:
    """One incarnation of an outer. The simulator calls `receive` and `tick`, and empties `outbox`."""

    name: str
    incarnation: str
    settings: OuterSettings
    is_poisoned: Callable[[ItemId, str], bool]
    """(item ID, outer name) -> whether that outer rejects contributions with the item. Outers may disagree."""
    draw_token: Callable[[], str]
    is_late: Callable[[], bool]
    """Decides whether a computation is deferred to a later loop iteration."""
    logger: Logger
    outbox: list[Send] = field(default_factory=list)
    fatal_error: str = ""
    """Message of the fatal error that stopped the outer, or "" if there was none."""
    _now: float = 0.0

    def __post_init__(self) -> None:
        self.states = CountedStates()
        self._connection = _DirectConnection(
            Hello(role="outer", id=self.name, incarnation=self.incarnation), self, self.outbox
        )
        rng = random.Random(self.incarnation)
        self.capacity = Capacity(rng.choice(MERGES_AT_ONCE), payload_cache_bytes=self.settings.payload_cache_bytes)
        self._executor = _SimulatedExecutor(self.is_late, rng)
        self._outer = _Outer(self, self._connection, self._executor)
        self.client: Client = self._connection.client

    @property
    def num_checkpointing(self) -> int:
        """The checkpoints in progress, each of which may hold a superseded state."""
        return self._outer.num_checkpointing

    def rejects(self, delta: Pair) -> bool:
        """Return whether a delta contains an item that this outer considers poisoned."""
        return any(self.is_poisoned(item_id, self.name) for item_id in counted(delta.counters))

    # ---------------------------------------------------------------------------------------------- simulator interface

    def start(self, now: float) -> None:
        self._now = now
        self._outer.start()

    def receive(self, message: Message, payload: bytes | None, now: float) -> None:
        self._now = now
        self._connection.deliver(message, payload)
        self._turn()

    def tick(self, now: float) -> None:
        """Advance the timers and run one loop iteration."""
        self._now = now
        self._connection.pass_time()
        self._turn()

    def _turn(self) -> None:
        if self.fatal_error or self.client.is_refused:
            return
        self._executor.catch_up()
        try:
            self._outer.turn()
        except (RefusedError, StoreError) as error:
            self.fatal_error = str(error)

    # -------------------------------------------------------------------------------------------------- Clock interface

    def now(self) -> float:
        return self._now

    def unix(self) -> float:
        return UNIX_AT_ZERO + self._now
