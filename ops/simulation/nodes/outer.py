"""An outer of the simulated world: the real one, whose messages, computations and clock are the world's."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from typing import Any

from isles.ops.simulation.merge_backend import CountedStates, ExactArithmetic
from isles.ops.simulation.nodes.broker import UNIX_AT_ZERO
from isles.ops.simulation.values import Lane, Pair, counted
from isles.outer.service import Outer
from isles.outer.settings import OuterSettings
from isles.proto.client.connection import Connection, News
from isles.proto.client.protocol import Client, Instruction, Send
from isles.proto.errors import RefusedError, StoreError
from isles.proto.manifest import Manifest
from isles.proto.messages import Hello, Message
from isles.proto.observability.logs import Logger
from isles.proto.run_record import RunRecord
from isles.proto.runtime.clock import Clock
from isles.proto.transport.memory import MemoryBroker


class _Line(Connection):
    """A connection whose messages are left as they are: to pack and unpack them would take longer than all else."""

    def __init__(self, hello: Hello, clock: Clock, outbox: list[Send]) -> None:
        super().__init__(hello, MemoryBroker().connect(), clock)
        self._outbox = outbox

    def hear(self, message: Message, payload: bytes | None) -> None:
        self._perform(self.client.handle(message, self._clock.now(), payload))

    def pass_time(self) -> None:
        self._perform(self.client.tick(self._clock.now()))

    def poll(self, timeout_seconds: float) -> list[News]:
        news, self._news = self._news, []
        return news

    def wake(self) -> None:
        """Nobody sleeps."""

    def _perform(self, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            if isinstance(instruction, Send):
                self._outbox.append(instruction)
            else:
                self._news.append(instruction)


class _Calls(Executor):
    """Computes at once, or when the process has its next turn."""

    def __init__(self, is_late: Callable[[], bool]) -> None:
        self._is_late = is_late
        self._late: list[Callable[[], None]] = []

    def submit(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()

        def work() -> None:
            future.set_result(call(*args, **kwargs))

        if self._late or self._is_late():
            self._late.append(work)
        else:
            work()
        return future

    def catch_up(self) -> None:
        late, self._late = self._late, []
        for work in late:
            work()


class _Outer(Outer):
    """The whole process but for its tensors."""

    def __init__(self, actor: OuterActor, line: _Line, calls: _Calls) -> None:
        super().__init__(actor.settings, line, actor.logger, actor, calls)
        self._actor = actor

    def draw_token(self) -> str:
        return self._actor.draw_token()

    def open_states(self) -> CountedStates:
        return self._actor.states

    def open_arithmetic(self, fragment: int, record: RunRecord, manifest: Manifest) -> ExactArithmetic:
        return ExactArithmetic(self._actor.is_spoiled)


@dataclass(eq=False)
class OuterActor:
    """One incarnation of one outer. The world calls `receive` and `tick`, and carries what is in `outbox`."""

    name: str
    incarnation: str
    settings: OuterSettings
    is_poisoned: Callable[[Lane, str], bool]
    """(lane, outer) -> whether this outer rejects a contribution with this item: opinions differ."""
    draw_token: Callable[[], str]
    is_late: Callable[[], bool]
    """Whether what is to be computed now takes until the next turn."""
    logger: Logger
    outbox: list[Send] = field(default_factory=list)
    given_up: str = ""
    """Why it cannot go on, if it cannot."""
    _now: float = 0.0

    def __post_init__(self) -> None:
        self.states = CountedStates()
        self._line = _Line(Hello(role="outer", id=self.name, incarnation=self.incarnation), self, self.outbox)
        self._calls = _Calls(self.is_late)
        self._outer = _Outer(self, self._line, self._calls)
        self.client: Client = self._line.client

    def is_spoiled(self, delta: Pair) -> bool:
        """Whether it rejects a delta."""
        return any(self.is_poisoned(lane, self.name) for lane in counted(delta.lanes))

    # --------------------------------------------------------------------------------------------- what the world calls

    def start(self, now: float) -> None:
        self._now = now
        self._outer.start()

    def receive(self, message: Message, payload: bytes | None, now: float) -> None:
        self._now = now
        self._line.hear(message, payload)
        self._turn()

    def tick(self, now: float) -> None:
        """Time passes."""
        self._now = now
        self._line.pass_time()
        self._turn()

    def _turn(self) -> None:
        if self.given_up or self.client.is_refused:
            return
        self._calls.catch_up()
        try:
            self._outer.turn()
        except (RefusedError, StoreError) as error:
            self.given_up = str(error)

    # -------------------------------------------------------------------------------------------------------- its clock

    def now(self) -> float:
        return self._now

    def unix(self) -> float:
        return UNIX_AT_ZERO + self._now
