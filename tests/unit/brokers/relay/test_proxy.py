"""Numbering, replies and limits of proxied requests."""

import pytest

from isles.brokers.base.events import MessageArrived
from isles.brokers.relay import proxy
from isles.brokers.relay.proxy import PROXIED_REQUESTS_FROM, PROXIED_SECONDS, RequestProxy
from isles.proto.messages import AskHeads, Channel, Hello, Message


def arrival(request: int, connection: bytes = b"a", message: Message | None = None) -> MessageArrived:
    asked = (message or AskHeads()).addressed(request=request, session="cd" * 8)
    return MessageArrived(Channel.CONTROL, connection, asked)


def test_a_repeated_request_keeps_its_number() -> None:
    waiting = RequestProxy()
    first = waiting.forward(arrival(7), "", 0.0)
    again = waiting.forward(arrival(7), "", 1.0)
    assert first is not None
    assert first == again
    assert first.session == "cd" * 8
    found = waiting.answered(first.request)
    assert found is not None
    assert (found.connection, found.request) == (b"a", 7)
    assert waiting.answered(first.request) is None


def test_equal_numbers_of_two_connections_are_distinct_requests() -> None:
    waiting = RequestProxy()
    numbers = {waiting.forward(arrival(7, connection), "", 0.0).request for connection in (b"a", b"b")}
    assert len(numbers) == 2
    assert min(numbers) >= PROXIED_REQUESTS_FROM


def test_only_unrepeated_requests_expire() -> None:
    waiting = RequestProxy()
    waiting.forward(arrival(1), "", 0.0)
    waiting.forward(arrival(2), "", 0.0)
    waiting.forward(arrival(1), "", PROXIED_SECONDS - 1.0)
    waiting.forget_old(PROXIED_SECONDS)
    assert len(waiting) == 1
    waiting.forget_old(2 * PROXIED_SECONDS)
    assert len(waiting) == 0


def test_proxied_requests_per_key_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "PROXIED_PER_KEY_MAX", 3)
    waiting = RequestProxy()
    taken = [waiting.forward(arrival(number), "us-1", 0.0) for number in range(5)]
    assert [message is not None for message in taken] == [True, True, True, False, False]
    assert waiting.forward(arrival(9), "us-2", 0.0) is not None
    assert taken[0] is not None
    waiting.answered(taken[0].request)
    assert waiting.forward(arrival(5), "us-1", 0.0) is not None


def test_proxied_bytes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "PROXIED_BYTES_MAX", 10_000)
    waiting = RequestProxy()
    hello = Hello(role="worker", id="us-1", incarnation="ab" * 8, stated={"key": "x" * 1850})
    taken = [waiting.forward(arrival(number, message=hello), "", 0.0) for number in range(8)]
    assert sum(message is not None for message in taken) == 5
    waiting.forget_old(2 * PROXIED_SECONDS)
    assert waiting.forward(arrival(9, message=hello), "", 2 * PROXIED_SECONDS) is not None
