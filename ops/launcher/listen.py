"""Choose the address of a local run's broker."""

import errno
from typing import Final

from isles.brokers.settings import BrokerSettings
from isles.ops.run_dir import bind_error, choose_address
from isles.proto.errors import UsageError
from isles.proto.transport.address import Address, is_loopback

ANY_HOST: Final = frozenset({"0.0.0.0", "[::]", "*"})
"""Wildcard addresses, valid for binding but not for connecting."""


def broker_address(broker: BrokerSettings, previous: str, *, has_port: bool) -> Address:
    """Return the address for local clients. `has_port` means that the port was set for this start.

    A broker on loopback moves if its previous ports are taken. Any other keeps its ports, because invites and firewalls
    name them. Raises UsageError if it cannot listen there.
    """
    host = "127.0.0.1" if broker.host in ANY_HOST else broker.host
    is_public = not is_loopback(broker.host)
    for port in broker.ports if is_public else ():
        if (error := bind_error(broker.host, port)) is not None:
            remedy = (
                "Free the port, or choose another with --port; existing invites name the old one"
                if error.errno in (errno.EADDRINUSE, errno.EACCES)
                else "Give --bind an address of this machine, or 0.0.0.0 for all of them"
            )
            raise UsageError(f"Cannot listen on {broker.host}:{port} ({error.strerror}). {remedy}.")
    return Address(host, *broker.ports) if broker.port and (has_port or is_public) else choose_address(previous, host)
