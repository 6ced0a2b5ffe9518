"""Create a client transport from one or several addresses and a key."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from isles.proto.auth.key_files import KeyWatch, read_client_key
from isles.proto.auth.keys import ClientKey
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address
from isles.proto.transport.broker_group import BrokerGroup
from isles.proto.transport.interface import ClientTransport
from isles.proto.transport.zmq_transport import ZmqClient

STANDBY_RECONNECT_MILLISECONDS_MAX: Final = 500
"""Maximum interval between attempts to reach one of several brokers. It adds to the failover time."""


def dial(address: str, key: Path | None = None) -> ClientTransport:
    """Connect to the broker at `address`, or to the active one of a comma-separated list.

    `key` is the key file, or None for a broker without keys. Connects and reconnects in the background. Raises
    ConfigError if an address or the key file is unusable.
    """
    return dial_with_key(address, None if key is None else read_client_key(key))


def dial_relay(address: str, key: Path | None = None) -> ClientTransport:
    """Connect like `dial`, but to a relay, whose public key must be listed in the key file."""
    return dial_with_key(address, None if key is None else read_client_key(key).for_relay())


def dial_with_key(address: str, key: ClientKey | None) -> ClientTransport:
    """Connect like `dial`, with a key that is already loaded."""
    addresses = Address.parse_all(address)
    if len(addresses) == 1:
        return ZmqClient(addresses[0], key)

    def dial_one(one: Address) -> ZmqClient:
        newest = None if key is None else KeyWatch(key).newer() or key  # it may have been rotated since the start
        return ZmqClient(one, newest, STANDBY_RECONNECT_MILLISECONDS_MAX)

    return BrokerGroup(addresses, dial_one, SystemClock())
