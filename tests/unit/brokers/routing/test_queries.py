"""Downloads, status, reports, notifications and replies to malformed messages."""

from collections.abc import Callable
from typing import Any

import pytest

from isles.brokers.base.events import ChunkRead, GarbageArrived, ReadFailed
from isles.proto.messages import (
    AskStatus,
    AskVersion,
    Channel,
    Chunk,
    Contribution,
    Credit,
    Done,
    Error,
    Fetch,
    Offer,
    Progress,
    Report,
    RetryAfter,
    Status,
    Upload,
    VersionReply,
)
from support.broker_harness import BrokerHarness, FakeClient, blob_of

BIG = bytes(range(256)) * 100


@pytest.fixture
def big(outer: FakeClient) -> bytes:
    """A stored blob of seven chunks."""
    outer.send(Upload(blob=blob_of(BIG)), BIG)
    return BIG


def test_a_blob_comes_in_chunks_with_credit(worker: FakeClient, big: bytes) -> None:
    first = worker.deliver(Fetch(transfer=9, digest=blob_of(big).digest), channel=Channel.BULK)
    assert [send.message for send in first] == [Chunk(transfer=9, offset=0), Chunk(transfer=9, offset=4096)]
    [third] = worker.deliver(Credit(transfer=9, offset=4096), channel=Channel.BULK)
    assert third.message == Chunk(transfer=9, offset=8192)
    assert worker.fetch(blob_of(big)) == big


def test_repeated_or_premature_credit_is_ignored(worker: FakeClient, big: bytes) -> None:
    worker.deliver(Fetch(transfer=9, digest=blob_of(big).digest), channel=Channel.BULK)
    for offset in (0, 8193, 10**9):
        assert worker.deliver(Credit(transfer=9, offset=offset), channel=Channel.BULK) == []


def test_a_repeated_fetch_resumes_the_transfer(broker: BrokerHarness, worker: FakeClient, big: bytes) -> None:
    digest = blob_of(big).digest
    worker.deliver(Fetch(transfer=9, digest=digest), channel=Channel.BULK)
    resumed = worker.deliver(Fetch(transfer=9, digest=digest, offset=20_480), channel=Channel.BULK)
    assert [send.message for send in resumed] == [Chunk(transfer=9, offset=20_480), Chunk(transfer=9, offset=24_576)]
    assert b"".join(bytes(send.payload or b"") for send in resumed) == big[20_480:]
    assert broker.handle(ChunkRead(1, 0, b"stale")) == [], "reads of the replaced fetch are dropped"


def test_a_missing_blob_or_bad_offset_is_an_error(worker: FakeClient, big: bytes) -> None:
    answer = worker.fetch(blob_of(b"unknown"))
    assert isinstance(answer, Error)
    assert answer.code == "not-found"
    [beyond] = worker.deliver(Fetch(transfer=3, digest=blob_of(big).digest, offset=len(big) + 1), channel=Channel.BULK)
    assert isinstance(beyond.message, Error)


def test_a_corrupt_blob_is_reported_and_nothing_is_deleted(
    broker: BrokerHarness, worker: FakeClient, big: bytes
) -> None:
    before = dict(broker.blobs.blobs)
    digest = blob_of(big).digest
    broker.blobs.blobs[digest] = b"\x01" + big[1:]
    answer = worker.fetch(blob_of(big))
    assert isinstance(answer, Error)
    assert answer.code == "damaged"
    assert broker.events()[-1] == "blob.corrupt"
    assert broker.blobs.blobs.keys() == before.keys()
    assert broker.handle(ReadFailed(1, "damaged", "again")) == []


def test_a_restarted_fetch_verifies_the_blob(broker: BrokerHarness, worker: FakeClient, big: bytes) -> None:
    """A client restarts a fetch when the bytes did not match their digest."""
    broker.is_disk_slow = True
    fetch = Fetch(transfer=9, digest=blob_of(big).digest)
    worker.deliver(fetch, channel=Channel.BULK)
    assert [instruction.is_suspect for instruction in broker.waiting] == [False, False]
    worker.deliver(fetch, channel=Channel.BULK)
    assert [instruction.is_suspect for instruction in broker.waiting[2:]] == [True, False]
    worker.deliver(fetch.model_copy(update={"offset": 4096}), channel=Channel.BULK)
    assert [instruction.is_suspect for instruction in broker.waiting[4:]] == [False, False]


def test_fetches_of_one_client_are_bounded(broker: BrokerHarness, worker: FakeClient, big: bytes) -> None:
    most = broker.settings.downloads_per_client_max
    fetches = [Fetch(transfer=number, digest=blob_of(big).digest) for number in range(1, most + 2)]
    answers = [worker.deliver(fetch, channel=Channel.BULK) for fetch in fetches]
    assert isinstance(answers[-1][0].message, RetryAfter)
    broker.advance(broker.settings.upload_idle_seconds + 1)
    worker.join()
    assert worker.fetch(blob_of(big)) == big


