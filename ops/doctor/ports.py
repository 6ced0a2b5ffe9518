"""Resolve a broker's host and probe its ports.

Plain TCP distinguishes the kinds of failure, whereas ZeroMQ would reconnect forever without reporting them.
"""

import socket
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final, Literal

from isles.proto.messages import Channel
from isles.proto.transport.address import Address

PortState = Literal["zeromq", "refused", "unanswered", "unreachable", "silent", "foreign"]

SIGNATURE: Final = b"\xff" + bytes(8) + b"\x7f"
"""Prefix that identifies a ZMTP 3 greeting."""
GREETING_BYTES: Final = 64
"""Greeting size: signature, version (2 bytes), mechanism name (20), server flag (1) and padding."""
OPENING: Final = SIGNATURE + b"\x03\x00"
"""Partial greeting that makes the peer send all of its own. A mismatched mechanism would make it disconnect."""
MECHANISM: Final = slice(12, 32)
ADDRESSES_MAX: Final = 8
"""Maximum addresses probed per host name; more than a broker is expected to have."""
SHOWN_BYTES: Final = 24
"""Bytes shown of a non-ZeroMQ reply, to help identify the program."""


@dataclass(frozen=True, slots=True)
class PortProbe:
    """Result of probing one port at one address."""

    channel: Channel
    address: str
    port: int
    state: PortState
    seconds: float = 0.0
    """Time to connect."""
    mechanism: str = ""
    """ZeroMQ security mechanism: NULL or CURVE."""
    text: str = ""
    """System error or description of the peer's reply."""


@dataclass(frozen=True, slots=True)
class Resolved:
    """Result of resolving a host name."""

    addresses: tuple[str, ...]
    fault: str = ""
    """Error message if resolution failed."""


def resolve(host: str, timeout_seconds: float) -> Resolved:
    """Resolve a host to unique IP addresses in the system's order, within the timeout. Never raises."""
    found: list[Resolved] = []

    def ask() -> None:
        try:
            infos = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            found.append(Resolved((), getattr(error, "strerror", None) or str(error)))
        else:
            found.append(Resolved(tuple(dict.fromkeys(str(info[4][0]) for info in infos))[:ADDRESSES_MAX]))

    # getaddrinfo cannot be interrupted, so run it in a daemon thread that can be abandoned.
    thread = threading.Thread(target=ask, name="resolver", daemon=True)
    thread.start()
    thread.join(timeout_seconds)
    return found[0] if found else Resolved((), f"no answer within {timeout_seconds:g} s")


def probe_ports(address: Address, hosts: Iterable[str], timeout_seconds: float) -> list[PortProbe]:
    """Probe a broker's three ports at each IP address concurrently, and return ordered results. Never raises."""
    wanted = [(channel, host, address.port_of(channel)) for host in hosts for channel in Channel]
    if not wanted:
        return []
    with ThreadPoolExecutor(max_workers=len(wanted), thread_name_prefix="doctor") as threads:
        return list(threads.map(lambda one: probe_port(one[0], one[1], one[2], timeout_seconds), wanted))


def probe_port(channel: Channel, host: str, port: int, timeout_seconds: float) -> PortProbe:
    """Connect to a port and check for a ZeroMQ greeting. Takes at most twice the timeout."""

    def seen(state: PortState, seconds: float = 0.0, *, mechanism: str = "", text: str = "") -> PortProbe:
        return PortProbe(channel, host, port, state, seconds, mechanism, text)

    begun = time.monotonic()
    try:
        connection = socket.create_connection((host, port), timeout=timeout_seconds)
    except ConnectionRefusedError:
        return seen("refused")
    except TimeoutError:
        return seen("unanswered", text=f"no answer within {timeout_seconds:g} s")
    except OSError as error:
        return seen("unreachable", text=error.strerror or str(error))
    seconds = time.monotonic() - begun
    with connection:
        received = _exchange_greetings(connection, timeout_seconds)
    if received[:1] == SIGNATURE[:1] and received[9:10] == SIGNATURE[9:10] and len(received) == GREETING_BYTES:
        return seen("zeromq", seconds, mechanism=received[MECHANISM].rstrip(b"\0").decode("ascii", errors="replace"))
    if SIGNATURE.startswith(received[:1]) and (not received or len(received) == len(SIGNATURE)):
        return seen("silent", seconds, text="it accepts the connection but sends no complete greeting")
    return seen("foreign", seconds, text=f"it begins with {received[:SHOWN_BYTES].decode('latin-1')!r}")


def _exchange_greetings(connection: socket.socket, timeout_seconds: float) -> bytes:
    """Return the part of the peer's greeting that arrives in time. Socket errors count as silence."""
    received = b""
    deadline = time.monotonic() + timeout_seconds
    try:
        connection.sendall(OPENING)
        while len(received) < GREETING_BYTES and (left := deadline - time.monotonic()) > 0:
            connection.settimeout(left)
            piece = connection.recv(GREETING_BYTES - len(received))
            if not piece:
                break
            received += piece
            if received[:1] != SIGNATURE[:1] and len(received) >= SHOWN_BYTES:
                break
    except OSError:
        pass
    return received
