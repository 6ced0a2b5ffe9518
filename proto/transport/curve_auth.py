"""Client authentication with CurveZMQ and ZAP, and the broker's authentication self-test.

libzmq accepts all clients if any part of the setup is missing. Every socket therefore enforces a ZAP domain, the
handler runs in the same loop as the sockets, and the broker checks at start-up that unauthorised connections are
refused.
"""

import secrets
import struct
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

import zmq
import zmq.auth

from isles.proto.auth.key_files import check_curve, generate_pair
from isles.proto.auth.keys import BrokerKey, ClientKey, KeyPair
from isles.proto.errors import ConfigError
from isles.proto.messages import Channel
from isles.proto.runtime.advice import advised
from isles.proto.transport.address import Address
from isles.proto.transport.handshake import Outcome

DOMAIN: Final = "isles"
"""ZAP domain of every socket. libzmq skips authentication if it is empty."""
ANSWERS_MAX: Final = 32
"""Maximum ZAP requests handled per poll, so that a handshake flood cannot starve authenticated clients."""
PROBE_SECONDS: Final = 5.0
"""Time for a probe to receive the broker's greeting: one round trip, with a few retries."""
TRY_AGAIN_MILLISECONDS: Final = 20
"""Reconnect interval for probes and the self-test. A broker may disconnect before its refusal is read."""
SELF_TEST_SECONDS: Final = 10.0
"""Self-test timeout. Its six local handshakes normally take milliseconds."""

_WATCHED: Final = (
    zmq.EVENT_CONNECTED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_OUTCOMES: Final = {
    int(zmq.EVENT_CONNECTED): Outcome.CONNECTED,
    int(zmq.EVENT_CONNECT_RETRIED): Outcome.RETRIED,
    int(zmq.EVENT_DISCONNECTED): Outcome.LOST,
    int(zmq.EVENT_HANDSHAKE_SUCCEEDED): Outcome.OPENED,
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): Outcome.CUT,
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): Outcome.CUT,
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): Outcome.REFUSED,
}


class Monitor:
    """Reads libzmq's connection events for one socket. Use only from the socket's thread."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], watched: zmq.Socket[bytes]) -> None:
        endpoint = f"inproc://monitor-{secrets.token_hex(8)}"
        watched.monitor(endpoint, _WATCHED)
        self._watched = watched
        self.descriptor = -1
        """That of the latest connection, which may have closed."""
        self.socket = context.socket(zmq.PAIR)
        self.socket.linger = 0
        self.socket.setsockopt(zmq.RCVHWM, 0)  # a full queue would block libzmq's I/O thread
        self.socket.connect(endpoint)

    def outcomes(self) -> list[Outcome]:
        """Return the events since the last call, in order."""
        found = []
        while int(self.socket.getsockopt(zmq.EVENTS)) & int(zmq.POLLIN):
            event, value = struct.unpack("=Hi", self.socket.recv_multipart(zmq.DONTWAIT)[0])
            if event == zmq.EVENT_CONNECTED:
                self.descriptor = value
            if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL and value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
                found.append(Outcome.MISMATCHED)
            elif event in _OUTCOMES:
                found.append(_OUTCOMES[event])
        return found

    def close(self) -> None:
        """Stop monitoring. Call before closing the monitored socket."""
        self._watched.disable_monitor()
        self.socket.close(linger=0)


class Probe:
    """Connects without a key to detect whether an endpoint requires CURVE. Not thread-safe."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], endpoint: str, now: float, *, uses_ipv6: bool = True
    ) -> None:
        """Start connecting immediately."""
        self._dialled = context.socket(zmq.DEALER)
        self._dialled.linger = 0
        self._dialled.setsockopt(zmq.IPV6, uses_ipv6)
        self._dialled.setsockopt(zmq.RECONNECT_IVL, TRY_AGAIN_MILLISECONDS)
        self._monitor = Monitor(context, self._dialled)
        self._deadline = now + PROBE_SECONDS
        self._dialled.connect(endpoint)

    @property
    def socket(self) -> zmq.Socket[bytes]:
        """Socket that becomes readable when `answer` may have a result."""
        return self._monitor.socket

    def answer(self, now: float) -> bool | None:
        """Return True for a broker with keys, False for another peer or a timeout, and None while undecided."""
        for outcome in self._monitor.outcomes():
            # An aborted handshake is inconclusive: the broker may disconnect before its greeting is read.
            if outcome in (Outcome.MISMATCHED, Outcome.OPENED):
                return outcome is Outcome.MISMATCHED
        return False if now >= self._deadline else None

    def close(self) -> None:
        self._monitor.close()
        self._dialled.close(linger=0)


class _NotKnownError(Exception):
    """The decision on a client's key is not available yet."""


