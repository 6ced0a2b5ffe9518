"""Many synthetic learners in one thread, with the production client protocol and a shared ZeroMQ context.

Each puts a full learner's load on the broker: three connections, a session, heartbeats and all notifications. To keep
this process cheap, all but the first member discard notifications unparsed.
"""

import resource
import secrets
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

import zmq

from isles.proto.auth.owner_key import owner_key
from isles.proto.client.connection import ClientEvent, Connection, raise_if_refused
from isles.proto.client.protocol import Announced, Answered, Welcomed
from isles.proto.messages import Channel, Hello, Message, Progress
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address
from isles.proto.transport.curve_auth import configure_curve_client
from isles.proto.transport.interface import Arrival, Bytes
from isles.proto.transport.link_state import LinkState

TICK_SECONDS: Final = 0.25
"""Interval between checks for requests to retry."""
HEARTBEAT_SECONDS: Final = 1.0
"""Heartbeat interval of a member, equal to the broker's default."""
COPY_BELOW_BYTES: Final = 65_536
FILES_PER_MEMBER: Final = 16
"""File descriptors for three sockets, their connections and libzmq's internals."""


class PooledTransport:
    """One member's three sockets in a shared context. The pool receives for it."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], address: Address) -> None:
        self.sockets: dict[Channel, zmq.Socket[bytes]] = {}
        self.denial: str | None = None
        self.link = LinkState()
        self.inbox: deque[Arrival] = deque()
        kinds = ((Channel.CONTROL, zmq.DEALER, address.control), (Channel.BULK, zmq.DEALER, address.bulk))
        key = owner_key()
        for channel, kind, endpoint in (*kinds, (Channel.EVENTS, zmq.SUB, address.events)):
            socket = self.sockets[channel] = context.socket(kind)
            socket.linger = 0
            configure_curve_client(socket, key, key.public)
            if kind == zmq.SUB:
                socket.setsockopt(zmq.SUBSCRIBE, b"")
            else:
                socket.setsockopt(zmq.IMMEDIATE, 1)
            socket.connect(endpoint)

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        frames: list[Bytes] = [header] if payload is None else [header, payload]
        try:
            self.sockets[channel].send_multipart(frames, zmq.DONTWAIT, copy=len(frames[-1]) < COPY_BELOW_BYTES)
        except zmq.Again, zmq.ZMQError:
            return False
        return True

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        arrivals = list(self.inbox)
        self.inbox.clear()
        return arrivals

    def wake(self) -> None:
        """Do nothing: `poll` never blocks."""

    def close(self) -> None:
        for socket in self.sockets.values():
            socket.close(linger=0)


@dataclass
class SyntheticLearner:
    """One synthetic learner."""

    name: str
    incarnation: str
    connection: Connection
    transport: PooledTransport
    heartbeat_at: float
    steps: int = 0
    tokens: int = 0
    versions: dict[int, int] = field(default_factory=dict)
    """Fragment -> versions known to contain this member's work."""


