"""Building versions from update chains and snapshots, including invalid replies."""

from typing import Any

import pytest
import torch

from isles.proto.client.protocol import Announced, Answered, Fetched, FetchFailed
from isles.proto.codec.torch_codec import decode, encode
from isles.proto.messages import AskVersion, BlobRef, Error, Message, NewVersion, Row, VersionInfo, VersionReply
from isles.proto.observability.logs import ListLogger
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.clock import ManualClock
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.comm.global_parameters import parameters_digest
from isles.workers.learner.comm.version_builder import FETCHES_AHEAD, BuiltVersion, VersionBuilder
from isles.workers.learner.sync.deltas import CachedVersion

COUNT = 300


class FakeConnection:
    """Records requests and fetches."""

    def __init__(self) -> None:
        self.asked: list[AskVersion] = []
        self.fetched: list[BlobRef] = []
        self.bounds: list[int] = []

    def ask(self, message: Message) -> None:
        assert isinstance(message, AskVersion)
        self.asked.append(message)

    def fetch(self, blob: BlobRef, *, bytes_max: int) -> None:
        self.fetched.append(blob)
        self.bounds.append(bytes_max)


class History:
    """Versions of one fragment as an outer would publish them: exact values and int8 updates."""

    def __init__(self, seed: int = 0, fragment: int = 0) -> None:
        generator = torch.Generator().manual_seed(seed)
        self.fragment = fragment
        self.values = [torch.randn(COUNT, generator=generator)]
        self.updates = [b""]
        for _ in range(5):
            self.updates.append(encode("int8", torch.randn(COUNT, generator=generator) * 0.1))
            self.values.append(self.values[-1] + decode(self.updates[-1], num_values=COUNT))

    def info(self, version: int, **changes: Any) -> VersionInfo:
        whole = encode("fp32", self.values[version])
        fields = {"parameters_digest": parameters_digest(self.values[version]), "tokens_total": 10 * version}
        fields |= {"fragment": self.fragment, "version": version, "parameters": blob_of(whole), **changes}
        return VersionInfo.model_validate(fields)

    def reply(self, version: int, base: int | None, snapshot: int | None = None, **changes: Any) -> VersionReply:
        """Return the update chain to `version` from `base`, or without a base from the version `snapshot`."""
        begin = None if base is not None else self.info(version if snapshot is None else snapshot)
        first = base if begin is None else begin.version
        assert first is not None
        updates = tuple(map(blob_of, self.updates[first + 1 : version + 1]))
        return VersionReply(head=self.info(version, **changes), updates=updates, snapshot=begin)


def blob_of(payload: bytes) -> BlobRef:
    return BlobRef(digest=digest_of(payload), size_bytes=len(payload))


def make(
    held: dict[int, CachedVersion] | None = None, count: int = 1, **more: Any
) -> tuple[VersionBuilder, FakeConnection, ListLogger]:
    connection, log = FakeConnection(), ListLogger()
    builder = VersionBuilder(connection, [COUNT] * count, log, held or {}, **more)  # type: ignore[arg-type]
    return builder, connection, log


def answer(builder: VersionBuilder, connection: FakeConnection, reply: Message) -> list[BuiltVersion]:
    return builder.handle(Answered(connection.asked[-1], reply))


def deliver(builder: VersionBuilder, payload: bytes) -> list[BuiltVersion]:
    return builder.handle(Fetched(blob_of(payload), bytearray(payload)))


def test_first_version_is_a_snapshot_and_later_ones_are_exact_updates() -> None:
    history = History()
    builder, connection, _ = make()
    assert builder.version(0) == -1
    builder.want(0)
    assert connection.asked == [AskVersion(fragment=0, base_version=None)]
    assert answer(builder, connection, history.reply(1, None)) == []
    (built,) = deliver(builder, encode("fp32", history.values[1]))
    assert (built.held.version, built.tokens_total) == (1, 10)
    builder.want(0)
    assert connection.asked[-1].base_version == 1
    answer(builder, connection, history.reply(4, 1))
    assert [deliver(builder, history.updates[number]) for number in (3, 2, 4)][:2] == [[], []]
    assert builder.version(0) == 4
    builder.want(0)
    (again,) = answer(builder, connection, history.reply(4, 4))
    assert torch.equal(again.held.values, history.values[4])


