"""The status poller records each metric once and tolerates broker outages."""

import pytest

from isles.ops.monitor.status_poller import StatusPoller
from isles.ops.monitor.view_builder import REPORTS_PAGE_MIN
from isles.proto.client.protocol import RETRY_SECONDS_MAX
from isles.proto.errors import RefusedError, UnreachableError
from isles.proto.messages import AskStatus, Channel, Limits, ReportInfo, Status, Welcome, pack, unpack
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.memory import MemoryBroker


class Harness:
    """A poller, and the broker's side of its connection."""

    def __init__(self, *, wants_newest: bool = False) -> None:
        self.clock = ManualClock(50.0)
        self.broker = MemoryBroker()
        self.transport = self.broker.connect()
        self.poller = StatusPoller(self.transport, every_seconds=1.0, wants_newest=wants_newest, clock=self.clock)

    def asked(self) -> list[tuple[bytes, AskStatus]]:
        found = []
        for arrival in self.broker.poll(0.0):
            message = unpack(arrival.header)
            assert isinstance(message, AskStatus)
            found.append((arrival.connection, message))
        return found

    def answer(self, *reports: ReportInfo, incarnation: str = "ab", is_last: bool = True) -> AskStatus:
        """Answer the newest request, and poll."""
        connection, ask = self.asked()[-1]
        status = Status(
            request=ask.request,
            run="demo",
            broker_incarnation=incarnation * 8,
            uptime_seconds=1,
            progress=0.5,
            reports=reports,
        )
        self.broker.send(Channel.CONTROL, connection, pack(status))
        assert self.poller.poll(0.0) == is_last
        return ask


def report(seq: int) -> ReportInfo:
    return ReportInfo(seq=seq, name="validation_loss", value=1.0, versions={0: seq}, reporter="e", unix=1.0)


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_first_poll_asks_at_once(harness: Harness) -> None:
    assert not harness.poller.poll(0.0)
    assert len(harness.asked()) == 1


def test_requests_are_one_interval_apart(harness: Harness) -> None:
    harness.poller.poll(0.0)
    harness.answer()
    harness.clock.advance(0.9)
    harness.poller.poll(0.0)
    assert harness.asked() == []
    harness.clock.advance(0.2)
    harness.poller.poll(0.0)
    assert len(harness.asked()) == 1


def test_lost_request_is_retried_with_backoff_and_the_same_id(harness: Harness) -> None:
    harness.poller.poll(0.0)
    harness.answer()
    for _ in range(200):
        harness.clock.advance(0.1)
        harness.poller.poll(0.0)
    numbers = [ask.request for _, ask in harness.asked()]
    assert 2 <= len(numbers) <= 5
    assert len(set(numbers)) == 1
    harness.clock.advance(RETRY_SECONDS_MAX)
    harness.poller.poll(0.0)
    harness.answer()


def test_metrics_are_deduplicated_and_requested_incrementally(harness: Harness) -> None:
    harness.poller.poll(0.0)
    harness.answer(report(2), report(1))
    harness.clock.advance(1.0)
    harness.poller.poll(0.0)
    ask = harness.answer(report(2), report(3))
    assert ask.reports_after == 2
    assert [one.seq for one in harness.poller.reports] == [3]
    assert len(harness.poller.curve.points) == 3
    assert not ask.wants_newest


def test_wants_newest_is_passed_to_the_broker() -> None:
    harness = Harness(wants_newest=True)
    harness.poller.poll(0.0)
    assert harness.answer(report(7), report(8)).wants_newest
    assert [one.seq for one in harness.poller.reports] == [7, 8]


def test_request_and_arrival_times_are_recorded(harness: Harness) -> None:
    harness.poller.poll(0.0)
    harness.clock.advance(0.05)
    harness.answer()
    assert (harness.poller.status_asked_at, harness.poller.status_at) == (50.0, 50.05)


def test_run_record_is_fetched_only_on_request(harness: Harness) -> None:
    harness.poller.poll(0.0)
    harness.answer()
    assert (harness.broker.poll(0.0), harness.poller.record) == ([], None)
    harness.poller.ask_record()
    (arrival,) = harness.broker.poll(0.0)
    record = RunRecord(
        run="demo", seed=1, sync=SyncSettings(), budget=Budget(tokens=9), manifest_digest="0" * 64, manifest="{}"
    )
    welcome = Welcome(
        request=unpack(arrival.header).request,
        new_session="cd" * 8,
        broker_incarnation="ee" * 8,
        seq=0,
        limits=Limits(),
        run_record=record,
    )
    harness.broker.send(Channel.CONTROL, arrival.connection, pack(welcome))
    harness.poller.poll(0.0)
    assert harness.poller.record == record


def test_wait_times_out(harness: Harness) -> None:
    harness.clock.advance(5.0)
    with pytest.raises(UnreachableError, match="No broker answered at nowhere within 0 s"):
        harness.poller.wait(0.0, address="nowhere")


def test_denied_poller_raises_and_stops_asking(harness: Harness) -> None:
    harness.transport.denial = "the key of operator me was revoked"
    with pytest.raises(
        RefusedError, match=r"at memory refused this process \(denied\): the key of operator me was revoked"
    ):
        harness.poller.wait(1000.0, address="memory")
    harness.asked()
    harness.clock.advance(100.0)
    harness.poller.poll(0.0)
    assert harness.asked() == []


def test_view_is_published_after_the_last_page(harness):
    harness.poller.poll(0.0)
    harness.answer(*map(report, range(1, REPORTS_PAGE_MIN + 1)), is_last=False)
    assert harness.poller.view is None
    harness.poller.poll(0.0)
    assert harness.answer(report(REPORTS_PAGE_MIN + 1)).reports_after == REPORTS_PAGE_MIN
    assert len(harness.poller.reports) == len(harness.poller.view.history.validation_loss) == REPORTS_PAGE_MIN + 1


def test_restarted_broker_is_read_again_without_repeating_metrics(harness):
    harness.poller.poll(0.0)
    harness.answer(report(1), report(2))
    harness.clock.advance(1.0)
    harness.poller.poll(0.0)
    harness.answer(report(3), incarnation="cd", is_last=False)
    assert len(harness.poller.curve.points) == 2
    harness.poller.poll(0.0)
    assert harness.answer(report(1), report(2), report(3), incarnation="cd").reports_after == 0
    assert [one.seq for one in harness.poller.reports] == [3]
    assert len(harness.poller.curve.points) == 3