class LearnerPool:
    """All synthetic learners, driven by `poll`. The caller bounds every wait."""

    def __init__(self, address: str, num_members: int) -> None:
        _permit_files(num_members)
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, 4 * num_members + 64)
        self._poller = zmq.Poller()
        self._owners: dict[zmq.Socket[bytes], tuple[SyntheticLearner, Channel]] = {}
        self.clock = SystemClock()
        self.address = address
        self.members = [self._make(number, num_members) for number in range(num_members)]
        self._tick_at = self.clock.now()

    def _make(self, number: int, num_members: int) -> SyntheticLearner:
        transport = PooledTransport(self._context, Address.parse(self.address))
        hello = Hello(role="worker", id=f"synthetic-{number:03}", incarnation=secrets.token_hex(8), region="synthetic")
        connection = Connection(hello, transport, self.clock)
        heartbeat_at = self.clock.now() + HEARTBEAT_SECONDS * number / num_members
        member = SyntheticLearner(hello.id, hello.incarnation, connection, transport, heartbeat_at)
        for channel, socket in transport.sockets.items():
            self._owners[socket] = (member, channel)
            self._poller.register(socket, zmq.POLLIN)
        return member

    def join(self, timeout_seconds: float) -> None:
        """Join the run with all members. Exits with an error on timeout."""
        for member in self.members:
            member.connection.start()
        waiting = {member.name for member in self.members}
        for member, event in self.poll_until(timeout_seconds, lambda: not waiting, "to join"):
            if isinstance(event, Welcomed):
                waiting.discard(member.name)

    def poll_until(
        self, timeout_seconds: float, is_done: Callable[[], bool], what: str
    ) -> Iterator[tuple[SyntheticLearner, ClientEvent]]:
        """Yield events until `is_done`. Exits with an error after `timeout_seconds`."""
        deadline = self.clock.now() + timeout_seconds
        while not is_done():
            if self.clock.now() >= deadline:
                raise SystemExit(f"the synthetic learners waited {timeout_seconds:g} s {what}: see the broker's log")
            yield from self.poll(TICK_SECONDS)

    def poll(self, timeout_seconds: float) -> Iterator[tuple[SyntheticLearner, ClientEvent]]:
        """Yield all members' events, waiting up to the timeout for the first, and send heartbeats and retries."""
        woken: dict[str, SyntheticLearner] = {}
        for socket, _ in self._poller.poll(max(0, round(1000 * min(timeout_seconds, TICK_SECONDS)))):
            member, channel = self._owners[socket]
            if self._receive(member, channel, socket):
                woken[member.name] = member
        now = self.clock.now()
        if now >= self._tick_at:
            self._tick_at = now + TICK_SECONDS
            woken = {member.name: member for member in self.members}
        for member in woken.values():
            self._heartbeat(member, now)
            for event in member.connection.poll(0.0):
                raise_if_refused(event, self.address)
                yield member, event

    def _receive(self, member: SyntheticLearner, channel: Channel, socket: zmq.Socket[bytes]) -> bool:
        """Drain one socket, and return whether its owner has messages to read."""
        is_read = channel is not Channel.EVENTS or member is self.members[0]
        while int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            frames = socket.recv_multipart(zmq.DONTWAIT, copy=False)
            if is_read:
                payload = frames[1].buffer if len(frames) == 2 else None
                member.transport.inbox.append(Arrival(channel, b"", frames[0].buffer, payload))
        return is_read

    @staticmethod
    def _heartbeat(member: SyntheticLearner, now: float) -> None:
        client = member.connection.client
        if now >= member.heartbeat_at and client.session:
            member.heartbeat_at = now + HEARTBEAT_SECONDS
            client.forget(lambda ask: isinstance(ask, Progress))
            member.connection.ask(Progress(steps=member.steps, tokens=member.tokens, step_seconds=0.1))

    def ask(
        self, member: SyntheticLearner, message: Message, timeout_seconds: float, payload: bytes | None = None
    ) -> Message:
        """Send one member's request and wait for the reply, dropping other events."""
        answers: list[Message] = []
        member.connection.ask(message, payload)
        for _, event in self.poll_until(
            timeout_seconds, lambda: bool(answers), f"for an answer to {type(message).__name__}"
        ):
            if isinstance(event, Answered) and event.ask is message:
                answers.append(event.reply)
        return answers[0]

    def close(self) -> None:
        for member in self.members:
            member.connection.close()
        self._context.term()


def announced_version(event: ClientEvent) -> tuple[int, int] | None:
    """Return the fragment and version that an event announces, if any."""
    if isinstance(event, Announced):
        return event.version.head.fragment, event.version.head.version
    return None


def expect(reply: object, kind: type) -> None:
    """Exit with the broker's error message if the reply has an unexpected type."""
    if not isinstance(reply, kind):
        raise SystemExit(f"the broker answered {getattr(reply, 'text', None) or reply!r:.300}, not {kind.__name__}")


def _permit_files(num_members: int) -> None:
    """Raise the open-file limit, whose default is too low for many learners."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = FILES_PER_MEMBER * num_members + 256
    if hard != resource.RLIM_INFINITY and wanted > hard:
        raise SystemExit(
            f"{num_members} learners take {wanted} open files, this machine permits {hard}: raise ulimit -n"
        )
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