def test_matching_initial_weights_are_not_fetched() -> None:
    history = History()
    builder, connection, _ = make(own=lambda _: history.values[0].clone())
    builder.want(0)
    (built,) = answer(builder, connection, history.reply(0, None))
    assert (built.held.version, connection.fetched) == (0, [])
    assert torch.equal(built.held.values, history.values[0])


def test_late_joiner_with_matching_initial_weights_fetches_only_updates() -> None:
    history = History()
    builder, connection, _ = make(own=lambda _: history.values[0].clone())
    builder.want(0)
    assert answer(builder, connection, history.reply(2, None, snapshot=0)) == []
    assert deliver(builder, history.updates[1]) == []
    (built,) = deliver(builder, history.updates[2])
    assert connection.fetched == [blob_of(payload) for payload in history.updates[1:3]]
    assert torch.equal(built.held.values, history.values[2])


@pytest.mark.parametrize("snapshot", [0, 1])
def test_different_initial_weights_are_replaced(snapshot: int) -> None:
    history = History()
    builder, connection, _ = make(own=lambda _: history.values[0] + 1)
    builder.want(0)
    answer(builder, connection, history.reply(snapshot, None))
    (built,) = deliver(builder, encode("fp32", history.values[snapshot]))
    assert torch.equal(built.held.values, history.values[snapshot])


def test_cached_values_are_not_modified() -> None:
    history = History()
    builder, connection, _ = make({0: CachedVersion(0, history.values[0])})
    before = history.values[0].clone()
    builder.want(0)
    answer(builder, connection, history.reply(2, 0))
    for payload in history.updates[1:3]:
        deliver(builder, payload)
    assert builder.version(0) == 2
    assert torch.equal(history.values[0], before)


def test_requests_during_a_build_cause_one_more_fetch() -> None:
    history = History()
    builder, connection, _ = make({0: CachedVersion(0, history.values[0])})
    for _ in range(3):
        builder.want(0)
    assert len(connection.asked) == 1
    answer(builder, connection, history.reply(1, 0))
    builder.want(0)
    deliver(builder, history.updates[1])
    assert [ask.base_version for ask in connection.asked] == [0, 1]


def test_fetch_size_is_bounded_by_the_fragment_size() -> None:
    history = History()
    builder, connection, _ = make({0: CachedVersion(0, history.values[0])})
    builder.want(0)
    answer(builder, connection, history.reply(1, 0))
    assert connection.bounds[0] < 4 * COUNT + 1000


@pytest.mark.parametrize("fault", ["gone", "damaged", "another value"])
def test_failed_update_chain_falls_back_to_a_snapshot(fault: str) -> None:
    history = History()
    builder, connection, log = make({0: CachedVersion(0, history.values[0])})
    builder.want(0)
    changes = {"parameters_digest": "0" * 64} if fault == "another value" else {}
    answer(builder, connection, history.reply(1, 0, **changes))
    if fault == "gone":
        builder.handle(FetchFailed(blob_of(history.updates[1]), "retention has removed it"))
    else:
        payload = history.updates[1][:-1] + b"\x00" if fault == "damaged" else history.updates[1]
        builder.handle(Fetched(blob_of(history.updates[1]), bytearray(payload)))
    assert log.events() == ["blob.unavailable"]
    assert builder.version(0) == 0
    builder.want(0)
    assert connection.asked[-1].base_version is None
    answer(builder, connection, history.reply(2, None))
    (built,) = deliver(builder, encode("fp32", history.values[2]))
    assert torch.equal(built.held.values, history.values[2])


def test_older_snapshot_advances_by_updates_bit_for_bit() -> None:
    history = History()
    builder, connection, _ = make()
    builder.want(0)
    answer(builder, connection, history.reply(4, None, snapshot=1))
    delivered = 0
    while builder.version(0) < 0:
        assert len(connection.fetched) - delivered <= FETCHES_AHEAD, "a long chain is not held in memory"
        payload = encode("fp32", history.values[1]) if delivered == 0 else history.updates[delivered + 1]
        assert connection.fetched[delivered] == blob_of(payload)
        deliver(builder, payload)
        delivered += 1
    assert delivered == 4
    builder.want(0)
    (built,) = answer(builder, connection, history.reply(4, 4))
    assert torch.equal(built.held.values, history.values[4])


