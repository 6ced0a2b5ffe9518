"""Tests for the fragment driver, using a fake I/O context."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from isles.outer.drivers.context import SharedResources, Unavailable
from isles.outer.drivers.fragment import FAILURES_MAX, IDLE_SECONDS, FragmentDriver
from isles.outer.drivers.state_cache import StateCache
from isles.outer.merge.nesterov import parameters_digest
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.rounds import events
from isles.outer.rounds.state_machine import RETRY_SECONDS
from isles.outer.screening.payload_cache import Payload, PayloadCache
from isles.outer.settings import CHECKPOINT_VERSIONS_MAX, OuterSettings
from isles.proto.codec import encode
from isles.proto.errors import RefusedError, StoreError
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
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings

SYNC = SyncSettings(num_fragments=1, merge_rule="mean", codec_up="fp32", grace_max_seconds=0.0)
PARAMETERS = np.ones(6, np.float32)
STATE = encode("fp32", PARAMETERS)
DELTA = encode("fp32", np.full(6, 0.5, np.float32))
GONE = Unavailable("not-found", "no such blob")
DEFERRED = Unavailable("internal", "not now")
FAR_AWAY = CHECKPOINT_VERSIONS_MAX
LIST_SECONDS = OuterSettings().list_seconds


class DriverHarness:
    """A driver with its lease and one row. Its head is version 0, which is also the newest checkpoint."""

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
        """Run a round up to COMMIT, and leave that unanswered."""
        self.deliver_state()
        self.deliver_delta()
        self.context.answer(Upload, Stored(digest="0" * 64))
        [commit] = [message for message, _, _ in self.context.asked if isinstance(message, Commit)]
        return commit

    def next_attempt(self) -> None:
        self.context.clock.advance(RETRY_SECONDS)
        self.context.answer(List, self.listing)
        self.driver.tick()

    def poll_again(self) -> None:
        self.context.clock.advance(LIST_SECONDS)
        self.driver.tick()
        self.context.answer(List, self.listing)

    @property
    def bytes_held(self) -> int:
        return self.states.bytes_in_memory


@pytest.fixture
def make_harness(
    context: Any,
    make_listing: Callable[..., Listing],
    make_contribution: Callable[..., Contribution],
    make_learner: Callable[..., LearnerInfo],
) -> Callable[..., DriverHarness]:
    def make(checkpoint_versions: int = FAR_AWAY, payload_cache_bytes: int = 1 << 20) -> DriverHarness:
        row = make_contribution("a", codec="fp32")
        listing = make_listing([row], [make_learner("a")], parameters_digest=parameters_digest(PARAMETERS))
        return DriverHarness(
            listing.model_copy(update={"checkpoint": listing.head}), context, checkpoint_versions, payload_cache_bytes
        )

    return make


@pytest.fixture
def harness(make_harness: Callable[..., DriverHarness]) -> DriverHarness:
    return make_harness()


def test_only_the_update_is_uploaded_before_the_commit(harness: DriverHarness) -> None:
    harness.deliver_state()
    harness.deliver_delta()
    assert harness.context.asks(Upload) == 1
    assert harness.context.asks(Commit) == 0
    harness.context.answer(Upload, Stored(digest="0" * 64))
    commit = harness.context.answer(Commit, Committed(fragment=0, version=1))
    assert commit.optimizer_digest is not None
    assert "round.merged" in harness.logger.events()
    assert harness.context.asks(List) == 1
    assert harness.context.asks(Upload) == 0


def test_the_state_is_recovered_while_rows_are_still_awaited(
    harness: DriverHarness, make_listing: Callable[..., Listing]
) -> None:
    assert harness.context.is_fetching(harness.listing.head.parameters.digest)  # type: ignore[union-attr]
    harness.deliver_state()
    assert harness.logger.events() == ["round.opened", "state.recovered"]
    harness.deliver_delta()
    assert harness.context.asks(Upload) == 1


def test_the_next_merge_starts_from_the_state_that_was_committed(harness: DriverHarness) -> None:
    commit = harness.make_version()
    harness.context.answer(Commit, Committed(fragment=0, version=1))
    head = harness.listing.head.model_copy(
        update={
            "version": 1,
            "parameters": None,
            "parameters_digest": commit.parameters_digest,
            "optimizer_digest": commit.optimizer_digest,
        }
    )
    row = harness.row.model_copy(
        update={"id": harness.row.id._replace(number=2), "blob": BlobRef(digest="7" * 64, size_bytes=9)}
    )
    harness.context.answer(List, harness.listing.model_copy(update={"head": head, "pending": (row,)}))
    assert [blob.digest for blob, _ in harness.context.fetched] == ["7" * 64]
    harness.context.deliver(DELTA)
    assert harness.context.asks(Upload) == 1
    assert harness.bytes_held == 2 * 72


def test_a_payload_that_did_not_fit_is_fetched_again_for_the_merge(make_harness: Callable[..., DriverHarness]) -> None:
    harness = make_harness(payload_cache_bytes=0)
    harness.deliver_state()
    harness.deliver_delta()
    assert harness.context.asks(Upload) == 0
    harness.deliver_delta()
    assert harness.context.asks(Upload) == 1


@pytest.mark.parametrize("again", [GONE, b"not a payload any more, whatever its digest may say"])
def test_a_payload_lost_before_the_merge_is_rejected(
    again: Payload | Unavailable, make_harness: Callable[..., DriverHarness]
) -> None:
    harness = make_harness(payload_cache_bytes=0)
    harness.deliver_state()
    harness.deliver_delta()
    harness.deliver_delta(again)
    assert harness.logger.events()[-1] == "round.abandoned"
    harness.context.answer(List, harness.listing)
    assert harness.context.asks(Settle) == 1


def test_a_payload_deferred_before_the_merge_is_not_rejected(
    make_harness: Callable[..., DriverHarness],
) -> None:
    harness = make_harness(payload_cache_bytes=0)
    harness.deliver_state()
    harness.deliver_delta()
    harness.deliver_delta(DEFERRED)
    assert harness.logger.events()[-1] == "round.abandoned"
    harness.next_attempt()
    assert harness.context.asks(Settle) == 0
    harness.deliver_delta()
    assert harness.context.asks(Upload) == 1


def test_a_missing_payload_is_rejected_and_a_deferred_one_retried(harness: DriverHarness) -> None:
    harness.deliver_delta(DEFERRED)
    assert harness.context.asks(Settle) == 0
    harness.poll_again()
    harness.deliver_delta(GONE)
    assert harness.context.asks(Settle) == 1


def test_lease_loss_drops_a_pending_screening(harness: DriverHarness) -> None:
    harness.deliver_state()
    harness.driver.handle(events.LeaseLost())
    harness.deliver_delta()
    assert harness.context.fetched == []
    assert harness.context.asks(Upload) == 0
    assert harness.resources.payloads.bytes_held == 0
    assert harness.resources.screenings.num_started == 0


def test_lease_loss_drops_a_pending_merge(harness: DriverHarness) -> None:
    harness.deliver_delta()
    harness.driver.handle(events.LeaseLost())
    harness.deliver_state()
    assert harness.context.asks(Upload) == 0
    assert harness.bytes_held == 0
    assert harness.resources.recoveries.num_started == harness.resources.merges.num_started == 0


def test_lease_loss_frees_an_uncommitted_version(harness: DriverHarness) -> None:
    harness.make_version()
    assert harness.bytes_held == 24 + 72
    harness.driver.handle(events.LeaseLost())
    assert harness.bytes_held == 24
    harness.context.answer(Commit, Committed(fragment=0, version=1))
    assert harness.bytes_held == 24


def test_a_stale_commit_frees_its_version(harness: DriverHarness) -> None:
    harness.make_version()
    harness.context.answer(Commit, Stale(fragment=0, head=1, reason="the head is 1"))
    assert harness.bytes_held == 24
    assert "round.abandoned" in harness.logger.events()


def test_a_reply_for_an_old_lease_is_ignored(harness: DriverHarness) -> None:
    harness.deliver_delta(GONE)
    harness.driver.handle(events.LeaseGranted(2))
    harness.context.answer(Settle, Fenced(epoch=2))
    assert not harness.driver.rounds.is_standing_by


def test_an_unexpected_reply_is_logged(harness: DriverHarness) -> None:
    harness.deliver_delta(GONE)
    harness.context.answer(Settle, Error(code="internal", text="a mistake"))
    assert "message.refused" in harness.logger.events()


def test_a_failed_upload_repeats_the_round(harness: DriverHarness) -> None:
    harness.deliver_state()
    harness.deliver_delta()
    harness.context.answer(Upload, Error(code="internal", text="disk"))
    assert "round.abandoned" in harness.logger.events()
    assert harness.bytes_held == 24
    harness.next_attempt()
    assert harness.driver.is_busy


def test_an_oversized_version_stops_the_outer_with_a_remedy(harness: DriverHarness) -> None:
    harness.deliver_state()
    harness.deliver_delta()
    with pytest.raises(RefusedError, match="Raise that limit"):
        harness.context.answer(Upload, Error(code="too-large", text="blob_bytes_max"))


# ------------------------------------------------------------------------------------------------------------ recovery


def test_an_outdated_listing_is_ignored(harness: DriverHarness) -> None:
    harness.make_version()
    harness.context.answer(Commit, Committed(fragment=0, version=1))
    harness.context.answer(List, harness.listing)
    assert harness.context.fetched == []
    assert harness.bytes_held == 72


def test_an_unavailable_state_stops_the_outer_after_retries(harness: DriverHarness) -> None:
    harness.deliver_delta()
    for _ in range(FAILURES_MAX - 1):
        harness.deliver_state(DEFERRED)
        harness.next_attempt()
    with pytest.raises(RefusedError, match="attempts failed"):
        harness.deliver_state(DEFERRED)


def test_a_state_missing_in_two_listings_stops_the_outer(harness: DriverHarness) -> None:
    """Another outer may have advanced the history since the first listing."""
    harness.deliver_delta()
    harness.deliver_state(GONE)
    harness.next_attempt()
    with pytest.raises(StoreError, match=r"checkpoint of fragment 0, version 0 .* no such blob.*`isles export`"):
        harness.deliver_state(GONE)


def test_a_listing_requested_before_the_loss_does_not_count(harness: DriverHarness) -> None:
    """A broker finds damage only when the blob is requested. Only later listings avoid that blob."""
    harness.context.clock.advance(LIST_SECONDS)
    harness.driver.tick()
    harness.deliver_state(GONE)
    harness.deliver_delta()
    harness.context.clock.advance(RETRY_SECONDS)
    harness.context.answer(List, harness.listing)
    assert not harness.context.fetched, "the old listing triggers no fetch"
    harness.poll_again()
    with pytest.raises(StoreError, match="no such blob"):
        harness.deliver_state(GONE)


def test_recovery_succeeds_after_a_transient_loss(harness: DriverHarness) -> None:
    harness.deliver_delta()
    harness.deliver_state(GONE)
    harness.next_attempt()
    harness.deliver_state(DEFERRED)
    harness.next_attempt()
    harness.deliver_state()
    assert "state.recovered" in harness.logger.events()


def test_a_damaged_listing_stops_the_outer(harness: DriverHarness) -> None:
    harness.context.clock.advance(LIST_SECONDS)
    harness.driver.tick()
    with pytest.raises(StoreError, match="cannot be merged any more: the entry of version 3"):
        harness.context.answer(List, Error(code="damaged", text="the entry of version 3 of fragment 0 is damaged"))


def test_a_failed_recovery_is_retried_at_the_next_poll(harness: DriverHarness) -> None:
    harness.deliver_state(DEFERRED)
    assert "recovery.failed" in harness.logger.events()
    harness.poll_again()
    harness.deliver_state()
    assert "state.recovered" in harness.logger.events()


@pytest.mark.parametrize("state", [b"no payload at all, just bytes of somebody", encode("fp32", 2 * PARAMETERS)])
def test_a_corrupt_state_stops_the_outer_at_once(state: bytes, harness: DriverHarness) -> None:
    with pytest.raises(RefusedError, match="fragment 0, version 0"):
        harness.deliver_state(state)


def test_a_failed_history_read_is_retried(harness: DriverHarness) -> None:
    harness.deliver_state(DEFERRED)
    harness.context.clock.advance(2 * RETRY_SECONDS)
    harness.driver.tick()
    head = harness.listing.head.model_copy(update={"version": 1, "parameters": None, "parameters_digest": "5" * 64})
    harness.context.answer(List, harness.listing.model_copy(update={"head": head}))
    harness.deliver_state()
    harness.context.answer(AskHistory, Error(code="internal", text="a mistake"))
    [reason] = [fields["reason"] for _, event, fields in harness.logger.records if event == "recovery.failed"][1:]
    assert "history of fragment 0 cannot be read: a mistake" in reason


# --------------------------------------------------------------------------------------------------------- checkpoints


def test_a_due_checkpoint_follows_the_commit_without_blocking_rounds(
    make_harness: Callable[..., DriverHarness],
) -> None:
    harness = make_harness(checkpoint_versions=1)
    harness.make_version()
    harness.context.answer(Commit, Committed(fragment=0, version=1))
    assert harness.context.asks(List) == 1
    for _ in range(3):
        assert harness.context.asks(Upload) == 1
        harness.context.answer(Upload, Stored(digest="0" * 64))
    checkpoint = harness.context.answer(Checkpoint, Done())
    assert (checkpoint.version, checkpoint.epoch) == (1, 1)
    assert "checkpoint.stored" in harness.logger.events()
    assert not harness.driver.is_busy


def test_an_idle_head_gets_a_checkpoint(harness: DriverHarness) -> None:
    harness.make_version()
    harness.context.answer(Commit, Committed(fragment=0, version=1))
    harness.context.answer(List, harness.listing)
    for _ in range(int(IDLE_SECONDS / LIST_SECONDS) - 1):
        harness.poll_again()
    assert harness.context.asks(Upload) == 0
    harness.poll_again()
    while harness.context.asks(Upload):
        harness.context.answer(Upload, Stored(digest="0" * 64))
    assert harness.context.answer(Checkpoint, Done()).version == 1
    harness.poll_again()
    assert harness.context.asks(Upload) == 0


@pytest.mark.parametrize(
    ("event", "head_version"),
    [(events.LeaseGranted(3), 2), (events.Rejoined(), 0)],
    ids=["another outer went on meanwhile", "the store was replaced by an older copy"],
)
def test_a_possibly_diverged_state_is_not_checkpointed(
    event: events.Event, head_version: int, harness: DriverHarness
) -> None:
    """The broker cannot verify a checkpoint, and a wrong one would make the fragment unusable."""
    harness.make_version()
    harness.context.answer(Commit, Committed(fragment=0, version=1))
    harness.context.answer(List, harness.listing)
    harness.context.clock.advance(IDLE_SECONDS)
    harness.driver.handle(event)
    head = harness.listing.head.model_copy(update={"version": head_version})
    harness.context.answer(List, harness.listing.model_copy(update={"head": head, "pending": ()}))
    assert harness.context.asks(Upload) == 0
    harness.driver.stop()
    assert harness.context.asks(Upload) == 0


def test_stop_writes_a_checkpoint(harness: DriverHarness) -> None:
    harness.make_version()
    harness.driver.stop()
    assert not harness.driver.is_retired
    harness.context.answer(Commit, Committed(fragment=0, version=1))
    assert harness.driver.is_retired
    assert harness.driver.is_busy
    while harness.context.asks(Upload):
        harness.context.answer(Upload, Stored(digest="0" * 64))
    harness.context.answer(Checkpoint, Done())
    assert not harness.driver.is_busy


def test_an_idle_driver_stops_at_once(harness: DriverHarness) -> None:
    harness.driver.stop()
    assert not harness.driver.is_busy
    assert harness.driver.rounds.is_standing_by


def test_lease_loss_during_stop_drops_the_checkpoint(harness: DriverHarness) -> None:
    harness.make_version()
    harness.context.answer(Commit, Committed(fragment=0, version=1))
    harness.driver.stop()
    assert harness.driver.is_busy
    harness.driver.handle(events.LeaseLost())
    assert not harness.driver.is_busy
    harness.context.answer(Upload, Stored(digest="0" * 64))
    assert harness.context.asks(Upload) == harness.context.asks(Checkpoint) == 0


def test_the_rounds_get_a_sketch_of_each_new_momentum(harness: DriverHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    handle, seen = harness.driver.rounds.handle, []
    monkeypatch.setattr(harness.driver.rounds, "handle", lambda event, now: seen.append(event) or handle(event, now))
    harness.make_version()
    [merged] = [event for event in seen if isinstance(event, events.Merged)]
    assert np.frombuffer(merged.momentum_sketch, "<f4").tolist() == 6 * [0.5]
