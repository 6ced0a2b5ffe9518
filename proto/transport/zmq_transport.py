"""ZeroMQ transport. The broker binds, and clients only make outbound connections.

One thread owns the sockets. Other threads may call only `wake`, which uses a lock-protected inproc pair.

With keys, connections are encrypted and mutually authenticated before the first message (`curve_auth.py`). A client
that is denied access reports the reason (`handshake.py`). For a WebSocket address, the same connections pass through
tunnels (`websocket_tunnel.py`).
"""

import time
from collections import Counter
from collections.abc import Callable
from typing import Final

import zmq

from isles.proto.auth.key_files import KeyWatch
from isles.proto.auth.keys import BrokerKey, ClientKey
from isles.proto.errors import ConfigError
from isles.proto.messages import CHUNK_BYTES_MAX, HEADER_BYTES_MAX, Channel
from isles.proto.runtime.advice import advised
from isles.proto.transport import connection_limits, tcp_info
from isles.proto.transport.address import Address, AnyAddress, WebSocketAddress
from isles.proto.transport.connection_monitor import ConnectionMonitor, Ready
from isles.proto.transport.curve_auth import (
    CurveAuthenticator,
    Monitor,
    Probe,
    check_pair,
    configure_curve_client,
    run_auth_self_test,
)
from isles.proto.transport.handshake import HandshakeState
from isles.proto.transport.interface import Arrival, Bytes
from isles.proto.transport.link_state import LinkState
from isles.proto.transport.sockets import Sockets
lazy from isles.proto.transport import websocket_bridge
lazy from isles.proto.transport.websocket_bridge import WebSocketBridge
lazy from isles.proto.transport.websocket_options import WebSocketOptions, require_websockets
lazy from isles.proto.transport.websocket_port import WebSocketPort

CONNECT_MILLISECONDS: Final = 5_000
"""TCP connect timeout. Without it, the kernel's exponential backoff could delay reconnection by a minute after an
outage.
"""
RECONNECT_MILLISECONDS: Final = 200
RECONNECT_MILLISECONDS_MAX: Final = 2_000
REOPEN_SECONDS: Final = 5.0
"""Maximum wait for libzmq to release the events port when reopening it. It normally takes milliseconds."""
REOPEN_POLL_SECONDS: Final = 0.01
KEY_CHECK_SECONDS: Final = 2.0
"""Interval between checks of the client's key file for a rotated key."""
SAMPLE_SECONDS: Final = 0.25
"""Interval between updates of a client's `link` while no connection opens or closes."""


def websocket_options(address: WebSocketAddress, key: ClientKey | None) -> WebSocketOptions:
    """Return the proxy and TLS settings for an address. Raises ConfigError if this process cannot use the address."""
    if key is None:
        raise ConfigError(
            f"The address {address} needs a key, as every WebSocket port does. Pass --key with a file from "
            f"{advised('keys', 'new')}, or --invite with one from `isles invite`."
        )
    return WebSocketOptions.of(address, None if key.invite is None else key.invite.ca)


