"""Create a client transport from an address string and a key file."""

from __future__ import annotations

from pathlib import Path

from isles.proto.auth.key_files import read_client_key
from isles.proto.transport.address import Address
from isles.proto.transport.zmq_transport import ZmqClient


def dial(address: str, key: Path | None = None) -> ZmqClient:
    """Connect to the broker at `address`. `key` is the key file, or None for a broker without keys.

    Connects and reconnects in the background. Raises ConfigError if the address or key file is unusable.
    """
    return ZmqClient(Address.parse(address), None if key is None else read_client_key(key))


def dial_relay(address: str, key: Path | None = None) -> ZmqClient:
    """Connect like `dial`, but to a relay, whose public key must be listed in the key file."""
    return ZmqClient(Address.parse(address), None if key is None else read_client_key(key).for_relay())
