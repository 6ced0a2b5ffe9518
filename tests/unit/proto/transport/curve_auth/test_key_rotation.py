"""Key revocation and rotation on open connections."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import zmq

from isles.proto.auth.key_files import (
    client_file,
    generate_pair,
    read_client_key,
    write_client_key,
)
from isles.proto.auth.keys import (
    BrokerKey,
)
from isles.proto.errors import ConfigError
from isles.proto.messages import Channel
from isles.proto.transport import zmq_transport
from isles.proto.transport.zmq_transport import ZmqBroker

if TYPE_CHECKING:
    from tests.unit.proto.transport.curve_auth.conftest import AuthHarness

DUPLEX_CHANNELS = (Channel.CONTROL, Channel.BULK)


def test_revocation_disconnects_only_that_key(harness: AuthHarness) -> None:
    keys = {name: harness.make_key(name=name) for name in ("us", "eu")}
    clients = {name: harness.dial(key) for name, key in keys.items()}
    for client in clients.values():
        harness.notify(client)
        harness.send(client)
    harness.revoke(keys["us"])
    assert "us is not in the allow-list" in harness.denial(clients["us"])
    harness.notify(clients["eu"])
    assert clients["us"].poll(0.0) == []
    # Messages of a revoked process still carry its key, so the router can refuse them.
    assert {arrival.key for arrival in harness.arrivals} <= {key.public for key in keys.values()}
    assert harness.allowed.find(keys["us"].public) is None
    assert harness.send(clients["eu"]).key == keys["eu"].public


def test_the_events_port_can_be_rebound_repeatedly(harness: AuthHarness) -> None:
    client = harness.dial(harness.make_key())
    for _ in range(5):
        harness.broker.recheck()
        harness.notify(client)
    assert client.denial is None


def test_a_lost_events_port_stops_the_broker(harness: AuthHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_transport, "REOPEN_SECONDS", 0.0)
    monkeypatch.setattr(harness.broker, "_listen", refuse_to_listen(harness.broker))
    with pytest.raises(ConfigError, match="taken"):
        harness.until(lambda: harness.broker.recheck() is not None)


def refuse_to_listen(broker: ZmqBroker) -> Callable[[Channel, int], int]:
    def listen(channel: Channel, port: int) -> int:
        broker._open(channel, zmq.XPUB)
        raise ConfigError("taken")

    return listen


def test_a_running_client_reloads_its_key(
    harness: AuthHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmq_transport, "KEY_CHECK_SECONDS", 0.0)
    path = client_file(tmp_path, "us")
    old = harness.make_key()
    write_client_key(path, old)
    client = harness.dial(read_client_key(path))
    assert harness.send(client).key == old.public
    new = harness.make_key()
    write_client_key(path, new)
    harness.until(lambda: harness.send(client).key == new.public)
    harness.revoke(old)
    harness.notify(client)
    assert (harness.send(client).key, client.denial) == (new.public, None)


def test_a_client_with_the_next_broker_key_survives_rotation(harness: AuthHarness) -> None:
    following = BrokerKey(**generate_pair().model_dump())
    key = harness.make_key(broker=(harness.key.public, following.public))
    client = harness.dial(key)
    harness.send(client)
    harness.restart(following)
    for channel in DUPLEX_CHANNELS:
        assert harness.send(client, channel).key == key.public
    harness.notify(client)


def test_a_running_client_reloads_the_next_broker_key(
    harness: AuthHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmq_transport, "KEY_CHECK_SECONDS", 0.0)
    path = client_file(tmp_path, "us")
    key = harness.make_key()
    write_client_key(path, key)
    client = harness.dial(read_client_key(path))
    harness.send(client)
    following = BrokerKey(**generate_pair().model_dump())
    write_client_key(path, key.model_copy(update={"broker": (harness.key.public, following.public)}))
    harness.restart(following)
    assert harness.send(client).key == key.public
    harness.notify(client)
