"""Per-key limits on permanent index entries: process starts and metrics."""

from collections.abc import Callable

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.proto.auth.keys import AllowList
from isles.proto.messages import HEADER_BYTES_MAX, AskStatus, Done, Error, Message, Report, Status, Welcome, pack
from support.broker_harness import BrokerHarness, FakeClient

NUM_STARTS = 3


@pytest.fixture
def settings() -> RoutingSettings:
    return RoutingSettings(chunk_bytes=4096, starts_per_key_max=NUM_STARTS, figures_bytes_per_key_max=2000)


@pytest.fixture
def broker(settings: RoutingSettings, allow: Callable[..., AllowList]) -> BrokerHarness:
    """A broker with keys whose run has not begun."""
    return BrokerHarness(settings, allowed=allow("soa", z=("eval", "operator")))


def text_of(answer: Message, code: str) -> str:
    assert isinstance(answer, Error), answer
    assert answer.code == code
    return answer.text


@pytest.mark.parametrize(("letter", "role"), [("s", "worker"), ("o", "outer"), ("a", "evaluator")])
@pytest.mark.parametrize("is_one_name", [True, False])
def test_starts_per_key_are_bounded_under_any_name(
    broker: BrokerHarness, letter: str, role: str, is_one_name: bool
) -> None:
    def start(number: int, key: str = letter * 40) -> tuple[FakeClient, Message]:
        name = "one" if is_one_name else f"name-{number}"
        client = broker.client(role, name, f"{number:016x}", key=key)  # type: ignore[arg-type]
        return client, client.join()

    for number in range(NUM_STARTS):
        last, answer = start(number)
        assert isinstance(answer, Welcome)
    for restart in (lambda: None, broker.restart):
        restart()
        text = text_of(start(NUM_STARTS)[1], "denied")
        assert f"had {NUM_STARTS} starts in this run (broker.starts_per_key_max)" in text
        assert isinstance(last.join(), Welcome), "a repeated HELLO is not a new start"
    if role == "evaluator":
        assert isinstance(start(NUM_STARTS, "z" * 40)[1], Welcome), "each key has its own limit"


def test_operator_starts_are_not_counted(broker: BrokerHarness) -> None:
    for number in range(3 * NUM_STARTS):
        assert isinstance(broker.client("operator", "me", f"{number:016x}", key="a" * 40).join(), Welcome)


def test_without_keys_all_starts_share_one_limit(settings: RoutingSettings) -> None:
    broker = BrokerHarness(settings)
    for number in range(NUM_STARTS):
        assert isinstance(broker.client("worker", f"us-{number}").join(), Welcome)
    assert "all processes together" in text_of(broker.client("worker", "us-9").join(), "denied")


def report_until_refused(evaluator: FakeClient) -> tuple[int, str]:
    for number in range(100):
        answer = evaluator.ask(Report(name="loss", value=number / 7, versions={0: number}))
        if not isinstance(answer, Done):
            return number, text_of(answer, "too-large")
    pytest.fail("it is never refused")


def test_reported_metrics_per_key_are_bounded(
    broker: BrokerHarness, initialise: Callable[[FakeClient], object]
) -> None:
    creator = broker.client("operator", "founder", key="a" * 40)
    creator.join()
    initialise(creator)
    first = broker.client("evaluator", "first", key="a" * 40)
    first.join()
    num_taken, text = report_until_refused(first)
    assert num_taken > 10
    assert "the key admin reported 2000 bytes (broker.figures_bytes_per_key_max)" in text
    assert report_until_refused(creator)[0] == 0, "the limit is per key, not per process"
    second = broker.client("evaluator", "second", key="z" * 40)
    second.join()
    assert isinstance(second.ask(Report(name="loss", value=1.0)), Done)
    broker.restart()
    first.join()
    assert report_until_refused(first)[0] == 0
    status = first.ask(AskStatus())
    assert isinstance(status, Status)
    assert len(status.reports) == num_taken + 1, "no accepted report is lost"


@pytest.mark.long
def test_a_status_with_large_metrics_fits_a_message(
    allow: Callable[..., AllowList], initialise: Callable[[FakeClient], object]
) -> None:
    broker = BrokerHarness(RoutingSettings(chunk_bytes=4096), allowed=allow("a"))
    creator = broker.client("operator", "founder", key="a" * 40)
    creator.join()
    initialise(creator)
    for number in range(90):
        long = Report(name="loss", value=1.0, versions=dict.fromkeys(range(4000), 10**12 + number))
        assert isinstance(creator.ask(long), Done)
    seen: list[int] = []
    while len(seen) < 90:
        status = creator.ask(AskStatus(reports_after=seen[-1] if seen else 0))
        assert isinstance(status, Status)
        assert len(pack(status)) < HEADER_BYTES_MAX // 2
        assert status.reports, "each reply has at least one report"
        seen += [report.seq for report in status.reports]
    assert seen == list(range(1, 91))
