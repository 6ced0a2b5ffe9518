"""Open the ports of a home broker or relay."""

import sys
from collections.abc import Callable
from contextlib import ExitStack

from isles.brokers.settings import BrokerSettings
from isles.proto.auth.keys import BrokerKey
from isles.proto.auth.owner_key import owner_key
from isles.proto.observability.logs import Logger
from isles.proto.transport.zmq_transport import ZmqBroker


def open_ports(
    settings: BrokerSettings,
    ports: tuple[int, int, int],
    key: BrokerKey | None,
    is_allowed: Callable[[str], bool | None],
    logger: Logger,
) -> ZmqBroker:
    """Listen on the three ZeroMQ `ports`, and on the WebSocket port if one is set. Raises ConfigError.

    Without `key`, only this user's processes are admitted.
    """
    connections_max = settings.connections_per_key_max
    if key is None:
        owner = owner_key()
        key, is_allowed = BrokerKey(public=owner.public, secret=owner.secret), lambda public: public == owner.public
        connections_max = sys.maxsize  # all clients share that key
    transport = ZmqBroker(
        settings.host,
        ports,
        key,
        is_allowed,
        settings.chunk_bytes,
        settings.waiting_bytes_max,
        connections_max,
    )
    if settings.websocket_port is not None:
        with ExitStack() as on_error:
            on_error.callback(transport.close)
            address = transport.open_websocket_port(settings.websocket_host, settings.websocket_port)
            on_error.pop_all()
        logger.info("websocket.started", address=str(address))
    return transport
