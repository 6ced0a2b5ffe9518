"""Measure the links to hosts over their SSH sessions, which also carry a run's traffic."""

import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from isles.ops.hosts.bootstrap import ECHO_BYTES
from isles.ops.hosts.messages import SetupDone
from isles.ops.hosts.ssh import SshConnection
from isles.ops.planning.payoff.fleet import Link

NUM_ROUND_TRIPS: Final = 5
TRANSFER_SECONDS: Final = 1.0
TRANSFER_BYTES_MAX: Final = 64 << 20
"""Transfers double until one takes that long beyond its round trip, or has this size."""


def measure_links(connections: Sequence[SshConnection]) -> list[Link]:
    """Time all links at once, since a run's hosts share this machine's too. Raises HostError."""
    with ThreadPoolExecutor(len(connections)) as pool:
        round_trips = list(pool.map(_round_trip_seconds, connections))
        up = list(pool.map(partial(_gbit, is_up=True), connections, round_trips))
        down = list(pool.map(partial(_gbit, is_up=False), connections, round_trips))
    return list(map(Link, up, down, round_trips, strict=True))


def _round_trip_seconds(connection: SshConnection) -> float:
    return min(_echo_seconds(connection, b"", 0) for _ in range(NUM_ROUND_TRIPS))


def _gbit(connection: SshConnection, round_trip_seconds: float, *, is_up: bool) -> float:
    """Return the rate of one direction. `is_up` means from the host."""
    size = ECHO_BYTES
    while True:
        seconds = _echo_seconds(connection, b"", size) if is_up else _echo_seconds(connection, os.urandom(size), 0)
        if seconds - round_trip_seconds >= TRANSFER_SECONDS or size >= TRANSFER_BYTES_MAX:
            return 8e-9 * size / max(seconds - round_trip_seconds, seconds / 10)
        size *= 2


def _echo_seconds(connection: SshConnection, sent: bytes, num_received: int) -> float:
    begun = time.monotonic()
    connection.request("echo", read=len(sent), write=num_received)
    connection.write(sent)
    connection.reply(SetupDone)
    return time.monotonic() - begun