def test_a_catch_up_reports_the_size_of_one_update_and_of_all_downloads():
    history, (builder, connection, _) = History(), make()
    builder.want(0)
    answer(builder, connection, history.reply(3, None, snapshot=1))
    payloads = [encode("fp32", history.values[1]), *history.updates[2:4]]
    *_, (built,) = (deliver(builder, payload) for payload in payloads)
    assert built.update_bytes == (len(payloads[1]) + len(payloads[2])) // 2
    assert built.chain_bytes == sum(map(len, payloads))


def test_snapshot_with_a_wrong_digest_is_abandoned_at_once() -> None:
    history = History()
    builder, connection, log = make()
    builder.want(0)
    reply = history.reply(4, None, snapshot=1)
    assert reply.snapshot is not None
    wrong = reply.snapshot.model_copy(update={"parameters_digest": "0" * 64})
    answer(builder, connection, reply.model_copy(update={"snapshot": wrong}))
    assert deliver(builder, encode("fp32", history.values[1])) == []
    assert "version 1: the values do not match" in log.records[-1][2]["text"]


def test_updates_and_snapshot_alternate_after_failures() -> None:
    history = History()
    builder, connection, _ = make({0: CachedVersion(0, history.values[0])})
    for base, payload in ((0, history.updates[1]), (None, encode("fp32", history.values[1]))) * 2:
        builder.want(0)
        assert connection.asked[-1].base_version == base
        answer(builder, connection, history.reply(1, base))
        builder.handle(FetchFailed(blob_of(payload), "gone"))
    builder.want(0)
    answer(builder, connection, history.reply(1, 0))
    (built,) = deliver(builder, history.updates[1])
    assert torch.equal(built.held.values, history.values[1])


def test_an_update_that_comes_twice_in_one_chain_is_added_twice() -> None:
    history = History()
    same = history.updates[1]
    values = history.values[0].clone()
    for _ in range(3):
        values += decode(same, num_values=COUNT)
    history.updates[1:4], history.values[3] = [same] * 3, values
    builder, connection, _ = make({0: CachedVersion(0, history.values[0])})
    builder.want(0)
    answer(builder, connection, history.reply(3, 0))
    built = deliver(builder, same)
    while not built:
        built = deliver(builder, same)
    assert torch.equal(built[0].held.values, values)


def test_incomplete_update_chain_is_not_fetched() -> None:
    history = History()
    builder, connection, _ = make({0: CachedVersion(0, history.values[0])})
    builder.want(0)
    assert answer(builder, connection, history.reply(3, 1)) == []
    assert connection.fetched == []
    builder.want(0)
    assert connection.asked[-1].base_version is None


def test_older_head_is_ignored() -> None:
    history = History()
    builder, connection, _ = make({0: CachedVersion(3, history.values[3])})
    builder.want(0)
    assert answer(builder, connection, history.reply(2, 2)) == []
    assert builder.version(0) == 3


def test_error_reply_allows_a_new_request() -> None:
    builder, connection, _ = make()
    builder.want(0)
    assert answer(builder, connection, Error(code="not-found", text="no such fragment")) == []
    builder.want(0)
    assert len(connection.asked) == 2


def test_one_blob_may_serve_two_fragments() -> None:
    histories = [History(seed=1), History(seed=1, fragment=1)]
    builder, connection, _ = make({f: CachedVersion(0, histories[f].values[0]) for f in range(2)}, count=2)
    for fragment in range(2):
        builder.want(fragment)
        answer(builder, connection, histories[fragment].reply(1, 0))
    assert [built.fragment for built in deliver(builder, histories[0].updates[1])] == [0, 1]


def test_unrelated_events_are_ignored() -> None:
    builder, _, _ = make()
    assert builder.handle(Fetched(blob_of(b"x"), bytearray(b"x"))) == []
    assert builder.handle(FetchFailed(blob_of(b"x"), "gone")) == []


