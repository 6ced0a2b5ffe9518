"""The cost of index queries does not grow with the age of a run."""

import random
import re
from collections.abc import Callable
from contextlib import suppress

import pytest

from isles.brokers.core.learner_registry import ARCHIVE_SECONDS
from isles.brokers.store.index import CommitStats, RunTotals
from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex
from isles.proto.messages import (
    AskHeads,
    AskHistory,
    AskStatus,
    AskVersion,
    BlobRef,
    Contribution,
    Lease,
    Leave,
    List,
    Offer,
    Progress,
    Rejection,
    Settle,
    VersionInfo,
)
from support.broker_harness import BrokerHarness, FakeClient

GROWING = ("accepted", "answered", "incarnations", "learners", "reports", "rows", "versions", "work")
"""Tables that grow as long as a run lasts."""
SHORT = ("checkpoints", "learners_awake", "learners_quarantined", "rows_pending", "versions_retained")
"""Indexes of those tables that stay small, because entries leave them again."""

Make = Callable[..., Contribution]


def scans_of(index: SqliteIndex, act: Callable[[], object]) -> set[str]:
    """Return the statements of `act` that scan a growing table, each with its query plan."""
    statements: list[str] = []
    index._db.set_trace_callback(statements.append)
    act()
    index._db.set_trace_callback(None)
    plans = {
        (sql, step[3])
        for sql in dict.fromkeys(statements)
        if sql.startswith(("SELECT", "WITH", "INSERT", "UPDATE", "DELETE"))
        for step in index._all(f"EXPLAIN QUERY PLAN {sql}")
    }
    assert plans
    long = re.compile(rf"SCAN ({'|'.join(GROWING)})\b(?!.* INDEX ({'|'.join(SHORT)})\b)")
    return {f"{step}: {sql}" for sql, step in plans if long.match(step)}


def test_no_message_scans_a_growing_table(
    broker: BrokerHarness,
    worker: FakeClient,
    outer: FakeClient,
    offered: Make,
    advance: Callable[[int, int], None],
    checkpoint: Callable[..., object],
) -> None:
    def talk() -> None:
        advance(0, 5)
        checkpoint(outer, 3)
        rejected = offered(5)
        outer.ask(List(fragment=0))
        outer.ask(Settle(fragment=0, epoch=1, rejections=(Rejection(id=rejected.id, reason="not finite"),)))
        for base_version in (None, 3):
            worker.ask(AskVersion(fragment=0, base_version=base_version))
        worker.ask(AskHeads())
        worker.ask(AskHistory(fragment=0, first=1, num_max=2))
        worker.ask(AskStatus())
        worker.ask(Progress(tokens=1, steps=1))
        broker.advance(60.0)
        newer = broker.client("worker", worker.id, "a2" * 8)
        newer.join()
        newer.ask(Leave())
        broker.advance(ARCHIVE_SECONDS + 1.0)
        broker.advance(60.0)
        broker.restart()

    assert scans_of(broker.index, talk) == set()


def steps_of(index: SqliteIndex, act: Callable[[], object]) -> int:
    """Count the instructions that SQLite executes for `act`."""
    steps: list[None] = []
    index._db.set_progress_handler(lambda: steps.append(None), 1)
    act()
    index._db.set_progress_handler(None, 1)
    return len(steps)


def grown(before: dict[str, int], after: dict[str, int]) -> dict[str, tuple[int, int]]:
    """Return the costs that have grown. Some may fall: SQLite 3.45 also counts steps while it prepares a statement."""
    return {name: (steps, after[name]) for name, steps in before.items() if after[name] > steps}


@pytest.mark.long
def test_an_old_run_costs_no_more_than_a_young_one(
    broker: BrokerHarness,
    worker: FakeClient,
    outer: FakeClient,
    advance: Callable[[int, int], None],
    checkpoint: Callable[..., object],
) -> None:
    def grow(first: int, last: int) -> None:
        for version in range(first, last, 4):
            advance(version, version + 4)
            checkpoint(outer, version + 4)

    def costs(head: int) -> dict[str, int]:
        worker.ask(AskVersion(fragment=0, base_version=head))  # so that no earlier download is kept for it
        broker.advance(broker.settings.flush_seconds)  # and pruned blobs are deleted
        acts: dict[str, Callable[[], object]] = {
            "HELLO": lambda: broker.client("worker", worker.id, worker.incarnation).join(),
            "ASK_HEADS": lambda: worker.ask(AskHeads()),
            "ASK_VERSION": lambda: worker.ask(AskVersion(fragment=0)),
            "ASK_STATUS": lambda: worker.ask(AskStatus()),
            "LIST": lambda: outer.ask(List(fragment=0)),
            "OFFER and COMMIT": lambda: advance(head, head + 1),
        }
        return {name: steps_of(broker.index, act) for name, act in acts.items()}

    # By version 60 the run has all its rollback points, and has reached its budget, after which a status reads more.
    grow(0, 60)
    young = costs(60)
    advance(61, 64)
    grow(64, 480)
    assert grown(young, costs(480)) == {}


