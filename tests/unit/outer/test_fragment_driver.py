"""Tests for the fragment driver, using a fake I/O context."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from isles.outer.context import SharedResources, Unavailable
from isles.outer.fragment_driver import FAILURES_MAX, IDLE_SECONDS, FragmentDriver
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.optim.nesterov import parameters_digest
from isles.outer.rounds import events
from isles.outer.rounds.state_machine import RETRY_SECONDS
from isles.outer.screening.payload_cache import Payload, PayloadCache
from isles.outer.settings import CHECKPOINT_VERSIONS_MAX, OuterSettings
from isles.outer.state.cache import StateCache
from isles.proto.codec import encode
from isles.proto.errors import RefusedError, StoreError
from isles.proto.manifest import Manifest, TensorSpec
from isles.proto.messages import (
    AskHistory,
    BlobRef,
    Checkpoint,
    Commit,
    Committed,
    Contribution,
    Done,
    Error,
    Fenced,
    LearnerInfo,
    List,
    Listing,
    Settle,
    Stale,
    Stored,
    Upload,
)
from isles.proto.observability.logs import ListLogger
from isles.proto.run_record import Budget, RunRecord, SyncSettings

SYNC = SyncSettings(num_fragments=1, merge_rule="mean", codec_up="fp32", grace_max_seconds=0.0)
PARAMETERS = np.ones(6, np.float32)
STATE = encode("fp32", PARAMETERS)
DELTA = encode("fp32", np.full(6, 0.5, np.float32))
GONE = Unavailable("not-found", "no such blob")
PUT_OFF = Unavailable("internal", "not now")
FAR_AWAY = CHECKPOINT_VERSIONS_MAX
LIST_SECONDS = OuterSettings().list_seconds


class Place:
    """A desk that has its lease and one row; its head is version 0, which is also the newest checkpoint."""

    def __init__(self, listing: Listing, context: Any, checkpoint_versions: int, payload_cache_bytes: int) -> None:
        self.context = context
        self.logger = ListLogger()
        self.listing = listing
        self.row = listing.pending[0]
        manifest = Manifest.build([TensorSpec("a", (6,), "float32", "parameter")], {}, 1)
        record = RunRecord(
            run="trial",
            seed=1,
            sync=SYNC,
            budget=Budget(tokens=1000),
            manifest_digest=manifest.digest,
            manifest=manifest.to_text(),
        )
        settings = OuterSettings(checkpoint_versions=checkpoint_versions)
        self.states = StateCache(1 << 20)
        self.resources = SharedResources(self.states, PayloadCache(payload_cache_bytes))
        backend = NumpyBackend(manifest.slices(0), SYNC)
        self.driver = FragmentDriver(0, record, manifest, settings, self.context, self.resources, backend, self.logger)
        self.driver.handle(events.LeaseGranted(1))
        self.context.answer(List, listing)

    def deliver_state(self, payload: Payload | Unavailable = STATE) -> None:
        assert self.listing.head.parameters is not None
        self.context.deliver(payload, self.listing.head.parameters.digest)

    def deliver_delta(self, payload: Payload | Unavailable = DELTA) -> None:
        self.context.deliver(payload, self.row.blob.digest)

    def make_version(self) -> Commit:
        """Goes as far as COMMIT, which is not answered yet."""
        self.deliver_state()
        self.deliver_delta()
        self.context.answer(Upload, Stored(digest="0" * 64))
        [commit] = [message for message, _, _ in self.context.asked if isinstance(message, Commit)]
        return commit

    def next_attempt(self) -> None:
        self.context.clock.advance(RETRY_SECONDS)
        self.context.answer(List, self.listing)
        self.driver.tick()

    def look_again(self) -> None:
        self.context.clock.advance(LIST_SECONDS)
        self.driver.tick()
        self.context.answer(List, self.listing)

    @property
    def bytes_held(self) -> int:
        return self.states.bytes_in_memory


@pytest.fixture
def make_place(
    context: Any,
    make_listing: Callable[..., Listing],
    make_contribution: Callable[..., Contribution],
    make_learner: Callable[..., LearnerInfo],
) -> Callable[..., Place]:
    def make(checkpoint_versions: int = FAR_AWAY, payload_cache_bytes: int = 1 << 20) -> Place:
        row = make_contribution("a", codec="fp32")
        listing = make_listing([row], [make_learner("a")], parameters_digest=parameters_digest(PARAMETERS))
        return Place(
            listing.model_copy(update={"checkpoint": listing.head}), context, checkpoint_versions, payload_cache_bytes
        )

    return make


@pytest.fixture
def place(make_place: Callable[..., Place]) -> Place:
    return make_place()


def test_an_update_is_uploaded_before_it_is_committed_and_the_state_is_not_uploaded(place: Place) -> None:
    place.deliver_state()
    place.deliver_delta()
    assert place.context.asks(Upload) == 1
    assert place.context.asks(Commit) == 0
    place.context.answer(Upload, Stored(digest="0" * 64))
    commit = place.context.answer(Commit, Committed(fragment=0, version=1))
    assert commit.optimizer_digest is not None
    assert "round.merged" in place.logger.events()
    assert place.context.asks(List) == 1
    assert place.context.asks(Upload) == 0


def test_the_state_is_recovered_while_rows_are_still_awaited(
    place: Place, make_listing: Callable[..., Listing]
) -> None:
    assert place.context.is_fetching(place.listing.head.parameters.digest)  # type: ignore[union-attr]
    place.deliver_state()
    assert place.logger.events() == ["round.opened", "state.recovered"]
    place.deliver_delta()
    assert place.context.asks(Upload) == 1


def test_the_next_merge_starts_from_the_state_that_was_committed(place: Place) -> None:
    commit = place.make_version()
    place.context.answer(Commit, Committed(fragment=0, version=1))
    head = place.listing.head.model_copy(
        update={
            "version": 1,
            "parameters": None,
            "parameters_digest": commit.parameters_digest,
            "optimizer_digest": commit.optimizer_digest,
        }
    )
    row = place.row.model_copy(
        update={"id": place.row.id._replace(number=2), "blob": BlobRef(digest="7" * 64, size_bytes=9)}
    )
    place.context.answer(List, place.listing.model_copy(update={"head": head, "pending": (row,)}))
    assert [blob.digest for blob, _ in place.context.fetched] == ["7" * 64]
    place.context.deliver(DELTA)
    assert place.context.asks(Upload) == 1
    assert place.bytes_held == 2 * 72


def test_a_payload_that_did_not_fit_is_fetched_again_for_the_merge(make_place: Callable[..., Place]) -> None:
    place = make_place(payload_cache_bytes=0)
    place.deliver_state()
    place.deliver_delta()
    assert place.context.asks(Upload) == 0
    place.deliver_delta()
    assert place.context.asks(Upload) == 1


@pytest.mark.parametrize("again", [GONE, b"not a payload any more, whatever its digest may say"])
def test_a_payload_that_is_not_had_a_second_time_abandons_the_round_and_is_settled(
    again: Payload | Unavailable, make_place: Callable[..., Place]
) -> None:
    place = make_place(payload_cache_bytes=0)
    place.deliver_state()
    place.deliver_delta()
    place.deliver_delta(again)
    assert place.logger.events()[-1] == "round.abandoned"
    place.context.answer(List, place.listing)
    assert place.context.asks(Settle) == 1


def test_a_payload_that_is_put_off_a_second_time_abandons_the_round_and_is_not_rejected(
    make_place: Callable[..., Place],
) -> None:
    place = make_place(payload_cache_bytes=0)
    place.deliver_state()
    place.deliver_delta()
    place.deliver_delta(PUT_OFF)
    assert place.logger.events()[-1] == "round.abandoned"
    place.next_attempt()
    assert place.context.asks(Settle) == 0
    place.deliver_delta()
    assert place.context.asks(Upload) == 1


def test_a_payload_that_is_gone_is_rejected_and_one_that_is_put_off_is_asked_for_again(place: Place) -> None:
    place.deliver_delta(PUT_OFF)
    assert place.context.asks(Settle) == 0
    place.look_again()
    place.deliver_delta(GONE)
    assert place.context.asks(Settle) == 1


def test_the_verdict_on_a_payload_that_nobody_wants_any_more_is_dropped(place: Place) -> None:
    place.deliver_state()
    place.driver.handle(events.LeaseLost())
    place.deliver_delta()
    assert place.context.fetched == []
    assert place.context.asks(Upload) == 0
    assert place.resources.payloads.bytes_held == 0
    assert place.resources.screenings.num_started == 0


def test_a_merge_of_a_lost_lease_is_dropped_whatever_arrives(place: Place) -> None:
    place.deliver_delta()
    place.driver.handle(events.LeaseLost())
    place.deliver_state()
    assert place.context.asks(Upload) == 0
    assert place.bytes_held == 0
    assert place.resources.recoveries.num_started == place.resources.merges.num_started == 0


def test_a_version_that_was_made_and_not_committed_takes_no_memory_once_the_lease_is_gone(place: Place) -> None:
    place.make_version()
    assert place.bytes_held == 24 + 72
    place.driver.handle(events.LeaseLost())
    assert place.bytes_held == 24
    place.context.answer(Commit, Committed(fragment=0, version=1))
    assert place.bytes_held == 24


def test_a_stale_commit_lets_go_of_what_was_made(place: Place) -> None:
    place.make_version()
    place.context.answer(Commit, Stale(fragment=0, head=1, reason="the head is 1"))
    assert place.bytes_held == 24
    assert "round.abandoned" in place.logger.events()


def test_an_answer_to_an_older_lease_means_nothing(place: Place) -> None:
    place.deliver_delta(GONE)
    place.driver.handle(events.LeaseGranted(2))
    place.context.answer(Settle, Fenced(epoch=2))
    assert not place.driver.rounds.is_standing_by


def test_an_answer_that_should_not_have_come_is_logged(place: Place) -> None:
    place.deliver_delta(GONE)
    place.context.answer(Settle, Error(code="internal", text="a mistake"))
    assert "message.refused" in place.logger.events()


def test_a_version_that_the_broker_does_not_store_is_made_again(place: Place) -> None:
    place.deliver_state()
    place.deliver_delta()
    place.context.answer(Upload, Error(code="internal", text="disk"))
    assert "round.abandoned" in place.logger.events()
    assert place.bytes_held == 24
    place.next_attempt()
    assert place.driver.is_busy


def test_a_version_that_is_too_large_for_the_broker_ends_the_outer_with_the_remedy(place: Place) -> None:
    place.deliver_state()
    place.deliver_delta()
    with pytest.raises(RefusedError, match="Raise that limit"):
        place.context.answer(Upload, Error(code="too-large", text="blob_bytes_max"))


# ------------------------------------------------------------------------------------------------------------ recovery


def test_a_listing_that_was_overtaken_by_a_commit_makes_nobody_go_back(place: Place) -> None:
    place.make_version()
    place.context.answer(Commit, Committed(fragment=0, version=1))
    place.context.answer(List, place.listing)
    assert place.context.fetched == []
    assert place.bytes_held == 72


def test_a_head_whose_state_is_put_off_ends_the_outer_after_some_attempts(place: Place) -> None:
    place.deliver_delta()
    for _ in range(FAILURES_MAX - 1):
        place.deliver_state(PUT_OFF)
        place.next_attempt()
    with pytest.raises(RefusedError, match="attempts failed"):
        place.deliver_state(PUT_OFF)


def test_a_head_whose_state_is_gone_by_two_listings_ends_the_outer_with_what_to_do(place: Place) -> None:
    """The first listing may have been of a tape that another outer has moved on meanwhile."""
    place.deliver_delta()
    place.deliver_state(GONE)
    place.next_attempt()
    with pytest.raises(StoreError, match=r"checkpoint of fragment 0, version 0 .* no such blob.*`isles export`"):
        place.deliver_state(GONE)


def test_a_listing_that_was_asked_for_before_the_loss_was_found_proves_nothing(place: Place) -> None:
    """A broker learns of damage by being asked for the blob; only then it lists another way around it."""
    place.context.clock.advance(LIST_SECONDS)
    place.driver.tick()
    place.deliver_state(GONE)
    place.deliver_delta()
    place.context.clock.advance(RETRY_SECONDS)
    place.context.answer(List, place.listing)
    assert not place.context.fetched, "nobody follows it, nor looks at once for what was just missed"
    place.look_again()
    with pytest.raises(StoreError, match="no such blob"):
        place.deliver_state(GONE)


def test_a_loss_that_a_later_listing_goes_around_ends_nothing(place: Place) -> None:
    place.deliver_delta()
    place.deliver_state(GONE)
    place.next_attempt()
    place.deliver_state(PUT_OFF)
    place.next_attempt()
    place.deliver_state()
    assert "state.recovered" in place.logger.events()


def test_a_listing_that_the_broker_cannot_read_ends_the_outer_with_its_words(place: Place) -> None:
    place.context.clock.advance(LIST_SECONDS)
    place.driver.tick()
    with pytest.raises(StoreError, match="cannot be merged any more: the entry of version 3"):
        place.context.answer(List, Error(code="damaged", text="the entry of version 3 of fragment 0 is damaged"))


def test_a_state_that_fails_without_a_row_to_merge_is_tried_again_at_the_next_look(place: Place) -> None:
    place.deliver_state(PUT_OFF)
    assert "recovery.failed" in place.logger.events()
    place.look_again()
    place.deliver_state()
    assert "state.recovered" in place.logger.events()


@pytest.mark.parametrize("state", [b"no payload at all, just bytes of somebody", encode("fp32", 2 * PARAMETERS)])
def test_a_state_that_is_not_what_was_committed_ends_the_outer_at_once(state: bytes, place: Place) -> None:
    with pytest.raises(RefusedError, match="fragment 0, version 0"):
        place.deliver_state(state)


def test_a_tape_that_cannot_be_read_is_tried_again(place: Place) -> None:
    place.deliver_state(PUT_OFF)
    place.context.clock.advance(2 * RETRY_SECONDS)
    place.driver.tick()
    head = place.listing.head.model_copy(update={"version": 1, "parameters": None, "parameters_digest": "5" * 64})
    place.context.answer(List, place.listing.model_copy(update={"head": head}))
    place.deliver_state()
    place.context.answer(AskHistory, Error(code="internal", text="a mistake"))
    [reason] = [fields["reason"] for _, event, fields in place.logger.records if event == "recovery.failed"][1:]
    assert "history of fragment 0 cannot be read: a mistake" in reason


# --------------------------------------------------------------------------------------------------------- checkpoints


def test_a_checkpoint_follows_the_commit_that_makes_it_due_and_rounds_go_on(make_place: Callable[..., Place]) -> None:
    place = make_place(checkpoint_versions=1)
    place.make_version()
    place.context.answer(Commit, Committed(fragment=0, version=1))
    assert place.context.asks(List) == 1
    for _ in range(3):
        assert place.context.asks(Upload) == 1
        place.context.answer(Upload, Stored(digest="0" * 64))
    checkpoint = place.context.answer(Checkpoint, Done())
    assert (checkpoint.version, checkpoint.epoch) == (1, 1)
    assert "checkpoint.stored" in place.logger.events()
    assert not place.driver.is_busy


def test_a_head_that_has_been_quiet_gets_a_checkpoint_as_nobody_may_be_able_to_join_without(place: Place) -> None:
    place.make_version()
    place.context.answer(Commit, Committed(fragment=0, version=1))
    place.context.answer(List, place.listing)
    for _ in range(int(IDLE_SECONDS / LIST_SECONDS) - 1):
        place.look_again()
    assert place.context.asks(Upload) == 0
    place.look_again()
    while place.context.asks(Upload):
        place.context.answer(Upload, Stored(digest="0" * 64))
    assert place.context.answer(Checkpoint, Done()).version == 1
    place.look_again()
    assert place.context.asks(Upload) == 0


@pytest.mark.parametrize(
    ("event", "head_version"),
    [(events.LeaseGranted(3), 2), (events.Rejoined(), 0)],
    ids=["another outer went on meanwhile", "the store was replaced by an older copy"],
)
def test_a_state_that_may_not_be_on_the_tape_any_more_is_not_checkpointed(
    event: events.Event, head_version: int, place: Place
) -> None:
    """The broker cannot tell whose state it is given: a wrong one would make the fragment unusable for ever."""
    place.make_version()
    place.context.answer(Commit, Committed(fragment=0, version=1))
    place.context.answer(List, place.listing)
    place.context.clock.advance(IDLE_SECONDS)
    place.driver.handle(event)
    head = place.listing.head.model_copy(update={"version": head_version})
    place.context.answer(List, place.listing.model_copy(update={"head": head, "pending": ()}))
    assert place.context.asks(Upload) == 0
    place.driver.stop()
    assert place.context.asks(Upload) == 0


def test_a_desk_that_is_told_to_stop_leaves_a_checkpoint_behind(place: Place) -> None:
    place.make_version()
    place.driver.stop()
    assert not place.driver.is_retired
    place.context.answer(Commit, Committed(fragment=0, version=1))
    assert place.driver.is_retired
    assert place.driver.is_busy
    while place.context.asks(Upload):
        place.context.answer(Upload, Stored(digest="0" * 64))
    place.context.answer(Checkpoint, Done())
    assert not place.driver.is_busy


def test_a_desk_that_has_done_nothing_stops_at_once(place: Place) -> None:
    place.driver.stop()
    assert not place.driver.is_busy
    assert place.driver.rounds.is_standing_by


def test_a_desk_that_loses_its_lease_while_it_stops_drops_its_checkpoint(place: Place) -> None:
    place.make_version()
    place.context.answer(Commit, Committed(fragment=0, version=1))
    place.driver.stop()
    assert place.driver.is_busy
    place.driver.handle(events.LeaseLost())
    assert not place.driver.is_busy
    place.context.answer(Upload, Stored(digest="0" * 64))
    assert place.context.asks(Upload) == place.context.asks(Checkpoint) == 0