def test_payloads_beyond_the_limit_are_fetched_when_others_have_been_used(monkeypatch: pytest.MonkeyPatch) -> None:
    histories = [History(seed=fragment, fragment=fragment) for fragment in range(3)]
    monkeypatch.setattr(
        "isles.workers.learner.comm.version_builder.FETCH_BYTES_MAX", 2 * len(histories[0].updates[1]) + 100
    )
    builder, connection, _ = make({f: CachedVersion(0, histories[f].values[0]) for f in range(3)}, count=3)
    for fragment in range(3):
        builder.want(fragment)
        answer(builder, connection, histories[fragment].reply(1, 0))
    assert connection.fetched == [blob_of(histories[fragment].updates[1]) for fragment in range(2)]
    assert [built.fragment for built in deliver(builder, histories[1].updates[1])] == [1]
    assert connection.fetched[2:] == [blob_of(histories[2].updates[1])]


def test_fragment_over_the_limit_is_fetched_alone_and_its_failure_starts_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    histories = [History(seed=fragment, fragment=fragment) for fragment in range(2)]
    monkeypatch.setattr("isles.workers.learner.comm.version_builder.FETCH_BYTES_MAX", 1)
    builder, connection, _ = make({f: CachedVersion(0, histories[f].values[0]) for f in range(2)}, count=2)
    for fragment in range(2):
        builder.want(fragment)
        answer(builder, connection, histories[fragment].reply(1, 0))
    assert connection.fetched == [blob_of(histories[0].updates[1])]
    builder.handle(FetchFailed(connection.fetched[0], "gone"))
    assert connection.fetched[1:] == [blob_of(histories[1].updates[1])]


def test_build_completes_while_the_head_keeps_advancing() -> None:
    history = History()
    builder, connection, _ = make()
    builder.want(0)
    answer(builder, connection, history.reply(2, None, snapshot=0))
    found: list[BuiltVersion] = []
    for payload in (encode("fp32", history.values[0]), history.updates[1], history.updates[2]):
        builder.want(0)  # with every blob that arrives there is a newer version
        found += deliver(builder, payload)
    assert [built.held.version for built in found] == [2]
    assert connection.asked[-1].base_version == 2, "and goes on from there, not from the beginning"
    answer(builder, connection, history.reply(5, 2))
    for payload in history.updates[3:]:
        builder.want(0)
        found += deliver(builder, payload)
    assert [built.held.version for built in found] == [2, 5]


