"""A quick round: payloads come with their offers, one sync request follows, and the version is pushed."""

from collections import Counter

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.routing import announce
from isles.brokers.routing.announce import REQUEST_AGAIN_SECONDS
from isles.proto.client.protocol import STALL_SECONDS
from isles.proto.messages import (
    Accepted,
    AskVersion,
    Channel,
    Chunk,
    Committed,
    Credit,
    Grant,
    Hint,
    Leave,
    NewVersion,
    Offer,
    Progress,
    Rejection,
    RetryAfter,
    Settle,
    Stored,
    Upload,
    pack,
)
from support.broker_harness import blob_of

CHUNK_BYTES = 4096
UPDATE = bytes(range(256)) * 8


@pytest.fixture
def settings():
    return RoutingSettings(
        chunk_bytes=CHUNK_BYTES, credit_chunks=2, flight_bytes_max=8 * CHUNK_BYTES, quarantine_rejections=1
    )


class Rounds:
    """Runs the rounds of fragment 0."""

    def __init__(self, broker, outer, contribute, commit_of):
        self.broker, self.outer, self._contribute, self._commit_of = broker, outer, contribute, commit_of
        self.version, self.pending, self._numbers = 0, [], Counter()

    def join(self, num):
        workers = [self.broker.client("worker", f"w{number:02}") for number in range(num)]
        for worker in workers:
            worker.join()
        return workers

    def make(self, worker, data=None, **fields):
        """Return a worker's next offer and its payload."""
        self._numbers[worker.id] += 1
        number = self._numbers[worker.id]
        data = data or f"delta {number} of {worker.id}".encode().ljust(CHUNK_BYTES)
        contribution = self._contribute(worker, number, data=data, **{"base": self.version, "tokens": 1, **fields})
        self.pending.append(contribution)
        return Offer(contribution=contribution, request=1000 + number), data

    def offer(self, worker, **fields):
        return replies(worker.deliver(*self.make(worker, **fields), Channel.BULK))

    def commit(self, update=UPDATE):
        self.outer.send(Upload(blob=blob_of(update)), update)
        commit = self._commit_of(self.pending, base=self.version, commit_id=f"{self.version:016x}", update=update)
        assert isinstance(self.outer.ask(commit), Committed)
        self.version, self.pending = self.version + 1, []

    def reject(self):
        rejections = tuple(Rejection(id=one.id, reason="far", kind="norm") for one in self.pending)
        self.outer.ask(Settle(fragment=0, epoch=1, rejections=rejections))
        self.pending = []

    @property
    def requests(self):
        return [(one.learner, one.version) for one in self.broker.notifications if one.kind == "request"]

    @property
    def pushed_bytes(self):
        return self.broker.router.state.downloads.memory.total


@pytest.fixture
def rounds(broker, outer, contribute, commit_of):
    return Rounds(broker, outer, contribute, commit_of)


def replies(sends):
    return [type(send.message) for send in sends]


# -------------------------------------------------------------------------------------------- payloads with their offer


def test_a_payload_with_its_offer_gets_one_reply_once_it_is_on_disk(rounds, broker, worker):
    broker.is_disk_slow, before = True, len(broker.sent)
    assert rounds.offer(worker) == []
    assert broker.index.rows_of(worker.id) == rounds.outer.told(Hint) == []
    broker.run_disk_io()
    assert replies(one for one in broker.sent[before:] if one.connection == worker.connection) == [Accepted]
    assert [one.message.kind for one in rounds.outer.told(Hint)] == ["contribution"]


def test_an_offer_counts_once_whether_its_copies_come_before_or_after_the_payload(rounds, broker, worker):
    offer, data = rounds.make(worker)
    assert worker.ask(offer).offset == 0
    broker.is_disk_slow = True
    assert worker.deliver(offer, data, Channel.BULK) == []
    assert worker.ask(offer).offset == len(data)
    broker.run_disk_io()
    assert replies(worker.deliver(offer, data, Channel.BULK)) == [Accepted]
    assert (broker.events().count("contribution.accepted"), list(broker.router.state.uploads)) == (1, [])


