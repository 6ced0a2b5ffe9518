"""Failover from a silent relay to the home broker, and back.

The relay here is a proxy that only forwards bytes, so it has the home broker's key.
"""

import secrets
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from isles.ops.chaos.proxy import Network
from isles.ops.chaos.scheduler import CLEAR, LinkShape
from isles.proto.auth.key_files import read_client_key, write_client_key
from isles.proto.client import failover
from isles.proto.client.connection import ClientEvent, Connection
from isles.proto.client.protocol import Refused, Welcomed
from isles.proto.client.route import Route
from isles.proto.errors import ConfigError
from isles.proto.messages import AskHeads, Heads, Hello, Progress
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address
from support.wait import until

RELAY_TIMEOUT_SECONDS = 2.0
REFUSING = LinkShape(is_refusing=True)
BLACKHOLE = LinkShape(is_blackhole=True)

BrokerProcess = Any


@pytest.fixture
def link(broker: BrokerProcess) -> Iterator[Network]:
    """A proxy that stands in for a relay."""
    network = Network(Address.parse(broker.address), ["relay"])
    network.start()
    yield network
    network.close()


@pytest.fixture
def key(broker: BrokerProcess, tmp_path: Path) -> Path:
    """The key of us-1, which names the link as its relay."""
    key = read_client_key(broker.key("us-1"))
    path = tmp_path / "us-1.key"
    write_client_key(path, key.model_copy(update={"relays": key.broker}))
    return path


class Worker:
    """One incarnation that sends heartbeats like a worker."""

    def __init__(self, route: Route) -> None:
        self.routes: list[str] = []
        hello = Hello(role="worker", id="us-1", incarnation=secrets.token_hex(8))
        self.connection: Connection = route.connect(hello, tell=lambda address, _: self.routes.append(address))
        self.connection.start()

    def close(self) -> None:
        self.connection.close()

    def wait_for(self, predicate: Callable[[ClientEvent], bool]) -> ClientEvent:
        clock = SystemClock()
        heartbeat_at = 0.0

        def matching_events() -> list[ClientEvent]:
            nonlocal heartbeat_at
            if clock.now() >= heartbeat_at and self.connection.client.session:
                heartbeat_at = clock.now() + 0.5
                self.connection.client.forget(lambda ask: isinstance(ask, Progress))
                self.connection.ask(Progress(steps=1, tokens=1))
            for event in self.connection.poll(0.1):
                assert not isinstance(event, Refused), event
                if predicate(event):
                    return [event]
            return []

        return until(matching_events, "an event", details=lambda: f"Routes taken: {self.routes}", pause_seconds=0)[0]

    def join(self) -> str:
        """Wait for the next WELCOME and return its session."""
        event = self.wait_for(lambda event: isinstance(event, Welcomed))
        assert isinstance(event, Welcomed)
        return event.welcome.new_session


@pytest.mark.long
def test_client_fails_over_to_home_broker_and_back(
    broker: BrokerProcess, link: Network, key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "PROBE_INTERVAL_SECONDS", 2.0)
    relay = str(link.addresses["relay"])
    with closing(Worker(Route(broker.address, key, relay, RELAY_TIMEOUT_SECONDS))) as worker:
        session = worker.join()
        for shape in (REFUSING, BLACKHOLE):
            link.shape("relay", shape)
            assert worker.join() == session, "the same incarnation has the same session, on any route"
            assert worker.routes[-1] == broker.address
            assert worker.connection.address == broker.address
            link.shape("relay", CLEAR)
            assert worker.join() == session
            assert worker.routes[-1] == relay
        assert len(worker.routes) == 4
        worker.connection.ask(request := AskHeads())
        event = worker.wait_for(lambda event: getattr(event, "ask", None) is request)
        assert isinstance(event.reply, Heads)  # type: ignore[union-attr]
    assert broker.learners() == {"us-1"}


def test_unreachable_relay_is_skipped_at_start(broker: BrokerProcess, link: Network, key: Path) -> None:
    link.shape("relay", REFUSING)
    relay = str(link.addresses["relay"])
    with closing(Worker(Route(broker.address, key, relay, RELAY_TIMEOUT_SECONDS))) as worker:
        assert worker.join()
        assert worker.routes == [broker.address]


def test_client_without_home_address_waits_for_relay(broker: BrokerProcess, link: Network, key: Path) -> None:
    link.shape("relay", REFUSING)
    with closing(Worker(Route(None, key, str(link.addresses["relay"]), RELAY_TIMEOUT_SECONDS))) as worker:
        for _ in range(20):
            assert worker.connection.poll(0.2) == []
        link.shape("relay", CLEAR)
        assert worker.join()
        assert worker.routes == []


@pytest.mark.long
def test_messages_through_a_relay_carry_a_proof(broker: BrokerProcess, link: Network, key: Path) -> None:
    with closing(Worker(Route(None, key, str(link.addresses["relay"])))) as worker:
        assert worker.join()
        prove = worker.connection.client.prove
        assert prove is not None
        proved = prove(worker.connection.client.hello, "")
        assert isinstance(proved, Hello)
        assert proved.proof is not None
        assert proved.proof.public == read_client_key(key).public


def test_key_without_relays_cannot_use_a_relay(broker: BrokerProcess, link: Network) -> None:
    with pytest.raises(ConfigError, match="names no relay"):
        Worker(Route(broker.address, broker.key("us-1"), str(link.addresses["relay"])))
