"""Fixtures for an in-memory broker with keys and its clients."""

from collections.abc import Callable, Iterator
from itertools import count

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.proto.auth.keys import AllowedKey, AllowList, KeyRole
from isles.proto.messages import Initialised, Lease, Role, Welcome
from support.broker_harness import BrokerHarness, FakeClient


def _public(letter: str) -> str:
    return letter * 40


KEYS: dict[str, tuple[str, KeyRole]] = {
    "s": ("service", "worker"),
    "u": ("us-1", "worker"),
    "e": ("eu-1", "worker"),
    "o": ("outer-1", "outer"),
    "a": ("admin", "operator"),
    "r": ("relay-1", "relay"),
}
"""First letter of the public key -> (name, role)."""


def _allow(letters: str, **others: tuple[str, KeyRole]) -> AllowList:
    known = {letter: KEYS[letter] for letter in letters} | others
    return AllowList(
        keys=tuple(AllowedKey(name=name, role=role, public=_public(letter)) for letter, (name, role) in known.items())
    )


ALL_LETTERS = "".join(KEYS)


@pytest.fixture
def public() -> Callable[[str], str]:
    """Return a function that maps a letter to its public key."""
    return _public


@pytest.fixture
def allow() -> Callable[..., AllowList]:
    """Return a function that builds an allow-list from letters and extra `letter=(name, role)` entries."""
    return _allow


@pytest.fixture
def empty_broker(settings: RoutingSettings) -> BrokerHarness:
    """A broker with keys whose run has no parameters yet."""
    return BrokerHarness(settings, allowed=_allow(ALL_LETTERS), verify=lambda _proof, _words: False)


JoinAs = Callable[..., FakeClient]


@pytest.fixture
def join_as(empty_broker: BrokerHarness) -> JoinAs:
    """Return a function that joins a new incarnation with the key of the given letter."""
    numbers: Iterator[int] = count(1)

    def run(letter: str, role: Role = "worker", name: str = "us-1", **fields: str) -> FakeClient:
        client = empty_broker.client(role, name, f"{next(numbers):016x}", key=_public(letter) if letter else "")
        client.join(**fields)
        return client

    return run


@pytest.fixture
def broker(
    empty_broker: BrokerHarness, join_as: JoinAs, initialise: Callable[[FakeClient], Initialised]
) -> BrokerHarness:
    """A broker with keys and a run at version 0."""
    initialise(join_as("a", "operator", "founder"))
    return empty_broker


@pytest.fixture
def worker(broker: BrokerHarness, join_as: JoinAs) -> FakeClient:
    return join_as("u")


@pytest.fixture
def outer(broker: BrokerHarness, join_as: JoinAs) -> FakeClient:
    """An outer that holds both fragments with epoch 1."""
    client = join_as("o", "outer", "outer-1")
    client.ask(Lease(fragments=(0, 1)))
    return client


@pytest.fixture
def join_unnamed(broker: BrokerHarness) -> Callable[..., tuple[FakeClient, Welcome]]:
    """Return a function that joins a worker without an ID, and returns the client and its WELCOME."""

    def run(incarnation: str, letter: str = "s", rejoin: str = "") -> tuple[FakeClient, Welcome]:
        client = broker.client("worker", "", incarnation, key=_public(letter))
        answer = client.join(rejoin=rejoin)
        assert isinstance(answer, Welcome), answer
        client.id = answer.learner
        return client, answer

    return run