def test_identical_payloads_of_two_offers_are_both_accepted(rounds, broker, worker):
    broker.is_disk_slow = True
    for fragment in (0, 1):
        rounds.offer(worker, data=b"same", fragment=fragment)
    broker.run_disk_io()
    assert [one.message.id for one in broker.sent if type(one.message) is Accepted] == [
        one.id for one in rounds.pending
    ]


@pytest.mark.parametrize(
    ("announced", "sent", "code"),
    [(b"abc", b"abd", "damaged"), (b"abc", b"abcd", "too-large"), (bytes(5000), bytes(5000), "too-large")],
    ids=["other bytes", "too long", "over a chunk"],
)
def test_an_invalid_payload_changes_nothing(rounds, broker, worker, announced, sent, code):
    offer, _ = rounds.make(worker, announced)
    assert [one.message.code for one in worker.deliver(offer, sent, Channel.BULK)] == [code]
    uploads = broker.router.state.uploads
    assert (broker.index.rows_of(worker.id), list(uploads), uploads.memory.total) == ([], [], 0)


def test_a_payload_beyond_the_memory_is_deferred_and_then_granted(rounds, broker):
    *others, last = rounds.join(5)
    broker.is_disk_slow = True
    assert [rounds.offer(one) for one in (*others, last)] == [[]] * 4 + [[RetryAfter]]
    assert broker.router.state.uploads.memory.total == 4 * CHUNK_BYTES
    broker.run_disk_io()
    assert replies(one for one in broker.sent if one.connection == last.connection)[-1] is Grant


def test_an_upload_also_brings_its_payload(outer):
    assert replies(outer.deliver(Upload(blob=blob_of(UPDATE)), UPDATE, Channel.BULK)) == [Stored]


# -------------------------------------------------------------------------------------------------------- sync requests


def test_a_round_has_one_sync_request_which_does_not_wait_for_the_first_payload(rounds):
    workers = rounds.join(3)
    offer, data = rounds.make(workers[1])
    workers[1].ask(offer)
    assert rounds.requests == [("w01", 0)]
    workers[1].send(offer, data)
    for worker in workers[::2]:
        rounds.offer(worker)
    rounds.commit()
    for worker in workers:
        rounds.offer(worker)
    assert rounds.requests == [("w01", 0), ("w00", 1)]


@pytest.mark.parametrize("cause", ["time", "rejection", "restart"])
def test_a_sync_request_is_repeated_if_workers_may_have_missed_or_used_it(rounds, broker, cause):
    first, second = rounds.join(2)
    rounds.offer(first)
    {"time": lambda: broker.advance(REQUEST_AGAIN_SECONDS), "rejection": rounds.reject, "restart": broker.restart}[
        cause
    ]()
    second.join()
    rounds.offer(second)
    assert rounds.requests == [("w00", 0), ("w01", 0)]


# ------------------------------------------------------------------------------------------------------------- versions


def test_only_contributors_that_hold_the_base_get_the_update_with_the_version(rounds):
    current, stale, idle = rounds.join(3)
    rounds.offer(idle)
    rounds.commit(b"first")
    rounds.offer(current)
    rounds.offer(stale, base=0)
    rounds.commit()
    told = [one.told(NewVersion)[-1] for one in (current, stale, idle)]
    assert [(one.channel, one.payload) for one in told] == [(Channel.BULK, UPDATE), *[(Channel.CONTROL, None)] * 2]
    for worker, send in zip((current, stale, idle), told, strict=True):
        asked = worker.ask(AskVersion(fragment=0, base_version=1))
        assert (send.message.row, send.message.updates, send.message.choices) == (
            asked.row,
            asked.updates,
            asked.choices,
        )
    assert [one.message.row.settled_in for one in told] == [2, 2, 1]


def test_a_large_update_is_only_announced(rounds, worker, monkeypatch):
    monkeypatch.setattr(announce, "PUSH_BYTES_MAX", len(UPDATE) - 1)
    rounds.offer(worker)
    rounds.commit()
    assert ([one.payload for one in worker.told(NewVersion)], rounds.pushed_bytes) == ([None], 0)


