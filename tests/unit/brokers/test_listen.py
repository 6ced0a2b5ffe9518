"""A broker that alternates between standby and active opens and closes its WebSocket port each time."""

import os
import socket
from contextlib import closing

import pytest

from isles.brokers.listen import open_ports
from isles.brokers.settings import BrokerSettings
from isles.proto.auth.owner_key import owner_key
from isles.proto.messages import Channel
from isles.proto.observability.logs import SilentLogger
from isles.proto.transport.dial import dial, dial_with_key
from isles.proto.transport.zmq_transport import ZmqClient
from support.keyed_broker import make_keys
from support.ports import free_ports
from support.wait import WAIT_SECONDS, until


def test_the_websocket_port_is_open_only_while_the_broker_is_active(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    (key, worker), [port] = make_keys(), free_ports(1)
    settings = BrokerSettings(keys="keys", websocket_port=port)

    def listen():
        return closing(open_ports(settings, (0, 0, 0), key, lambda public: public == worker.public, SilentLogger()))

    with listen():  # a standby's trial at its start
        pass
    with closing(dial_with_key(f"ws://127.0.0.1:{port}", worker)) as client:
        for _ in range(2):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", port), WAIT_SECONDS)
            with listen() as broker:

                def exchange(broker=broker):
                    client.poll(0.02)
                    client.send(Channel.CONTROL, b"hello")
                    return broker.poll(0.02)

                assert until(exchange, "a message", pause_seconds=0)[0].key == worker.public


@pytest.mark.long
def test_without_keys_only_the_owner_is_admitted(tmp_path, monkeypatch):
    def serve(client):
        client.send(Channel.CONTROL, b"hello")
        client.poll(0.0)
        return broker.poll(0.01)

    with closing(open_ports(BrokerSettings(), (0, 0, 0), None, lambda _: False, SilentLogger())) as broker:
        address, public = str(broker.address), owner_key().public
        with closing(dial(address)) as own:
            until(lambda: serve(own), "the owner's message", pause_seconds=0)
        while broker.poll(0.05):
            pass

        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another user"))
        informed = owner_key().model_copy(update={"broker": (public,)})
        with closing(dial(address)) as other, closing(ZmqClient(broker.address)) as keyless:
            until(lambda: serve(other) or serve(keyless) or (other.denial and keyless.denial), "both denials")
            assert "admits only the user who started it" in other.denial
            assert keyless.denial
        monkeypatch.setattr("isles.proto.transport.handshake.REFUSED_SECONDS", 0)
        with closing(dial_with_key(address, informed)) as client:
            until(lambda: serve(client) or client.denial, "the denial of a user who knows the public key")
            assert "is not in the allow-list" in client.denial
