"""Client authentication and the reasons reported for a denial."""

import threading
from typing import TYPE_CHECKING

import pytest

from isles.proto.auth.key_files import (
    generate_pair,
)
from isles.proto.client.connection import Connection
from isles.proto.errors import RefusedError
from isles.proto.messages import Channel, Hello
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport import curve_auth
from isles.proto.transport.address import Address
from isles.proto.transport.handshake import Outcome

if TYPE_CHECKING:
    from tests.unit.proto.transport.curve_auth.conftest import AuthHarness

DUPLEX_CHANNELS = (Channel.CONTROL, Channel.BULK)


def test_a_message_carries_its_senders_key(harness: AuthHarness) -> None:
    keys = [harness.make_key(name=name) for name in ("us", "eu")]
    clients = [harness.dial(key) for key in keys]
    for channel in DUPLEX_CHANNELS:
        for client, key in zip(clients, keys, strict=True):
            assert harness.send(client, channel).key == key.public
    for client in clients:
        harness.notify(client)


def test_a_broker_without_keys_reports_no_key(harness: AuthHarness) -> None:
    harness.restart(None)
    assert harness.send(harness.dial(None)).key == ""


def test_an_unknown_key_is_denied_on_every_socket(harness: AuthHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    client = harness.dial(harness.make_key(is_allowed=False))
    seen: set[tuple[Channel, Outcome]] = set()
    handle = client._handshake.handle

    def listen(channel: Channel, outcome: Outcome, now: float) -> None:
        seen.add((channel, outcome))
        if {place for place, what in seen if what is Outcome.REFUSED} == set(Channel):
            handle(channel, outcome, now)

    monkeypatch.setattr(client._handshake, "handle", listen)
    assert harness.denial(client).startswith("the key of worker us is not in the allow-list of this broker")
    assert Outcome.OPENED not in {outcome for _, outcome in seen}
    assert harness.arrivals == []
    assert client.send(Channel.CONTROL, b"anyway") is False


def test_a_client_without_a_key_is_denied(harness: AuthHarness) -> None:
    assert harness.denial(harness.dial(None)).startswith("this broker requires a key")
    assert harness.arrivals == []


def test_a_client_with_a_key_refuses_a_keyless_broker(harness: AuthHarness) -> None:
    harness.restart(None)
    client = harness.dial(harness.make_key())
    assert harness.denial(client).startswith("this broker authenticates nobody")
    assert harness.arrivals == []


@pytest.mark.parametrize("num_keys", [1, 2])
def test_a_broker_with_another_key_is_refused(harness: AuthHarness, num_keys: int) -> None:
    others = tuple(generate_pair().public for _ in range(num_keys))
    client = harness.dial(harness.make_key(broker=others))
    assert harness.denial(client).startswith("Broker key mismatch: the key of worker us was made for")
    assert harness.arrivals == []


def test_a_port_that_closes_connections_is_no_denial(
    harness: AuthHarness, lone_forwarder: Address, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(curve_auth, "PROBE_SECONDS", 0.05)
    probes: list[bool] = []
    client = harness.dial(harness.make_key(), lone_forwarder)
    monkeypatch.setattr(client._handshake, "probed", lambda *, has_keys: probes.append(has_keys))
    harness.until(lambda: client.poll(0.0) == [] and len(probes) >= 3)
    assert not any(probes)
    assert client.denial is None


@pytest.mark.parametrize("has_key", [True, False])
def test_a_denial_ends_the_wait_with_its_reason(harness: AuthHarness, has_key: bool) -> None:
    stop = threading.Event()

    def poll() -> None:
        while not stop.is_set():
            harness.poll()

    thread = threading.Thread(target=poll)
    thread.start()
    hello = Hello(role="operator", id="me", incarnation="ab" * 8)
    key = harness.make_key(is_allowed=False) if has_key else None
    connection = Connection(hello, harness.dial(key), SystemClock())
    try:
        with pytest.raises(RefusedError, match=r"\(denied\): (the key of worker us is not|this broker requires a key)"):
            connection.wait_for_welcome(60.0, address="here")
        assert connection.client.is_refused
    finally:
        stop.set()
        thread.join()