class ZmqClient(Sockets):
    """A client's three sockets: DEALER, DEALER, SUB."""

    def __init__(
        self,
        address: AnyAddress,
        key: ClientKey | None = None,
        reconnect_milliseconds_max: int = RECONNECT_MILLISECONDS_MAX,
    ) -> None:
        """Start connecting. With `key`, the broker must have one of the public keys that it lists.

        A key loaded from a file is reloaded when the file changes. Raises ConfigError for an invalid key pair, or a
        WebSocket address that this process cannot use.
        """
        if key is not None:
            check_pair(key, f"the key of {key.role} {key.name}")
        self._bridge: WebSocketBridge | None = None
        if isinstance(address, WebSocketAddress):
            options = websocket_options(address, key)
            self._bridge = websocket_bridge.WebSocketBridge(options, reconnect_milliseconds_max / 1000)
        super().__init__()
        self.address = address
        self.link = LinkState()
        self._sample_at = 0.0
        self._reconnect_milliseconds_max = reconnect_milliseconds_max
        self._key = key
        self._key_watch = None if key is None else KeyWatch(key)
        self._key_checked_at = time.monotonic()
        self._handshake = HandshakeState(key, has_name=isinstance(address, Address) and address.has_name)
        self._monitors: dict[Channel, Monitor] = {}
        self._probe: Probe | None = None
        for channel in Channel:
            self._dial(channel)

    @property
    def denial(self) -> str | None:
        """Reason why the broker permanently denies access, or None."""
        return self._handshake.denial

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        """Queue a message. Return False if disconnected or the queue is full."""
        socket = self._channels.get(channel)
        if socket is None:
            return False
        return self._send_frames(socket, [header] if payload is None else [header, payload])

    def _read(self, channel: Channel, frames: list[zmq.Frame]) -> Arrival | None:
        if len(frames) > 2:
            return None
        return Arrival(channel, b"", frames[0].buffer, frames[1].buffer if len(frames) == 2 else None)

    # ------------------------------------------------------------------------------------------------------- connecting

    def _dial(self, channel: Channel) -> None:
        kind = zmq.SUB if channel is Channel.EVENTS else zmq.DEALER
        socket = self._open(channel, kind)
        socket.setsockopt(zmq.IPV6, self._handshake.uses_ipv6)
        socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_MILLISECONDS)
        socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MILLISECONDS)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, self._reconnect_milliseconds_max)
        if self._bridge is not None:
            socket.setsockopt(zmq.HANDSHAKE_IVL, self._bridge.handshake_milliseconds)
        if kind == zmq.DEALER:
            # Queue nothing while disconnected. The protocol retries after reconnecting.
            socket.setsockopt(zmq.IMMEDIATE, 1)
        else:
            socket.setsockopt(zmq.SUBSCRIBE, b"")
        broker_key = self._handshake.broker_key
        if self._key is not None and broker_key is not None:
            configure_curve_client(socket, self._key, broker_key)
        monitor = self._monitors[channel] = Monitor(self._context, socket)
        self._poller.register(monitor.socket, zmq.POLLIN)
        socket.connect(self._endpoint(channel))

    def _endpoint(self, channel: Channel) -> str:
        return self.address.of(channel) if self._bridge is None else self._bridge.endpoint(channel)

    def _disconnect(self, channel: Channel) -> None:
        monitor = self._monitors.pop(channel)
        self._poller.unregister(monitor.socket)
        monitor.close()
        self._close_channel(channel)

    def _wait(self, timeout_seconds: float) -> float:
        wait = self._handshake.wait(time.monotonic())
        return timeout_seconds if wait is None else min(timeout_seconds, wait)

    def _service(self, ready: Ready) -> None:
        now = time.monotonic()
        for channel, monitor in self._monitors.items():
            if monitor.socket in ready:
                self._sample_at = now
                for outcome in monitor.outcomes():
                    self._handshake.handle(channel, outcome, now)
        if self.denial is not None:
            self._end_probe()
            for channel in list(self._monitors):
                self._disconnect(channel)
            return
        self._run_probe(now)
        self._check_key(now)
        for channel in self._handshake.due(now):
            self._disconnect(channel)
            self._dial(channel)
        if now >= self._sample_at:
            self._sample_at = now + SAMPLE_SECONDS
            self.link = self._sample_link(now)

    def _sample_link(self, now: float) -> LinkState:
        channels, bulk = self._handshake.channels, Channel.BULK
        descriptor = self._monitors[bulk].descriptor if self._bridge is None else self._bridge.descriptors[bulk]
        return LinkState(
            control_resets=channels.resets[Channel.CONTROL],
            bulk_resets=channels.resets[bulk],
            closed_ports=tuple(map(self.address.of, channels.closed(now))),
            is_bulk_closed=bulk in channels.closed(now),
            tcp=tcp_info.sample(descriptor) if bulk in channels.opened_at else None,
        )

    def _run_probe(self, now: float) -> None:
        if self._handshake.wants_probe and self._probe is None:
            uses_ipv6 = self._handshake.uses_ipv6
            self._probe = Probe(self._context, self._endpoint(Channel.CONTROL), now, uses_ipv6=uses_ipv6)
            self._poller.register(self._probe.socket, zmq.POLLIN)
        if self._probe is not None and (has_keys := self._probe.answer(now)) is not None:
            self._end_probe()
            self._handshake.probed(has_keys=has_keys)

    def _end_probe(self) -> None:
        if self._probe is not None:
            self._poller.unregister(self._probe.socket)
            self._probe.close()
            self._probe = None

    def _check_key(self, now: float) -> None:
        if self._key_watch is None or now - self._key_checked_at < KEY_CHECK_SECONDS:
            return
        self._key_checked_at = now
        key = self._key_watch.newer()
        if key is not None:
            self._key = key
            self._handshake.adopt(key, now)

    def _close_others(self) -> None:
        self._end_probe()
        for monitor in self._monitors.values():
            monitor.close()
        if self._bridge is not None:
            self._bridge.close()