@pytest.mark.parametrize(
    ("seconds", "update_bytes", "events"),
    [(40, COUNT * 2, ["link.too_slow"]), (40, COUNT // 2, []), (1, COUNT * 2, [])],
)
def test_a_joiner_warns_if_the_run_outpaces_its_download(seconds, update_bytes, events):
    history, clock = History(), ManualClock()
    builder, connection, log = make(now=clock.now)
    builder.want(0)
    answer(builder, connection, history.reply(0, None))
    builder.want(0)
    clock.advance(seconds)
    deliver(builder, encode("fp32", history.values[0]))
    answer(builder, connection, history.reply(5, 0, update=blob_of(bytes(update_bytes))))
    assert log.events() == events


# ---------------------------------------------------------------------------------------------------- pushed versions

PENDING = Row(id=ContributionId("us-0", 0, "aaaaaaaa", 1), state="pending")
REJECTED = PENDING.changed(state="rejected", reason="norm")
MERGED = PENDING.changed(state="merged", settled_in=1)


@pytest.fixture
def pushed():
    """Return a builder that holds version 0, its connection, the history, and a function that announces a version."""
    history = History()
    builder, connection, _ = make({0: CachedVersion(0, history.values[0])})

    def announce(version, row=None, is_pushed=True):
        message = NewVersion(head=history.info(version), updates=(blob_of(history.updates[version]),), row=row)
        assert builder.handle(Announced(message, is_pushed)) == []

    return builder, connection, history, announce


@pytest.mark.parametrize("is_pushed", [True, False])
def test_the_next_version_needs_no_request_and_a_pushed_one_no_fetch(pushed, is_pushed):
    builder, connection, history, announce = pushed
    for version in (1, 2):
        for _ in range(2):
            announce(version, MERGED, is_pushed)
        (built,) = deliver(builder, history.updates[version])
        assert torch.equal(built.held.values, history.values[version])
        assert built.row == MERGED
    assert connection.asked == []
    assert connection.fetched == ([] if is_pushed else [blob_of(one) for one in history.updates[1:3]])


def test_a_version_after_a_lost_one_is_requested_with_it(pushed):
    builder, connection, history, announce = pushed
    announce(2)
    assert deliver(builder, history.updates[2]) == []
    answer(builder, connection, history.reply(2, 0))
    *_, (built,) = (deliver(builder, one) for one in history.updates[1:3])
    assert torch.equal(built.held.values, history.values[2])


def test_a_version_that_is_announced_during_a_download_is_requested_after_it(pushed):
    builder, connection, history, announce = pushed
    announce(1)
    announce(2)
    assert connection.asked == []
    deliver(builder, history.updates[1])
    assert [ask.base_version for ask in connection.asked] == [1]


def test_a_version_that_is_announced_to_a_joiner_is_requested_after_its_snapshot():
    history, (builder, connection, _) = History(), make()
    builder.want(0)
    builder.handle(Announced(NewVersion(head=history.info(1), updates=(blob_of(history.updates[1]),)), is_pushed=True))
    assert deliver(builder, history.updates[1]) == []
    answer(builder, connection, history.reply(0, None))
    deliver(builder, encode("fp32", history.values[0]))
    assert [ask.base_version for ask in connection.asked] == [None, 0]


@pytest.mark.parametrize("is_built_first", [False, True])
@pytest.mark.parametrize(
    ("row", "head", "replied", "is_asked_again"),
    [
        (MERGED, 0, PENDING, False),
        (MERGED, 1, MERGED, False),
        (PENDING, 1, REJECTED, True),
        (PENDING, 2, PENDING, True),
    ],
    ids=["older", "same", "newer status", "newer version"],
)
def test_an_overtaken_reply_never_wins_and_is_repeated_only_for_news(
    pushed, is_built_first, row, head, replied, is_asked_again
):
    builder, connection, history, announce = pushed
    builder.want(0)
    announce(1, row)
    steps = [
        lambda: answer(builder, connection, history.reply(head, 0).changed(row=replied)),
        lambda: deliver(builder, history.updates[1]),
    ]
    built = [one for step in (steps[::-1] if is_built_first else steps) for one in step()]
    assert [(one.held.version, one.row) for one in built] == [(1, row)]
    assert [ask.base_version for ask in connection.asked] == ([0, 1] if is_asked_again else [0])


def test_a_wish_during_an_overtaken_request_is_not_lost(pushed):
    builder, connection, history, announce = pushed
    for _ in range(2):
        builder.want(0)
    announce(1, PENDING)
    deliver(builder, history.updates[1])
    answer(builder, connection, history.reply(0, 0))
    (built,) = answer(builder, connection, history.reply(1, 1).changed(row=REJECTED))
    assert built.row == REJECTED


def test_a_late_announcement_does_not_replace_the_status_of_a_reply(pushed):
    builder, connection, history, announce = pushed
    builder.want(0)
    answer(builder, connection, history.reply(1, 0).changed(row=REJECTED))
    announce(1, PENDING)
    (built,) = deliver(builder, history.updates[1])
    announce(1, PENDING)
    assert (built.row, len(connection.asked)) == (REJECTED, 1)


def test_a_failed_push_falls_back_to_a_snapshot(pushed):
    builder, connection, history, announce = pushed
    builder.want(0)
    announce(1)
    builder.handle(FetchFailed(blob_of(history.updates[1]), "damaged"))
    answer(builder, connection, history.reply(0, 0))
    assert [ask.base_version for ask in connection.asked] == [0, None]
    answer(builder, connection, history.reply(1, None))
    (built,) = deliver(builder, encode("fp32", history.values[1]))
    assert torch.equal(built.held.values, history.values[1])
