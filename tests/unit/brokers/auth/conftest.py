"""Fixtures for an in-memory broker with keys and its clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count

import pytest

from isles.brokers.core.limits import RoutingSettings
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
"""First letter of the public key -> its name and role."""


def _allow(letters: str, **others: tuple[str, KeyRole]) -> AllowList:
    known = {letter: KEYS[letter] for letter in letters} | others
    return AllowList(
        keys=tuple(AllowedKey(name=name, role=role, public=_public(letter)) for letter, (name, role) in known.items())
    )


EVERYBODY = "".join(KEYS)


@pytest.fixture
def public() -> Callable[[str], str]:
    """The public key of a letter."""
    return _public


@pytest.fixture
def allow() -> Callable[..., AllowList]:
    """Makes an allow-list of the keys of some letters, and of others: letter -> name and role."""
    return _allow


@pytest.fixture
def empty_stage(settings: RoutingSettings) -> BrokerHarness:
    """A broker with keys whose run has no parameters yet."""
    return BrokerHarness(settings, allowed=_allow(EVERYBODY), verify=lambda _proof, _words: False)


Come = Callable[..., FakeClient]


@pytest.fixture
def come(empty_stage: BrokerHarness) -> Come:
    """Has a process with the key of that letter say HELLO; a new incarnation each time."""
    numbers: Iterator[int] = count(1)

    def run(letter: str, role: Role = "worker", name: str = "us-1", **fields: str) -> FakeClient:
        member = empty_stage.member(role, name, f"{next(numbers):016x}", key=_public(letter) if letter else "")
        member.join(**fields)
        return member

    return run


@pytest.fixture
def stage(empty_stage: BrokerHarness, come: Come, initialise: Callable[[FakeClient], Initialised]) -> BrokerHarness:
    """A broker with keys and a run at version 0."""
    initialise(come("a", "operator", "founder"))
    return empty_stage


@pytest.fixture
def worker(stage: BrokerHarness, come: Come) -> FakeClient:
    return come("u")


@pytest.fixture
def outer(stage: BrokerHarness, come: Come) -> FakeClient:
    """An outer that holds both fragments with epoch 1."""
    member = come("o", "outer", "outer-1")
    member.ask(Lease(fragments=(0, 1)))
    return member


@pytest.fixture
def given(stage: BrokerHarness) -> Callable[..., tuple[FakeClient, Welcome]]:
    """Has a worker of the service come without an id; the member, which has one then, and its WELCOME."""

    def run(incarnation: str, letter: str = "s", rejoin: str = "") -> tuple[FakeClient, Welcome]:
        member = stage.member("worker", "", incarnation, key=_public(letter))
        answer = member.join(rejoin=rejoin)
        assert isinstance(answer, Welcome), answer
        member.id = answer.learner
        return member, answer

    return run
