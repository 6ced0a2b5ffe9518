"""Keep the relay of a region without workers out of the run."""

import math
import os
import signal
import socket
import time
from typing import Final

from isles.ops.compose import mounts
from isles.ops.compose.share import Share
from isles.proto.config.loader import variable_name
lazy from isles.brokers.settings import BrokerSettings

SHARE_SECONDS: Final = 5.0
UNUSED_SECONDS: Final = 90.0
"""A relay reads its share every `SHARE_SECONDS`, and outlasts the minute in which a removed worker submits its work."""


def await_client(host: str) -> None:
    """Keep a relay out of the run until something connects to it, which then connects again.

    A compose file cannot tell ASIA=0 from ASIA=2, so it has the container in both cases.
    """
    port = int(os.environ.get(variable_name("broker.port")) or BrokerSettings().port)
    with socket.create_server((host, port)) as listener:
        listener.accept()[0].close()


def leave_when_unused() -> None:
    """Stop a relay once its region's number is set to 0. Docker restarts it, and it then waits in `await_client`."""
    needed_at = math.inf  # a relay that a client has woken stays
    while time.monotonic() - needed_at < UNUSED_SECONDS:
        if not Share.read(mounts.KEYS_DIR).is_unused:
            needed_at = time.monotonic()
        time.sleep(SHARE_SECONDS)
    os.kill(os.getpid(), signal.SIGTERM)