@pytest.mark.parametrize("fate", ["left", "replaced", "expired", "quarantined"])
def test_a_contributor_that_is_gone_gets_nothing(rounds, broker, worker, fate):
    rounds.offer(worker)
    if fate == "left":
        worker.ask(Leave())
    elif fate == "replaced":
        broker.client("worker", worker.id, "f1" * 8).join()
    elif fate == "expired":
        broker.advance(broker.settings.learner_lease_seconds + 1)
    else:
        rounds.offer(worker, fragment=1)
        rejection = Rejection(id=rounds.pending.pop().id, reason="far", kind="norm")
        rounds.outer.ask(Settle(fragment=1, epoch=1, rejections=(rejection,)))
        worker.deliver(Progress())
        assert "learner.quarantined" in broker.events()
    rounds.commit()
    assert (worker.told(NewVersion), rounds.pushed_bytes) == ([], 0)


def test_a_push_goes_on_only_as_far_as_it_is_acknowledged(rounds, worker):
    rounds.offer(worker)
    rounds.commit(update := UPDATE * 6)
    assert rounds.pushed_bytes == 2 * CHUNK_BYTES
    [first] = worker.told(NewVersion)
    [last] = worker.deliver(Credit(transfer=first.message.transfer, offset=CHUNK_BYTES), channel=Channel.BULK)
    assert (type(last.message), last.payload) == (Chunk, update[2 * CHUNK_BYTES :])
    worker.take_push()
    assert rounds.pushed_bytes == 0


def test_pushes_wait_for_memory(rounds):
    workers = rounds.join(6)
    for worker in workers:
        rounds.offer(worker)
    rounds.commit(UPDATE * 2)
    assert ([len(one.told(NewVersion)) for one in workers], rounds.pushed_bytes) == ([1] * 4 + [0] * 2, 4 * CHUNK_BYTES)
    workers[0].take_push()
    assert [len(one.told(NewVersion)) for one in workers] == [1] * 5 + [0]


def test_a_silent_worker_holds_one_push_and_not_for_long(rounds, broker):
    silent, other = rounds.join(2)
    rounds.offer(silent)
    for number in range(3):
        rounds.offer(other)
        rounds.commit(bytes([number]) * 100)
        other.take_push()
        assert rounds.pushed_bytes == 100
    broker.advance(STALL_SECONDS)
    assert rounds.pushed_bytes == 0


def test_a_fetch_replaces_a_push_that_its_client_has_missed(rounds, worker):
    rounds.offer(worker)
    rounds.commit()
    assert (worker.fetch(blob_of(UPDATE)), rounds.pushed_bytes) == (UPDATE, 0)


def test_a_worker_that_follows_pushes_does_not_pin_its_first_download_for_ever(rounds, broker, worker):
    worker.ask(AskVersion(fragment=0))
    for number in range(3):
        rounds.offer(worker)
        rounds.commit(bytes([number]))
    assert broker.router.state.chains.digests() == {blob_of(bytes([2])).digest}


def test_a_damaged_row_of_another_worker_does_not_fail_the_commit(rounds, broker):
    damaged, other = rounds.join(2)
    rounds.offer(damaged)
    rounds.commit(b"first")
    rounds.offer(other)
    with broker.index.transaction():
        broker.index.put("rows", (damaged.id, 0, b"\xc1", "merged", 1, ""))
    rounds.commit()
    assert other.ask(AskVersion(fragment=0, base_version=1)).row.settled_in == 2


def test_a_workers_messages_in_a_round_do_not_grow_with_the_number_of_workers(rounds, broker):
    def traffic(workers):
        num_sent, num_published = len(broker.sent), len(broker.notifications)
        for worker in workers:
            rounds.offer(worker)
        rounds.commit(bytes([len(workers)]))
        own = [one.message for one in broker.sent[num_sent:] if one.connection == workers[0].connection]
        return [(type(one), len(pack(one))) for one in (*broker.notifications[num_published:], *own)]

    broker.now = 1.0
    rounds.offer(rounds.join(1)[0])
    rounds.commit()  # fields that are 0 take no bytes
    few, many = traffic(rounds.join(2)), traffic(rounds.join(16))
    assert [kind for kind, _ in few] == [Hint, Accepted, NewVersion]
    assert few == many