def test_archived_learners_cost_nothing(
    broker: BrokerHarness,
    worker: FakeClient,
    outer: FakeClient,
    contribute: Make,
    payload: Callable[[FakeClient, int], bytes],
    monkeypatch,
) -> None:
    # A start reads the timeline and the history, which have limits. Both are full before the first measurement.
    for limit, value in {"timeline.EVENTS_MAX": 10, "history.SAMPLES_MAX": 3, "history.RECENT_SAMPLES": 1}.items():
        monkeypatch.setattr(f"isles.brokers.monitoring.{limit}", value)
    for _ in range(3):
        broker.advance(broker.settings.flush_seconds)

    def come_and_go(first: int, last: int) -> None:
        for number in range(first, last):
            client = broker.client("worker", f"spot-{number}", f"{number:016x}")
            client.join()
            rejected = contribute(client, 1)
            client.send(Offer(contribution=rejected), payload(client, 1))
            outer.ask(Settle(fragment=0, epoch=1, rejections=(Rejection(id=rejected.id, reason="not finite"),)))
            client.ask(Leave())
        broker.advance(ARCHIVE_SECONDS + 1.0)
        broker.advance(60.0)
        for client in (worker, outer):
            client.join()
        outer.ask(Lease(fragments=(0, 1)))

    def costs() -> dict[str, int]:
        acts: dict[str, Callable[[], object]] = {
            "HELLO": lambda: broker.client("worker", worker.id, worker.incarnation).join(),
            "PROGRESS": lambda: worker.ask(Progress(tokens=1, steps=1)),
            "LIST": lambda: outer.ask(List(fragment=0)),
            "ASK_STATUS": lambda: worker.ask(AskStatus()),
            "a tick": lambda: broker.advance(60.0),
            "a start": broker.restart,
        }
        return {name: steps_of(broker.index, act) for name, act in acts.items()}

    come_and_go(0, 5)
    few = costs()
    for client in (worker, outer):
        client.join()
    outer.ask(Lease(fragments=(0, 1)))
    come_and_go(5, 60)
    assert grown(few, costs()) == {}


def test_heads_are_the_newest_version_of_each_fragment() -> None:
    draw = random.Random(1)
    for _ in range(50):
        index = SqliteIndex(IN_MEMORY)
        newest = {draw.randrange(40): draw.randrange(5) for _ in range(draw.randrange(6))}
        for fragment, last in newest.items():
            for version in range(last + 1):
                info = VersionInfo(fragment=fragment, version=version, parameters_digest="0" * 64)
                index.put_version(info, CommitStats("", 0, 0, 0.0, 0))
        assert [(head.fragment, head.version) for head in index.heads()] == sorted(newest.items())
        index.close()


def test_totals_cover_exactly_the_committed_versions() -> None:
    draw = random.Random(2)
    index = SqliteIndex(IN_MEMORY)
    assert index.sums() == RunTotals(0, 0, 0.0, 0, 0, 0)
    written: list[tuple[VersionInfo, CommitStats]] = []
    for number in range(300):
        fragment, version = divmod(number, 60)
        update = BlobRef(digest=f"{number:064x}", size_bytes=draw.randrange(10**6))
        info = VersionInfo(fragment=fragment, version=version, parameters_digest="0" * 64, update=update)
        stats = CommitStats(f"{number:016x}", draw.randrange(10**9), draw.randrange(9), 0.25, draw.randrange(5))
        with suppress(KeyError), index.transaction():
            index.put_version(info, stats)
            if draw.random() < 0.2:
                raise KeyError("this one is not committed")
            written += [(info, stats)] * (version > 0)
    assert index.sums() == RunTotals(
        rounds=len(written),
        participants=sum(stats.num_participants for _, stats in written),
        fraction=0.25 * len(written),
        staleness=sum(stats.staleness for _, stats in written),
        tokens=sum(stats.tokens for _, stats in written),
        update_bytes=sum(info.update.size_bytes for info, _ in written if info.update),
    )
    index.close()