def test_status_needs_no_session_and_no_run(empty_broker: BrokerHarness) -> None:
    answer = empty_broker.client("operator", "me").ask(AskStatus())
    assert isinstance(answer, Status)
    assert (answer.run, answer.progress, answer.fragments) == ("", 0.0, ())


def test_status_reports_the_run_totals(
    broker: BrokerHarness,
    worker: FakeClient,
    outer: FakeClient,
    contribute: Callable[..., Contribution],
    payload: Callable[[FakeClient, int], bytes],
    merge: Callable[..., object],
) -> None:
    worker.ask(Progress(tokens=250, steps=20, step_seconds=0.1))
    first, second = contribute(worker, 0), contribute(worker, 1, base=0, tokens=60)
    worker.send(Offer(contribution=first), payload(worker, 0))
    merge(outer, [first])
    worker.send(Offer(contribution=second), payload(worker, 1))
    merge(outer, [second], base=1)
    reply = worker.ask(AskVersion(fragment=0))
    assert isinstance(reply, VersionReply)
    assert reply.snapshot is not None
    assert reply.snapshot.parameters is not None
    snapshot = worker.fetch(reply.snapshot.parameters)
    broker.advance(broker.settings.flush_seconds)
    status = broker.client("operator", "me").ask(AskStatus())
    assert isinstance(status, Status)
    totals = status.totals
    assert (status.run, status.num_parameters) == ("trial", 7)
    assert (totals.rounds_committed, totals.merged, totals.rejected, totals.expired) == (2, 2, 0, 0)
    assert totals.tokens_merged == 80.0, "the mean over two fragments"
    assert status.progress == 0.08
    assert totals.tokens_produced == 250
    assert (totals.participation_mean, totals.fraction_mean, totals.staleness_mean) == (1.0, 0.5, 0.5)
    assert totals.bytes_up == len(payload(worker, 0)) + len(payload(worker, 1))
    assert totals.bytes_down == len(snapshot) + len(b"update 1 "), "only the first update was pushed"
    assert totals.update_bytes == len(b"update 1 ") + len(b"update 2 ")
    assert [info.version for info in status.fragments] == [2, 0]
    assert [lease.epoch for lease in status.leases] == [1, 1]
    assert status.num_pending == {}


def test_reports_are_read_in_order_from_an_offset(broker: BrokerHarness) -> None:
    evaluator = broker.client("evaluator", "eval")
    evaluator.join()
    for value in (5.5, 4.5, 3.5):
        assert isinstance(evaluator.ask(Report(name="val_loss", value=value, versions={0: 1}, tokens=7.0)), Done)
    assert [one.kind for one in broker.notifications[-3:]] == ["report"] * 3
    status = broker.client("operator", "me").ask(AskStatus(reports_after=1))
    assert isinstance(status, Status)
    assert [(report.seq, report.value, report.reporter) for report in status.reports] == [
        (2, 4.5, "eval"),
        (3, 3.5, "eval"),
    ]


def test_too_many_reports_give_the_oldest_or_the_newest(broker: BrokerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    evaluator, operator = broker.client("evaluator", "eval"), broker.client("operator", "me")
    evaluator.join()
    for value in range(7):
        evaluator.ask(Report(name="val_loss", value=value, versions={0: 1}, tokens=7.0))

    def report_numbers(**ask: Any) -> list[int]:
        status = operator.ask(AskStatus(**ask))
        assert isinstance(status, Status)
        return [report.seq for report in status.reports]

    monkeypatch.setattr("isles.brokers.core.status.REPORTS_MAX", 3)
    assert report_numbers() == [1, 2, 3]
    assert report_numbers(wants_newest=True) == [5, 6, 7]
    assert report_numbers(reports_after=6, wants_newest=True) == [7]
    assert report_numbers(reports_after=7, wants_newest=True) == []
    monkeypatch.setattr("isles.brokers.core.status.REPORTS_BYTES_MAX", 1)
    assert report_numbers() == [1]
    assert report_numbers(wants_newest=True) == [7]


def test_keepalives_fill_silence_and_notifications_are_numbered(broker: BrokerHarness) -> None:
    for _ in range(40):
        broker.advance(0.25)
    assert [one.kind for one in broker.notifications[-5:]] == ["beat"] * 5
    assert [one.seq for one in broker.notifications] == list(range(1, len(broker.notifications) + 1))
    assert len({one.broker_incarnation for one in broker.notifications}) == 1


def test_garbage_is_refused_and_logged(broker: BrokerHarness) -> None:
    broker.handle(GarbageArrived(Channel.BULK, b"client", "a header of 3 bytes is no msgpack"))
    answer = broker.sent[-1]
    assert (answer.channel, answer.connection) == (Channel.BULK, b"client")
    assert isinstance(answer.message, Error)
    assert answer.message.code == "bad-message"
    assert broker.logs[-1].event == "message.refused"
