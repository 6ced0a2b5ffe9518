"""Authentication fails closed, and the self-test detects unprotected sockets."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import pytest
import zmq

from isles.proto.auth.key_files import (
    generate_pair,
)
from isles.proto.auth.keys import (
    BrokerKey,
    KeyPair,
)
from isles.proto.errors import ConfigError
from isles.proto.messages import Channel
from isles.proto.transport import curve_auth, handshake, sockets
from isles.proto.transport.address import Address
from isles.proto.transport.curve_auth import run_auth_self_test
from isles.proto.transport.handshake import Outcome
from isles.proto.transport.zmq_transport import ZmqBroker, ZmqClient

if TYPE_CHECKING:
    from tests.unit.proto.transport.curve_auth.conftest import AuthHarness


def test_a_failing_allow_list_denies_until_it_recovers(harness: AuthHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    key = harness.make_key()
    sound = harness.allowed
    monkeypatch.setattr(harness, "allowed", None)
    assert "is not in the allow-list" in harness.denial(harness.dial(key))
    harness.allowed = sound
    assert harness.send(harness.dial(key)).key == key.public


def outcomes_of(client: ZmqClient, monkeypatch: pytest.MonkeyPatch) -> list[Outcome]:
    """Record the outcomes that a client's socket monitors report from now on."""
    outcomes: list[Outcome] = []
    handle = client._handshake.handle

    def listen(channel: Channel, outcome: Outcome, now: float) -> None:
        outcomes.append(outcome)
        handle(channel, outcome, now)

    monkeypatch.setattr(client._handshake, "handle", listen)
    return outcomes


def test_no_client_connects_without_the_authenticator(harness: AuthHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    authenticator = harness.broker._authenticator
    assert authenticator is not None
    harness.broker._poller.unregister(authenticator.socket)
    authenticator.close()
    harness.broker._authenticator = None
    monkeypatch.setattr(sockets, "HANDSHAKE_MILLISECONDS", 200)  # some wait for an answer that never comes
    client = harness.dial(harness.make_key())
    outcomes = outcomes_of(client, monkeypatch)
    harness.until(lambda: client.poll(0.0) == [] and outcomes.count(Outcome.CUT) >= 3)
    assert Outcome.OPENED not in outcomes
    assert harness.arrivals == []


def test_clients_wait_while_the_allow_list_is_unknown(harness: AuthHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "HANDSHAKE_MILLISECONDS", 200)  # so that some questions are old when answered
    monkeypatch.setattr(handshake, "CUT_SECONDS_MAX", 0.1)
    harness.restart(harness.key)
    harness.has_allow_list = False
    allowed, unauthenticated = harness.dial(harness.make_key()), harness.dial(harness.make_key(is_allowed=False))
    outcomes = outcomes_of(allowed, monkeypatch)
    harness.until(lambda: allowed.poll(0.0) + unauthenticated.poll(0.0) == [] and outcomes.count(Outcome.CUT) >= 6)
    assert not {Outcome.OPENED, Outcome.REFUSED} & set(outcomes)
    assert allowed.denial is None
    assert unauthenticated.denial is None
    assert harness.arrivals == []
    harness.has_allow_list = True
    assert harness.send(allowed).channel is Channel.CONTROL
    assert "is not in the allow-list" in harness.denial(unauthenticated)


def test_a_broker_that_accepts_any_key_does_not_start(harness: AuthHarness) -> None:
    with pytest.raises(ConfigError, match=r"self-test failed: tcp://127.0.0.1:.* accepted an unknown key"):
        ZmqBroker("127.0.0.1", keys=harness.key, is_allowed=lambda public: True)


@contextmanager
def left_open(kind: str, key: BrokerKey, channel: Channel) -> Iterator[int]:
    """Open a socket with incomplete authentication, and yield its port."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    opened = context.socket(zmq.XPUB if channel is Channel.EVENTS else zmq.ROUTER)
    opened.linger = 0
    if kind != "no keys":
        opened.setsockopt(zmq.CURVE_SERVER, 1)
        opened.setsockopt(zmq.CURVE_SECRETKEY, key.secret.encode())
    if kind == "a domain that is not enforced":
        opened.setsockopt_string(zmq.ZAP_DOMAIN, "isles")
    opened.bind("tcp://127.0.0.1:*")
    try:
        yield int(opened.getsockopt_string(zmq.LAST_ENDPOINT).rsplit(":", 1)[1])
    finally:
        opened.close()
        context.term()


@pytest.mark.parametrize("channel", list(Channel))
@pytest.mark.parametrize("kind", ["no keys", "no domain", "a domain that is not enforced"])
def test_the_self_test_finds_an_unprotected_socket(harness: AuthHarness, channel: Channel, kind: str) -> None:
    with left_open(kind, harness.key, channel) as port:
        ports = dict(zip(Channel, harness.ports, strict=True)) | {channel: port}
        address = Address("127.0.0.1", *ports.values())
        with pytest.raises(ConfigError, match=f"self-test failed: {address.of(channel)} accepted"):
            run_auth_self_test(address, harness.key.public, harness.poll)


def test_a_silent_socket_fails_the_self_test(harness: AuthHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(curve_auth, "SELF_TEST_SECONDS", 0.1)
    with pytest.raises(
        ConfigError, match=r"test clients were not refused at tcp://\S+, tcp://\S+, tcp://\S+ within 0.1 s"
    ):
        run_auth_self_test(harness.broker.address, harness.key.public, lambda: None)


def test_a_mismatched_key_pair_is_refused(harness: AuthHarness) -> None:
    mixed = {"public": generate_pair().public, "secret": generate_pair().secret}
    with pytest.raises(ConfigError, match="the broker's key is damaged"):
        ZmqBroker("127.0.0.1", keys=BrokerKey(**mixed))
    with pytest.raises(ConfigError, match="the key of worker us is damaged"):
        ZmqClient(harness.broker.address, harness.make_key().model_copy(update=mixed))


def test_a_pair_is_shown_without_its_secret() -> None:
    pair = KeyPair(**generate_pair().model_dump())
    assert pair.secret not in repr(pair)
