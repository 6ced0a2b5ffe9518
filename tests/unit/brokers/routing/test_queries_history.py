"""HISTORY returns the version history in pages that fit a message."""

from collections.abc import Callable

import pytest

from isles.brokers.core import retention
from isles.brokers.routing import queries
from isles.proto.messages import (
    COUNT_MAX,
    HEADER_BYTES_MAX,
    LEARNERS_MAX,
    AskHistory,
    AskVersion,
    History,
    LearnerStats,
    List,
    Listing,
    MergeInput,
    MergeRecord,
    ScreeningStats,
    VersionInfo,
    VersionReply,
    pack,
)
from isles.proto.run.ids import NAME_LENGTH_MAX, ContributionId
from support.broker_harness import BrokerHarness, FakeClient

Advance = Callable[[int, int], None]


def test_a_reply_does_not_grow_with_the_participants_of_a_round(
    worker: FakeClient, outer: FakeClient, advance: Advance
) -> None:
    advance(0, 1)
    reply, listing = worker.ask(AskVersion(fragment=0)), outer.ask(List(fragment=0))
    assert isinstance(reply, VersionReply)
    assert isinstance(listing, Listing)
    assert (reply.head.recipe, reply.choices.merge_rule) == (None, "mean")
    assert listing.head.recipe is not None
    assert (listing.head.recipe.fraction, listing.head.recipe.ingredients) == (0.5, ())


def test_a_long_history_is_paged(
    broker: BrokerHarness, outer: FakeClient, advance: Advance, monkeypatch: pytest.MonkeyPatch
) -> None:
    advance(0, 6)
    whole = outer.ask(AskHistory(fragment=0, first=1))
    assert isinstance(whole, History)
    assert len(whole.versions) == 6
    monkeypatch.setattr(queries, "HISTORY_BYTES_MAX", len(pack(whole)) // 2)
    found: list[int] = []
    while len(found) < 6:
        part = outer.ask(AskHistory(fragment=0, first=len(found) + 1))
        assert isinstance(part, History)
        assert 0 < len(part.versions) < 6
        assert len(pack(part)) < len(pack(whole)) * 0.6
        found += [info.version for info in part.versions]
    assert found == [1, 2, 3, 4, 5, 6]
    monkeypatch.setattr(queries, "HISTORY_BYTES_MAX", 1)
    one = outer.ask(AskHistory(fragment=0, first=3))
    assert isinstance(one, History)
    assert [info.version for info in one.versions] == [3], "an empty page would make the client loop forever"


def test_the_largest_merge_record_fits_a_history_page() -> None:
    ingredients = tuple(
        MergeInput(
            id=ContributionId(f"{number:0>{NAME_LENGTH_MAX}}", 4095, "ab" * 8, COUNT_MAX),
            digest="5e" * 32,
            base_version=COUNT_MAX,
            tokens=COUNT_MAX,
            steps=COUNT_MAX,
            weight=1 / 3,
            clip=1 / 3,
            size_bytes=COUNT_MAX,
        )
        for number in range(LEARNERS_MAX)
    )
    learner_stats = tuple(
        LearnerStats(
            learner=one.id.learner,
            version=COUNT_MAX,
            norm=1 / 3,
            steps=COUNT_MAX,
            weight=1 / 3,
            rate=1 / 3,
            tokens=COUNT_MAX,
            clips=COUNT_MAX,
        )
        for one in ingredients
    )
    screening = ScreeningStats(habits=learner_stats, usual_tokens=1 / 3, seen_unix=1 / 3)
    merge_record = MergeRecord(
        ingredients=ingredients, fraction=1.0, merge_rule="rda", settings_digest="5e" * 32, conduct=screening
    )
    longest = len(
        pack(History(versions=(VersionInfo(fragment=0, version=1, parameters_digest="5e" * 32, recipe=merge_record),)))
    )
    assert longest + queries.HISTORY_BYTES_MAX < HEADER_BYTES_MAX
    assert retention.UPDATES_MAX <= 4096, "as many as a VERSION reply may have"
