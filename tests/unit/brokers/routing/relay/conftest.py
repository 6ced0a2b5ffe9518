"""Fixtures for an in-memory broker with keys, its relays and their clients."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.proto.auth.key_files import generate_pair
from isles.proto.auth.keys import AllowedKey, AllowList, ClientKey, KeyRole
from isles.proto.auth.proofs import Prover, Verifier
from isles.proto.messages import Contribution, Error, Hello, Initialised, Message, Offer, Role, Welcome
from support.broker_harness import BrokerHarness, FakeClient

HOME = generate_pair()
ROLES: dict[str, KeyRole] = {
    "us-1": "worker",
    "eu-1": "worker",
    "service": "worker",
    "outer-1": "outer",
    "admin": "operator",
    "relay-us": "relay",
    "relay-eu": "relay",
}


def _make(name: str) -> ClientKey:
    pair = generate_pair()
    return ClientKey(name=name, role=ROLES[name], public=pair.public, secret=pair.secret, broker=(HOME.public,))


KEYS = {name: _make(name) for name in ROLES}
A, B = "a1" * 8, "b2" * 8


def allow(*names: str) -> AllowList:
    return AllowList(keys=tuple(AllowedKey(name=one, role=ROLES[one], public=KEYS[one].public) for one in names))


def all_but(*names: str) -> AllowList:
    return allow(*(name for name in ROLES if name not in names))


@dataclass
class RelayedClient(FakeClient):
    """A client whose messages a relay forwards."""

    relay: FakeClient = field(kw_only=True)
    signs_with: str = ""
    """The name of its key, or empty to send no proof."""

    @property
    def connection(self) -> bytes:
        return self.relay.connection

    def hello(self, **fields: Any) -> Hello:
        hello = Hello(role=self.role, id=self.id, incarnation=self.incarnation, **fields)
        proved = Prover(KEYS[self.signs_with]).prove(hello, "") if self.signs_with else hello
        assert isinstance(proved, Hello)
        return proved

    def join(self, **fields: Any) -> Message:
        answer = self.ask(self.hello(**fields))
        if isinstance(answer, Welcome):
            self.session, self.id = answer.new_session, answer.learner or self.id
        return answer

    def offer(self, contribution: Contribution) -> Offer:
        offer = Offer(contribution=contribution)
        proved = (
            Prover(KEYS[self.signs_with]).prove(offer, self.broker.router.state.store) if self.signs_with else offer
        )
        assert isinstance(proved, Offer)
        return proved


@pytest.fixture
def empty_broker(settings: RoutingSettings) -> BrokerHarness:
    return BrokerHarness(settings, allowed=allow(*ROLES), verify=Verifier(HOME).verify)


JoinAs = Callable[..., FakeClient]


@pytest.fixture
def join_as(empty_broker: BrokerHarness) -> JoinAs:
    """Return a function that joins a key's owner directly at the broker."""
    numbers: Iterator[int] = count(1)

    def run(key: str, role: Role, name: str = "", incarnation: str = "") -> FakeClient:
        incarnation = incarnation or f"{next(numbers):016x}"
        client = empty_broker.client(role, name or key, incarnation, key=KEYS[key].public)
        assert isinstance(client.join(), Welcome)
        return client

    return run


@pytest.fixture
def broker(
    empty_broker: BrokerHarness, join_as: JoinAs, initialise: Callable[[FakeClient], Initialised]
) -> BrokerHarness:
    initialise(join_as("admin", "operator", "founder"))
    return empty_broker


@pytest.fixture
def relay(broker: BrokerHarness, join_as: JoinAs) -> FakeClient:
    return join_as("relay-us", "relay")


MakeRelayed = Callable[..., RelayedClient]


@pytest.fixture
def relayed() -> MakeRelayed:
    """Return a function that creates a client behind a relay."""

    def run(
        relay: FakeClient, signs_with: str = "us-1", role: Role = "worker", name: str = "us-1", inc: str = A
    ) -> RelayedClient:
        return RelayedClient(relay.broker, role, name, inc, key=relay.key, relay=relay, signs_with=signs_with)

    return run


@pytest.fixture
def worker(relay: FakeClient, relayed: MakeRelayed) -> RelayedClient:
    """The worker us-1, joined through the relay."""
    client = relayed(relay)
    assert isinstance(client.join(region="us"), Welcome)
    return client


@pytest.fixture
def keys() -> dict[str, ClientKey]:
    """Name -> key. All of them are in the allow-list."""
    return KEYS


@pytest.fixture
def without() -> Callable[..., AllowList]:
    """Return a function that builds the allow-list without some names."""
    return all_but


@pytest.fixture
def refusal() -> Callable[[Message, str], str]:
    """Return a function that checks an error's code and returns its text."""

    def run(answer: Message, code: str) -> str:
        assert isinstance(answer, Error), answer
        assert answer.code == code
        return answer.text

    return run


@pytest.fixture
def session_of(empty_broker: BrokerHarness) -> Callable[[FakeClient], Any]:
    """Return a function that looks up a client's session in the broker."""
    return lambda client: empty_broker.router.state.sessions.get(client.session)
