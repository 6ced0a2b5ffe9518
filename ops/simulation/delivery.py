"""Message delivery between a simulated broker or relay and its clients."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from isles.brokers.base import events as broker
from isles.ops.simulation.event_queue import Timeline
from isles.ops.simulation.invariants import CREDIT_MESSAGES, CreditChecker
from isles.ops.simulation.network import Network
from isles.ops.simulation.nodes.process import Process
from isles.proto.client.protocol import Send
from isles.proto.messages import Accepted, Channel, Chunk, Hint, Message, NewVersion
from isles.proto.run.ids import ContributionId


class Machine(Protocol):
    """A simulated host that runs a broker or a relay."""

    @property
    def outbox(self) -> list[broker.Send]:
        """Unsent messages, each addressed to one client."""

    @property
    def notifications(self) -> list[Hint]:
        """Unsent notifications for all clients."""

    def deliver(self, event: broker.MessageArrived) -> None:
        """Handle an incoming message."""

    def drop_or_defer(self, later: Callable[..., None], *arguments: Any) -> bool:
        """Return whether the host is down or frozen. A frozen host calls `later(*arguments)` when it resumes."""

    def plan_disk(self) -> None:
        """Schedule the queued disk operations to run sequentially."""


@dataclass
class Link:
    """An upstream connection of a relay. Unlike other clients, a relay needs the channel of each message."""

    deliver: Callable[[Channel, Message, Any], None]
    outbox: list[Send] = field(default_factory=list)


@dataclass
class Delivery:
    """Carries messages between one broker or relay and its clients over the simulated network."""

    timeline: Timeline
    network: Network
    machine: Machine
    credit: CreditChecker
    accepted: set[ContributionId] = field(default_factory=set)
    """The contributions that the home broker has stored so far. No other may be confirmed with ACCEPTED."""
    processes: dict[bytes, Process[Any]] = field(default_factory=dict)
    """Connection ID -> client process."""
    name: str = "broker"
    num_deliveries: int = 0
    _num_connections: int = 0

    def draw_connection(self) -> bytes:
        """Allocate a connection ID."""
        self._num_connections += 1
        return b"c%d" % self._num_connections

    def flush(self, process: Process[Any]) -> None:
        """Send the messages in a process's outbox."""
        outbox = process.actor.outbox
        if not outbox:
            return
        connection, name, region = process.connection, process.name, process.region
        timeline, transmit = self.timeline, self.network.send
        for send in outbox:
            message = send.message
            if type(message) is Chunk:
                self.credit.on_send(connection, message, len(send.payload or b""), is_from_broker=False)
            for time in transmit(connection, name, region, "up", send.channel, timeline.now):
                timeline.plan(time, self._arrive_at_broker, process, connection, send)
        outbox.clear()

    def flush_broker(self) -> None:
        """Send the broker's replies and notifications, and schedule its disk operations."""
        host = self.machine
        if outbox := host.outbox:
            self._flush_answers(outbox)
            outbox.clear()
        if notifications := host.notifications:
            self._flush_notifications(notifications)
            notifications.clear()
        host.plan_disk()

    def _flush_answers(self, outbox: list[broker.Send]) -> None:
        timeline, transmit = self.timeline, self.network.send
        for send in outbox:
            message, connection = send.message, send.connection
            if type(message) is Chunk:
                self.credit.on_send(connection, message, len(send.payload or b""), is_from_broker=True)
            elif type(message) is NewVersion and send.payload is not None:
                self.credit.on_push(connection, message.transfer)
            elif type(message) is Accepted:
                assert message.id in self.accepted, f"{self.name} accepted {message.id} before the home broker had it"
            process = self.processes.get(connection)
            if process is not None:
                for time in transmit(connection, process.name, process.region, "down", send.channel, timeline.now):
                    timeline.plan(time, self._arrive, process, send.channel, message, send.payload)

    def _flush_notifications(self, notifications: list[Hint]) -> None:
        timeline, transmit = self.timeline, self.network.send
        for hint in notifications:
            for connection, process in self.processes.items():
                for time in transmit(connection, process.name, process.region, "down", Channel.EVENTS, timeline.now):
                    timeline.plan(time, self._arrive, process, Channel.EVENTS, hint, None)

    def _arrive(self, process: Process[Any], channel: Channel, message: Message, payload: Any) -> None:
        if self.processes.get(process.connection) is not process:
            return  # the process exited or switched to another route
        timeline = self.timeline
        if process.frozen_until > timeline.now:
            process.backlog.append(lambda: self._arrive(process, channel, message, payload))
            return
        self.num_deliveries += 1
        timeline.trace_delivery(process.name, self.name, message)
        if type(message) in CREDIT_MESSAGES:
            self.credit.on_receive(process.connection, message, is_at_broker=False)
        actor = process.actor
        if isinstance(actor, Link):
            actor.deliver(channel, message, payload)
        else:
            actor.receive(message, payload, process.clock.at(timeline.now))
        if actor.outbox:
            self.flush(process)

    def _arrive_at_broker(self, process: Process[Any], connection: bytes, send: Send) -> None:
        """Deliver a message on its original `connection`, even if the sender has since switched routes."""
        if self.machine.drop_or_defer(self._arrive_at_broker, process, connection, send):
            return
        message = send.message
        self.num_deliveries += 1
        self.timeline.trace_delivery(self.name, process.name, message)
        if type(message) in CREDIT_MESSAGES:
            self.credit.on_receive(connection, message, is_at_broker=True)
        self.machine.deliver(broker.MessageArrived(send.channel, connection, message, send.payload))
        self.flush_broker()

    def adopt(self, process: Process[Any]) -> None:
        """Detach a process from its previous broker or relay and give it a new connection to this one."""
        process.delivery.processes.pop(process.connection, None)
        process.connection = self.draw_connection()
        process.delivery = self
        self.processes[process.connection] = process