class CurveAuthenticator:
    """Configures a broker's sockets for CURVE and answers ZAP requests from the allow-list."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], key: BrokerKey, is_allowed: Callable[[str], bool | None]
    ) -> None:
        """Start the ZAP handler, which runs when `answer` is called. Raises ConfigError for an invalid key pair.

        `is_allowed` may return None to defer a handshake, since clients treat a refusal as permanent.
        """
        check_pair(key, "the broker's key")
        self._key = key
        self._is_allowed = is_allowed
        self._pending_request: list[bytes] | None = None
        """The deferred ZAP request. libzmq delivers the next one only after it is answered."""
        self._authenticator = zmq.auth.Authenticator(context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback(DOMAIN, credentials_provider=self)

    @property
    def socket(self) -> zmq.Socket[bytes]:
        """Socket that becomes readable when a ZAP request arrives."""
        socket: zmq.Socket[bytes] = self._authenticator.zap_socket
        return socket

    def guard(self, socket: zmq.Socket[bytes]) -> None:
        """Require authentication on a socket. Call before binding it."""
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, self._key.secret.encode())
        socket.setsockopt_string(zmq.ZAP_DOMAIN, DOMAIN)
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)

    def answer(self) -> None:
        """Answer a batch of ZAP requests.

        Call periodically even if `socket` is not readable, to retry a deferred one.
        """
        for _ in range(ANSWERS_MAX):
            if self._pending_request is None:
                if not int(self.socket.getsockopt(zmq.EVENTS)) & int(zmq.POLLIN):
                    return
                self._pending_request = self.socket.recv_multipart(zmq.DONTWAIT)
            try:
                _finish(self._authenticator.handle_zap_message(self._pending_request))
            except _NotKnownError:
                return
            self._pending_request = None

    def callback(self, domain: str, key: bytes) -> bool:
        """Tell pyzmq's authenticator whether a z85 public key is allowed.

        An exception blocks this request and all later ones, so one is raised only to defer the decision.
        """
        try:
            is_allowed = self._is_allowed(key.decode("ascii"))
        except Exception:  # noqa: BLE001 - fail closed
            return False
        if is_allowed is None:
            raise _NotKnownError
        return is_allowed

    def close(self) -> None:
        """Stop the ZAP handler. No further client can authenticate."""
        self._authenticator.stop()


def _finish(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends, as pyzmq's authenticator does with a synchronous callback."""
    try:
        coroutine.send(None)
    except StopIteration:
        return
    coroutine.close()
    raise AssertionError("The ZAP authenticator suspended, but there is no event loop to resume it.")


def configure_curve_client(socket: zmq.Socket[bytes], key: ClientKey | KeyPair, broker: str) -> None:
    """Set a client socket's CURVE key pair and pin the broker's public key. Call before connecting."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, broker.encode())
    socket.setsockopt(zmq.CURVE_PUBLICKEY, key.public.encode())
    socket.setsockopt(zmq.CURVE_SECRETKEY, key.secret.encode())


def check_pair(pair: KeyPair, what: str) -> None:
    """Raise ConfigError if the public and secret keys do not match, or libzmq lacks CURVE support."""
    check_curve()
    if zmq.curve_public(pair.secret.encode()).decode() != pair.public:
        raise ConfigError(
            f"{what} is damaged: its public and secret keys do not match. "
            f"Create a new key with {advised('keys', 'new')}."
        )


# ----------------------------------------------------------------------------------------------------------- self-test


def run_auth_self_test(address: Address, broker: str, service: Callable[[], None]) -> None:
    """Check that all three ports refuse both a random key and a client without a key.

    `broker` is the broker's public key, and `service` processes its pending handshakes. Raises ConfigError if a
    connection is accepted or not refused in time.
    """
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    clients: dict[tuple[Channel, bool], tuple[zmq.Socket[bytes], Monitor]] = {}
    try:
        for channel in Channel:
            for has_key in (True, False):
                clients[channel, has_key] = _connect_unauthorised(
                    context, channel, address, broker if has_key else None
                )
        waiting = set(clients)
        deadline = time.monotonic() + SELF_TEST_SECONDS
        poller = zmq.Poller()
        for _, monitor in clients.values():
            poller.register(monitor.socket, zmq.POLLIN)
        while waiting:
            service()
            poller.poll(10)
            for place in list(waiting):
                if _is_refused(clients[place][1].outcomes(), place, address):
                    waiting.discard(place)
            if waiting and time.monotonic() > deadline:
                raise ConfigError(_timeout_message(waiting, address))
    finally:
        for socket, monitor in clients.values():
            monitor.close()
            socket.close(linger=0)
        context.term()


def _connect_unauthorised(
    context: zmq.Context[zmq.Socket[bytes]], channel: Channel, address: Address, broker: str | None
) -> tuple[zmq.Socket[bytes], Monitor]:
    socket = context.socket(zmq.SUB if channel is Channel.EVENTS else zmq.DEALER)
    socket.linger = 0
    socket.setsockopt(zmq.IPV6, 1)
    socket.setsockopt(zmq.RECONNECT_IVL, TRY_AGAIN_MILLISECONDS)
    if broker is not None:
        configure_curve_client(socket, generate_pair(), broker)
    monitor = Monitor(context, socket)
    socket.connect(address.of(channel))
    return socket, monitor


def _is_refused(outcomes: Iterable[Outcome], place: tuple[Channel, bool], address: Address) -> bool:
    channel, has_key = place
    for outcome in outcomes:
        if outcome is Outcome.OPENED:
            client = "an unknown key" if has_key else "a client without a key"
            raise ConfigError(
                f"Authentication self-test failed: {address.of(channel)} accepted {client}. The broker will not start. "
                "Check the allow-list and that pyzmq uses its bundled libzmq."
            )
        if outcome is Outcome.REFUSED or (not has_key and outcome in (Outcome.MISMATCHED, Outcome.CUT)):
            return True
    return False


def _timeout_message(waiting: Iterable[tuple[Channel, bool]], address: Address) -> str:
    ports = ", ".join(sorted({address.of(channel) for channel, _ in waiting}))
    return (
        f"Authentication self-test timed out: test clients were not refused at {ports} within {SELF_TEST_SECONDS:g} s. "
        "Check that this machine can reach the listen address, then restart the broker."
    )
