"""Create a client transport from one or several addresses and a key."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from isles.proto.auth.key_files import KeyWatch, read_client_key
from isles.proto.auth.keys import ClientKey
from isles.proto.auth.owner_key import owner_key
from isles.proto.errors import ConfigError
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address, AnyAddress, WebSocketAddress
from isles.proto.transport.broker_group import BrokerGroup
from isles.proto.transport.curve_auth import check_pair
from isles.proto.transport.hop_failures import HOP_FAILURES, HopFailure
from isles.proto.transport.interface import ClientTransport
from isles.proto.transport.zmq_transport import RECONNECT_MILLISECONDS_MAX, ZmqClient, websocket_options

STANDBY_RECONNECT_MILLISECONDS_MAX: Final = 500
"""Maximum interval between attempts to reach one of several brokers. It adds to the failover time."""


def dial(address: str, key: Path | None = None) -> ClientTransport:
    """Connect to the broker at `address`, or to the active one of a comma-separated list.

    `key` is the key file, or None for this user's own broker without `--keys`. Connects and reconnects in the
    background. Raises ConfigError if an address or the key file is unusable.
    """
    return dial_with_key(address, None if key is None else read_client_key(key))


def dial_relay(address: str, key: Path | None = None) -> ClientTransport:
    """Connect like `dial`, but to a relay, whose public key must be listed in the key file."""
    return dial_with_key(address, None if key is None else read_client_key(key).for_relay())


def dial_with_key(address: str, key: ClientKey | None) -> ClientTransport:
    """Connect like `dial`, with a key that is already loaded."""
    check_dial(address, key)  # before any is opened
    addresses, key = Address.parse_all(address), key or owner_key()
    if len(addresses) == 1:
        return ZmqClient(addresses[0], key)
    return BrokerGroup(addresses, partial(_dial_member, key, STANDBY_RECONNECT_MILLISECONDS_MAX), SystemClock())


def check_dial(address: str, key: ClientKey | None) -> None:
    """Raise the ConfigError that dialling a WebSocket address of this list would raise, without connecting."""
    for one in Address.parse_all(address):
        if isinstance(one, WebSocketAddress):
            websocket_options(one, key)


def _dial_member(key: ClientKey, reconnect_milliseconds_max: int, address: AnyAddress) -> ZmqClient:
    if (newer := KeyWatch(key).newer()) is not None:  # it may have been rotated since the start
        with suppress(ConfigError):  # a damaged key or certificate must not end a running client
            return ZmqClient(address, newer, reconnect_milliseconds_max)
    return ZmqClient(address, key, reconnect_milliseconds_max)


class InviteFollower:
    """Connects to the broker or the relay of an invite, and reads the file again while that peer is silent."""

    def __init__(self, address: str, path: Path, *, is_relay: bool) -> None:
        """Start at `address`, which the invite at `path` gave earlier. Raises ConfigError if the file is unusable."""
        self.address = address
        """The addresses in use."""
        key = read_client_key(path)
        self._key = key.for_relay() if is_relay else key
        self._is_relay = is_relay
        self._watch = KeyWatch(self._key)
        self.address = self._address_in(key)
        check_dial(self.address, key)

    def dial(self) -> ClientTransport:
        """Connect like the function `dial`."""
        self._reread()
        addresses = Address.parse_all(self.address)
        return BrokerGroup(addresses, self._dial_one, SystemClock(), self._reread)

    def _dial_one(self, address: AnyAddress) -> ZmqClient:
        has_standby = len(Address.parse_all(self.address)) > 1
        milliseconds_max = STANDBY_RECONNECT_MILLISECONDS_MAX if has_standby else RECONNECT_MILLISECONDS_MAX
        return _dial_member(self._key, milliseconds_max, address)

    def _reread(self) -> Sequence[AnyAddress] | None:
        """Return the invite's addresses if the file has changed. An unusable file is logged once, and ignored."""
        key = self._watch.newer()
        if key is None:
            if self._watch.fault:
                self._report(self._watch.fault)
            return None
        address = self._address_in(key)
        try:
            check_pair(key, f"The key in {key.path}")
            check_dial(address, key)
        except ConfigError as error:
            self._report(str(error))
            return None
        HOP_FAILURES.clear(key.path)
        self._key, self.address = key, address
        return Address.parse_all(address)

    def _report(self, fault: str) -> None:
        advice = f"the invite's new address is not used, and {self.address} is still tried"
        HOP_FAILURES.record(self._key.path, HopFailure("connect", fault.rstrip("."), advice))

    def _address_in(self, key: ClientKey) -> str:
        if key.invite is None:
            return self.address
        return (key.invite.relay if self._is_relay else key.invite.broker) or self.address