class ZmqBroker(Sockets):
    """The broker's three sockets: ROUTER, ROUTER, XPUB."""

    def __init__(
        self,
        bind_host: str,
        ports: tuple[int, int, int] = (0, 0, 0),
        keys: BrokerKey | None = None,
        is_allowed: Callable[[str], bool | None] = lambda _public: False,
        chunk_bytes: int = CHUNK_BYTES_MAX,
        waiting_bytes_max: int = connection_limits.WAITING_BYTES_MAX,
        connections_per_key_max: int = connection_limits.CONNECTIONS_PER_KEY_MAX,
    ) -> None:
        """Bind the sockets and, with `keys`, run the authentication self-test.

        Args:
            bind_host: Host to listen on.
            ports: Control, bulk and events ports. 0 selects a free port.
            keys: The broker's key pair, or None to disable authentication.
            is_allowed: Returns whether a z85 public key may connect, or None to defer the decision.
            chunk_bytes: Maximum chunk size.
            waiting_bytes_max: Total buffered bytes above which connections are closed.
            connections_per_key_max: Connections per key above which the newest are closed.

        Raises:
            ConfigError: If binding or the self-test fails.
        """
        super().__init__(num_threads=2)
        self._authenticator: CurveAuthenticator | None = None
        self._websocket_port: WebSocketPort | None = None
        self._waiting_bytes_max = waiting_bytes_max
        self._reopened_at: float | None = None
        self._subscribed_bytes = 0
        self._bind_host = bind_host
        self._connection_monitor = ConnectionMonitor(
            self._context,
            bytes_max=waiting_bytes_max,
            per_key_max=connections_per_key_max,
            has_keys=keys is not None,
        )
        # An unauthenticated peer can send one full frame, so keep each frame limit as low as possible.
        self._frame_bytes = {
            Channel.CONTROL: HEADER_BYTES_MAX + connection_limits.FRAME_BYTES_SPARE,
            Channel.BULK: 2 * chunk_bytes + connection_limits.FRAME_BYTES_SPARE,
            Channel.EVENTS: connection_limits.SUBSCRIPTION_BYTES_MAX,
        }
        self._bulk_send_high_water = max(
            connection_limits.BULK_SEND_HIGH_WATER_MIN,
            min(connection_limits.SEND_HIGH_WATER, connection_limits.BULK_SEND_BYTES_MAX // chunk_bytes),
        )
        try:
            if keys is not None:
                self._authenticator = CurveAuthenticator(self._context, keys, is_allowed)
                self._poller.register(self._authenticator.socket, zmq.POLLIN)
            bound = [self._listen(channel, port) for channel, port in zip(Channel, ports, strict=True)]
            self.address = Address(bind_host, *bound)
            if keys is not None and self._authenticator is not None:
                run_auth_self_test(self.address.from_here(), keys.public, self._authenticator.answer)
        except ConfigError:
            self.close()
            raise

    def open_websocket_port(self, host: str, port: int) -> WebSocketAddress:
        """Also accept clients on one HTTP port, until `close`. Port 0 selects a free one.

        Raises ConfigError if the broker has no keys, the library is missing or the port is unavailable.
        """
        if self._authenticator is None:
            raise ConfigError("A WebSocket port requires keys, but this broker has none. Start it with --keys.")
        require_websockets("--websocket-port")
        self._websocket_port = WebSocketPort(host, port, self.address.from_here(), self._waiting_bytes_max)
        return WebSocketAddress.parse(f"ws://{host}:{self._websocket_port.port}")

    def _listen(self, channel: Channel, port: int) -> int:
        kind = zmq.XPUB if channel is Channel.EVENTS else zmq.ROUTER
        socket = self._open(channel, kind)
        # Bulk has its own I/O thread, so encrypting chunks never delays control messages or notifications.
        socket.setsockopt(zmq.AFFINITY, 2 if channel is Channel.BULK else 1)
        # Client heartbeats are enough: their TTL makes libzmq close silent connections.
        socket.setsockopt(zmq.HEARTBEAT_IVL, 0)
        if kind == zmq.ROUTER:
            socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        if channel is Channel.CONTROL:
            socket.setsockopt(zmq.SNDHWM, connection_limits.CONTROL_SEND_HIGH_WATER)
        if channel is Channel.BULK:
            socket.setsockopt(zmq.SNDHWM, self._bulk_send_high_water)
        socket.setsockopt(zmq.MAXMSGSIZE, min(connection_limits.FRAME_BYTES_MAX, self._frame_bytes[channel]))
        if self._authenticator is not None:
            self._authenticator.guard(socket)
        self._connection_monitor.watch(channel, socket)
        endpoint = f"tcp://{self._bind_host}:{port or '*'}"
        try:
            socket.bind(endpoint)
        except zmq.ZMQError as error:
            reason = zmq.strerror(error.errno or 0)
            raise ConfigError(
                f"The broker cannot listen on {endpoint} ({reason}). Check that the port is free and the address "
                "belongs to this machine."
            ) from error
        found = int(socket.getsockopt_string(zmq.LAST_ENDPOINT).rsplit(":", 1)[1])
        self._connection_monitor.bound(channel, found)
        return found

    def _close_channel(self, channel: Channel) -> None:
        self._connection_monitor.forget(channel)
        super()._close_channel(channel)

    def send(self, channel: Channel, connection: bytes, header: bytes, payload: Bytes | None = None) -> bool:
        """Queue a message for one connection. Return False if it is closed or its queue is full."""
        frames: list[Bytes] = [connection, header]
        if payload is not None:
            frames.append(payload)
        is_sent = self._send_frames(self._channels[channel], frames)
        if is_sent:
            self._connection_monitor.record_sent(channel, frames)
        return is_sent

    def take_cuts(self) -> dict[str, int]:
        """Return and reset the counts of forcibly closed connections by reason. Empty if there were none."""
        cuts, self._connection_monitor.cuts = Counter(self._connection_monitor.cuts), {}
        if self._websocket_port is not None:
            cuts += self._websocket_port.take_cuts()
        return {reason.value: num for reason, num in cuts.items()}

    def publish(self, header: bytes) -> None:
        """Broadcast on the events channel. Slow subscribers miss the message."""
        socket = self._channels.get(Channel.EVENTS)
        if socket is not None:
            self._send_frames(socket, [header])

    def recheck(self) -> None:
        """Re-authenticate event subscribers after an allow-list change. Does nothing without keys.

        Reopens the events socket, and allowed subscribers reconnect automatically. Notifications published in between
        are lost.
        """
        if self._authenticator is not None:
            self._renew_events()

    def _renew_events(self) -> None:
        """Reopen the events socket to drop all subscribers and subscriptions."""
        if Channel.EVENTS in self._channels:
            self._close_channel(Channel.EVENTS)
            self._reopened_at = time.monotonic()
            self._reopen()

    def _reopen(self) -> None:
        """Try to bind the events socket again, raising the error only after REOPEN_SECONDS.

        Failures can be temporary: libzmq releases ports asynchronously, and a connection flood may exhaust descriptors.
        """
        try:
            self._listen(Channel.EVENTS, self.address.events_port)
        except ConfigError, zmq.ZMQError:
            if Channel.EVENTS in self._channels:
                self._close_channel(Channel.EVENTS)
            if self._reopened_at is not None and time.monotonic() - self._reopened_at > REOPEN_SECONDS:
                raise
        else:
            self._reopened_at = None
            self._subscribed_bytes = 0

    def _wait(self, timeout_seconds: float) -> float:
        return timeout_seconds if self._reopened_at is None else min(timeout_seconds, REOPEN_POLL_SECONDS)

    def _await(self, seconds: float) -> Ready:
        return self._connection_monitor.service_while(super()._await, seconds)

    def _service(self, ready: Ready) -> None:
        if self._authenticator is not None:
            self._authenticator.answer()
        self._connection_monitor.service()
        if self._reopened_at is not None:
            self._reopen()
        elif self._subscribed_bytes > connection_limits.SUBSCRIBED_BYTES_MAX:
            self._renew_events()

    def _close_others(self) -> None:
        if self._websocket_port is not None:
            self._websocket_port.close()
        self._connection_monitor.close()
        if self._authenticator is not None:
            self._authenticator.close()

    def _read(self, channel: Channel, frames: list[zmq.Frame]) -> Arrival | None:
        self._connection_monitor.read(channel, frames)
        if channel is Channel.EVENTS:  # only subscriptions arrive here; notifications go to all clients
            self._subscribed_bytes += sum(len(frame) for frame in frames if len(frame) > 1)
            return None
        key = "" if self._authenticator is None else str(frames[0].get("User-Id"))
        if len(frames) < 2 or len(frames) > 3:
            # Invalid frame count. The empty header produces a bad-message reply.
            return Arrival(channel, frames[0].bytes, b"", key=key)
        payload = frames[2].buffer if len(frames) == 3 else None
        return Arrival(channel, frames[0].bytes, frames[1].buffer, payload, key)
