"""Carries what processes and broker say to each other over the links of the simulated world."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from isles.brokers.core import events as broker
from isles.ops.simulation.event_queue import Timeline
from isles.ops.simulation.invariants import ALLOWING, CreditBook
from isles.ops.simulation.network import Network
from isles.ops.simulation.nodes.process import Process
from isles.proto.client.protocol import Send
from isles.proto.messages import Channel, Chunk, Hint, Message


class Machine(Protocol):
    """A broker or a relay, and the machine it runs on."""

    @property
    def outbox(self) -> list[broker.Send]:
        """What it has to say to one process each."""

    @property
    def hints(self) -> list[Hint]:
        """What it has to say to all."""

    def hear(self, event: broker.MessageArrived) -> None:
        """A message arrives that this machine has noticed."""

    def is_deaf(self, later: Callable[..., None], *arguments: Any) -> bool:
        """Whether nobody hears what arrives: never, or only `later`."""

    def plan_disk(self) -> None:
        """What the disk was told to do gets its moment, one thing after the other."""


@dataclass
class Delivery:
    """All that is under way between a broker or a relay and everybody that talks to it."""

    timeline: Timeline
    network: Network
    machine: Machine
    credit: CreditBook
    processes: dict[bytes, Process[Any]] = field(default_factory=dict)
    """Connection -> who is at its other end."""
    name: str = "broker"
    num_deliveries: int = 0
    _num_connections: int = 0

    def draw_connection(self) -> bytes:
        """That of a new process."""
        self._num_connections += 1
        return b"c%d" % self._num_connections

    def flush(self, process: Process[Any]) -> None:
        """Puts on its way what a process has to say."""
        outbox = process.actor.outbox
        if not outbox:
            return
        connection, name, region = process.connection, process.name, process.region
        timeline, transmit = self.timeline, self.network.send
        for send in outbox:
            message = send.message
            if type(message) is Chunk:
                self.credit.leave(connection, message, len(send.payload or b""), is_from_broker=False)
            for time in transmit(connection, name, region, "up", send.channel, timeline.now):
                timeline.plan(time, self._arrive_at_broker, process, connection, send)
        outbox.clear()

    def flush_broker(self) -> None:
        """Puts on its way what the broker has to say, and gives its disk its orders."""
        speaker = self.machine
        if outbox := speaker.outbox:
            self._flush_answers(outbox)
            outbox.clear()
        if hints := speaker.hints:
            self._flush_hints(hints)
            hints.clear()
        speaker.plan_disk()

    def _flush_answers(self, outbox: list[broker.Send]) -> None:
        timeline, transmit = self.timeline, self.network.send
        for send in outbox:
            message, connection = send.message, send.connection
            if type(message) is Chunk:
                self.credit.leave(connection, message, len(send.payload or b""), is_from_broker=True)
            process = self.processes.get(connection)
            if process is not None:
                for time in transmit(connection, process.name, process.region, "down", send.channel, timeline.now):
                    timeline.plan(time, self._arrive, process, message, send.payload)

    def _flush_hints(self, hints: list[Hint]) -> None:
        timeline, transmit = self.timeline, self.network.send
        for hint in hints:
            for connection, process in self.processes.items():
                for time in transmit(connection, process.name, process.region, "down", Channel.EVENTS, timeline.now):
                    timeline.plan(time, self._arrive, process, hint, None)

    def _arrive(self, process: Process[Any], message: Message, payload: Any) -> None:
        if self.processes.get(process.connection) is not process:
            return  # it has ended, or has gone to somebody else
        timeline = self.timeline
        if process.frozen_until > timeline.now:
            process.backlog.append(lambda: self._arrive(process, message, payload))
            return
        self.num_deliveries += 1
        timeline.say_heard(process.name, self.name, message)
        if type(message) in ALLOWING:
            self.credit.reach(process.connection, message, is_at_broker=False)
        actor = process.actor
        actor.receive(message, payload, process.clock.at(timeline.now))
        if actor.outbox:
            self.flush(process)

    def _arrive_at_broker(self, process: Process[Any], connection: bytes, send: Send) -> None:
        """`connection` is that on which it was sent: the process may talk to somebody else by now, on another one."""
        if self.machine.is_deaf(self._arrive_at_broker, process, connection, send):
            return
        message = send.message
        self.num_deliveries += 1
        self.timeline.say_heard(self.name, process.name, message)
        if type(message) in ALLOWING:
            self.credit.reach(connection, message, is_at_broker=True)
        self.machine.hear(broker.MessageArrived(send.channel, connection, message, send.payload))
        self.flush_broker()

    def adopt(self, process: Process[Any]) -> None:
        """A process that talked to somebody else talks to this one from now on, on a connection of its own."""
        process.delivery.processes.pop(process.connection, None)
        process.connection = self.draw_connection()
        process.delivery = self
        self.processes[process.connection] = process
