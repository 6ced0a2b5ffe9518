"""Checkpoints, retention and update chains."""

from collections.abc import Callable

import pytest

from isles.brokers.core import ledger
from isles.brokers.core.retention import newest_checkpoint
from isles.brokers.core.rollback_points import all_points, put_points
from isles.brokers.routing.rollback import roll_back
from isles.ops.admin import store_copy
from isles.ops.audit.lost_blobs import needed_to_resume
from isles.proto.messages import (
    AskHistory,
    AskStatus,
    AskVersion,
    Checkpoint,
    Commit,
    Committed,
    Contribution,
    Done,
    Error,
    Fenced,
    History,
    Init,
    Initialised,
    Lease,
    Leased,
    List,
    Listing,
    Message,
    Offer,
    Status,
    Stored,
    Upload,
    VersionInfo,
    VersionReply,
)
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import RunRecord
from support.broker_harness import BrokerHarness, FakeClient, blob_of

Make = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]
Merge = Callable[..., object]
MakeCommit = Callable[..., Commit]
MakeCheckpoint = Callable[..., Message]


Advance = Callable[[int, int], None]


def update_chain(worker: FakeClient, base: int | None) -> tuple[int | None, int]:
    """Return the start and the length of the update chain from `base` to the head."""
    reply = worker.ask(AskVersion(fragment=0, base_version=base))
    assert isinstance(reply, VersionReply)
    begin = base if reply.snapshot is None else reply.snapshot.version
    assert reply.head.version == (begin or 0) + len(reply.updates)
    return begin, len(reply.updates)


def is_cut_off(outer: FakeClient) -> bool:
    """Return whether the listing reports that no intact update chain leads to the head."""
    listing = outer.ask(List(fragment=0))
    assert isinstance(listing, Listing)
    return listing.is_cut_off


def kept(broker: BrokerHarness, num: int) -> list[int]:
    """Return the versions whose updates are in the store."""
    broker.advance(broker.settings.flush_seconds)
    return [number for number in range(1, num + 1) if blob_of(update(number)).digest in broker.blobs.blobs]


def update(number: int) -> bytes:
    return f"update {number} ".encode()


def parameters(number: int) -> bytes:
    return f"parameters of version {number} ".encode()


# -------------------------------------------------------------------------------------------------------- checkpoints


def test_a_new_outer_starts_from_the_checkpoint(
    broker: BrokerHarness, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 3)
    before = outer.ask(List(fragment=0))
    assert isinstance(before, Listing)
    assert before.checkpoint is not None
    assert (before.checkpoint.version, before.head.version) == (0, 3)
    assert isinstance(checkpoint(outer, 2), Done)
    assert broker.events()[-1] == "version.checkpointed"
    after = outer.ask(List(fragment=0))
    assert isinstance(after, Listing)
    assert after.checkpoint is not None
    assert after.checkpoint.version == 2
    assert after.checkpoint.parameters == blob_of(parameters(2))
    assert after.checkpoint.momentum == blob_of(b"momentum of " + parameters(2))
    assert (after.checkpoint.remainder, after.checkpoint.recipe) == (None, None)
    assert after.checkpoint.optimizer_digest == "3" * 64
    assert outer.fetch(blob_of(parameters(2))) == parameters(2)


def test_a_repeated_checkpoint_changes_nothing(
    broker: BrokerHarness, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 1)
    assert isinstance(checkpoint(outer, 1), Done)
    num_logs = len(broker.logs)
    assert isinstance(checkpoint(outer, 1), Done)
    assert isinstance(checkpoint(outer, 1, state=b"the same values in other bytes"), Done)
    assert len(broker.logs) == num_logs
    info = broker.index.version(0, 1)
    assert info is not None
    assert info.parameters == blob_of(parameters(1))


def test_a_checkpoint_of_an_old_epoch_is_fenced(
    broker: BrokerHarness, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 1)
    second = broker.client("outer", "outer-2")
    second.join()
    broker.advance(broker.settings.outer_lease_seconds)
    second.ask(Lease(fragments=(0, 1)))
    answer = checkpoint(outer, 1)
    assert isinstance(answer, Fenced)
    assert answer.epoch == 2
    assert isinstance(checkpoint(second, 1, epoch=2), Done)


def test_a_checkpoint_of_a_missing_version_or_blob_is_refused(
    outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 1)
    for version, word in ((2, "no version 2, only 1"), (1, "not in the store")):
        unknown = Checkpoint(fragment=0, epoch=1, version=version, parameters=blob_of(b"never sent"))
        answer = outer.ask(unknown)
        assert isinstance(answer, Error)
        assert answer.code == "not-found"
        assert word in answer.text
    longer = blob_of(update(1)).model_copy(update={"size_bytes": 10_000})
    answer = outer.ask(Checkpoint(fragment=0, epoch=1, version=1, parameters=longer))
    assert isinstance(answer, Error)
    assert "not 10000" in answer.text
    unleased = outer.ask(Checkpoint(fragment=0, epoch=9, version=1, parameters=blob_of(update(1))))
    assert isinstance(unleased, Error)
    assert unleased.code == "broken-rule"


def test_a_checkpoint_of_a_pruned_version_is_refused(
    outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 5)
    checkpoint(outer, 2)
    answer = checkpoint(outer, 1)
    assert isinstance(answer, Error)
    assert "a later checkpoint covers it" in answer.text


def test_a_checkpoint_survives_a_restart(
    broker: BrokerHarness, outer: FakeClient, worker: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 2)
    checkpoint(outer, 1)
    broker.restart()
    worker.join()
    assert update_chain(worker, None) == (1, 1)


def test_a_commit_needs_a_checkpoint_when_the_update_chain_is_full(
    outer: FakeClient,
    advance: Advance,
    offered: Make,
    merge: Merge,
    checkpoint: MakeCheckpoint,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ledger, "UPDATES_MAX", 2)
    advance(0, 2)
    contribution = offered(2)
    answer = merge(outer, [contribution], base=2)
    assert isinstance(answer, Error)
    assert "CHECKPOINT one first" in answer.text
    checkpoint(outer, 1)
    assert isinstance(merge(outer, [contribution], base=2), Committed)


# ---------------------------------------------------------------------------------------------------------- retention


def test_versions_are_kept_until_an_old_enough_checkpoint_covers_them(
    broker: BrokerHarness,
    worker: FakeClient,
    outer: FakeClient,
    advance: Advance,
    checkpoint: MakeCheckpoint,
    payload: Payload,
) -> None:
    advance(0, 5)
    assert kept(broker, 5) == [1, 2, 3, 4, 5], "no checkpoint but version 0"
    checkpoint(outer, 4)
    assert kept(broker, 5) == [1, 2, 3, 4, 5], "version 4 is not versions_kept = 3 old"
    advance(5, 7)
    assert kept(broker, 7) == [4, 5, 6, 7]
    consumed = [number for number in range(7) if blob_of(payload(worker, number)).digest in broker.blobs.blobs]
    assert consumed == [3, 4, 5, 6], "the contributions in them, too"
    advance(7, 9)
    assert kept(broker, 9) == [4, 5, 6, 7, 8, 9], "there is no later checkpoint"
    checkpoint(outer, 6)
    assert kept(broker, 9) == [6, 7, 8, 9]
    assert blob_of(parameters(4)).digest in broker.blobs.blobs, "it is a rollback point"
    put_points(broker.index, [])
    assert kept(broker, 9) == [6, 7, 8, 9]
    assert blob_of(parameters(4)).digest not in broker.blobs.blobs
    assert blob_of(parameters(6)).digest in broker.blobs.blobs


def test_a_lower_retention_limit_prunes_at_the_start(
    broker: BrokerHarness, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    state = broker.router.state
    few, state.settings = state.settings, state.settings.model_copy(update={"versions_kept": 100})
    advance(0, 7)
    checkpoint(outer, 4)
    assert kept(broker, 7) == [1, 2, 3, 4, 5, 6, 7]
    state.settings = few
    with broker.index.transaction():
        broker.router.prune()
    assert kept(broker, 7) == [4, 5, 6, 7]


def test_pruning_keeps_version_0_and_all_metadata(
    outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 6)
    checkpoint(outer, 3)
    answer = outer.ask(AskHistory(fragment=0))
    assert isinstance(answer, History)
    assert [info.version for info in answer.versions] == list(range(7))
    assert all(info.recipe is not None and info.recipe.ingredients for info in answer.versions[1:])
    assert [info.update is not None for info in answer.versions] == [False] * 3 + [True] * 4
    assert [info.parameters is not None for info in answer.versions] == [True, False, False, True] + [False] * 3


def test_a_damaged_checkpoint_allows_no_pruning(
    broker: BrokerHarness, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 4)
    checkpoint(outer, 2)
    broker.blobs.blobs[blob_of(parameters(2)).digest] = b"rotten"
    assert isinstance(outer.fetch(blob_of(parameters(2))), Error)
    advance(4, 6)
    assert kept(broker, 6) == [1, 2, 3, 4, 5, 6]
    listing = outer.ask(List(fragment=0))
    assert isinstance(listing, Listing)
    assert listing.checkpoint is not None
    assert listing.checkpoint.version == 0
    assert isinstance(checkpoint(outer, 2, state=b"made again"), Done)
    assert kept(broker, 6) == [2, 3, 4, 5, 6]
    assert blob_of(parameters(2)).digest not in broker.blobs.blobs


def test_version_0_does_not_replace_a_damaged_checkpoint_after_pruning(
    broker: BrokerHarness, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    """An outer that started from version 0 would report a pruned payload as damaged."""
    advance(0, 4)
    checkpoint(outer, 2)
    advance(4, 6)
    assert kept(broker, 6) == [2, 3, 4, 5, 6]
    broker.blobs.blobs[blob_of(parameters(2)).digest] = b"rotten"
    assert isinstance(outer.fetch(blob_of(parameters(2))), Error)
    listing = outer.ask(List(fragment=0))
    assert isinstance(listing, Listing)
    assert listing.checkpoint is not None
    assert listing.checkpoint.version == 2


def test_an_unreferenced_blob_is_deleted_after_a_delay(
    broker: BrokerHarness, outer: FakeClient, advance: Advance
) -> None:
    outer.send(Upload(blob=blob_of(b"spare")), b"spare")
    advance(0, 1)
    broker.advance(broker.settings.flush_seconds)
    assert blob_of(b"spare").digest in broker.blobs.blobs, "a message may still refer to it"
    broker.advance(broker.settings.unused_blob_seconds)
    assert blob_of(b"spare").digest not in broker.blobs.blobs
    assert blob_of(update(1)).digest in broker.blobs.blobs


@pytest.mark.parametrize("jump", [86_400.0, -86_400.0])
def test_a_clock_jump_does_not_expire_a_fresh_blob(broker: BrokerHarness, outer: FakeClient, jump: float) -> None:
    outer.send(Upload(blob=blob_of(b"spare")), b"spare")
    broker.unix_at_zero += jump
    broker.advance(broker.settings.flush_seconds)
    broker.advance(broker.settings.unused_blob_seconds - 1 - broker.settings.flush_seconds)
    assert blob_of(b"spare").digest in broker.blobs.blobs
    outer.join()
    assert isinstance(outer.ask(Upload(blob=blob_of(b"spare"))), Stored)
    broker.advance(broker.settings.unused_blob_seconds - 1)
    assert blob_of(b"spare").digest in broker.blobs.blobs, "a repeated upload renews the delay"
    broker.advance(broker.settings.unused_blob_seconds)
    assert blob_of(b"spare").digest not in broker.blobs.blobs


def test_a_stored_blob_is_not_sent_twice(outer: FakeClient) -> None:
    assert isinstance(outer.send(Upload(blob=blob_of(b"once")), b"once"), Stored)
    assert isinstance(outer.ask(Upload(blob=blob_of(b"once"))), Stored)


# ------------------------------------------------------------------------------------------------------- update chains


def test_updates_are_sent_while_smaller_than_a_snapshot(worker: FakeClient, advance: Advance) -> None:
    advance(0, 3)
    reply = worker.ask(AskVersion(fragment=0, base_version=1))
    assert isinstance(reply, VersionReply)
    assert reply.snapshot is None
    assert reply.updates == (blob_of(update(2)), blob_of(update(3)))
    assert worker.fetch(reply.updates[1]) == update(3)


def test_a_joiner_starts_from_the_newest_checkpoint(
    worker: FakeClient, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 2)
    assert update_chain(worker, None) == (0, 2)
    for version in (1, 2):
        checkpoint(outer, version)
    advance(2, 5)
    assert update_chain(worker, None) == (2, 3)
    checkpoint(outer, 5)
    reply = worker.ask(AskVersion(fragment=0))
    assert isinstance(reply, VersionReply)
    assert reply.snapshot is not None
    assert (reply.snapshot.version, reply.snapshot.parameters, reply.updates) == (5, blob_of(parameters(5)), ())


def test_a_checkpoint_from_before_a_rollback_does_not_replace_a_damaged_one(broker, outer, advance, checkpoint):
    advance(0, 2)
    checkpoint(outer, 2)
    index, record = broker.router.state.index, broker.router.state.record
    roll_back(index, record, all_points(index, record)[0], unix=0)
    restored = index.head(0)
    damaged = {restored.parameters.digest}
    assert newest_checkpoint(index, 0, restored.version, damaged).version == restored.version == 3
    assert needed_to_resume(index, damaged) == damaged


def test_a_learner_behind_retention_gets_a_checkpoint(
    worker: FakeClient, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 7)
    checkpoint(outer, 3, state=b"large parameters " * 50)
    assert update_chain(worker, 1) == (3, 4)
    assert update_chain(worker, 2) == (2, 5)


def test_a_snapshot_replaces_a_larger_update_chain(
    worker: FakeClient, outer: FakeClient, offered: Make, commit_of: MakeCommit, checkpoint: MakeCheckpoint
) -> None:
    data = b"an update as large as the parameters" * 100
    outer.send(Upload(blob=blob_of(data)), data)
    assert isinstance(outer.ask(commit_of([offered(0)], update=data)), Committed)
    assert update_chain(worker, 0) == (0, 1)
    checkpoint(outer, 1)
    assert update_chain(worker, 0) == (1, 0)


def test_a_learner_at_the_head_gets_only_its_row(worker: FakeClient, offered: Make) -> None:
    contribution = offered(0)
    reply = worker.ask(AskVersion(fragment=0, base_version=0))
    assert isinstance(reply, VersionReply)
    assert (reply.snapshot, reply.updates) == (None, ())
    assert reply.row is not None
    assert reply.row.id == contribution.id


def test_an_unknown_base_version_is_refused(worker: FakeClient) -> None:
    answer = worker.ask(AskVersion(fragment=0, base_version=7))
    assert isinstance(answer, Error)
    assert "replaced by an older one" in answer.text


def test_a_damaged_update_is_bypassed_and_repaired_by_an_upload(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 2)
    checkpoint(outer, 2)
    damaged = blob_of(update(2))
    broker.blobs.blobs[damaged.digest] = b"rotten!!!"
    assert isinstance(worker.fetch(damaged), Error)
    assert update_chain(worker, 1) == (2, 0)
    assert isinstance(outer.send(Upload(blob=damaged), update(2)), Stored)
    assert update_chain(worker, 1) == (1, 1)
    assert worker.fetch(damaged) == update(2)


def test_a_damaged_checkpoint_falls_back_to_an_older_one(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, advance: Advance, checkpoint: MakeCheckpoint
) -> None:
    advance(0, 3)
    checkpoint(outer, 2)
    broker.blobs.blobs[blob_of(parameters(2)).digest] = b"rotten"
    assert isinstance(worker.fetch(blob_of(parameters(2))), Error)
    assert update_chain(worker, None) == (0, 3)
    assert not is_cut_off(outer)


def test_a_broken_update_chain_is_reported_to_learner_and_outer(
    broker: BrokerHarness, worker: FakeClient, outer: FakeClient, advance: Advance
) -> None:
    advance(0, 2)
    broker.blobs.blobs[blob_of(update(2)).digest] = b"rotten"
    assert not is_cut_off(outer)
    assert isinstance(worker.fetch(blob_of(update(2))), Error)
    assert is_cut_off(outer)
    answer = worker.ask(AskVersion(fragment=0))
    assert isinstance(answer, Error)
    assert "no intact update chain" in answer.text
    assert update_chain(worker, 2) == (2, 0)


# ------------------------------------------------------------------------------------------------------------- buffers


def test_a_buffer_fragment_is_merged_but_excluded_from_the_token_mean(
    empty_broker: BrokerHarness, record: RunRecord, contribute: Make, payload: Payload, commit_of: MakeCommit
) -> None:
    specs = [*Manifest.from_text(record.manifest).tensors, TensorSpec("c", (2,), "float32", "buffer_average")]
    manifest = Manifest.build(specs, {}, 2)
    changes = {"manifest_digest": manifest.digest, "manifest": manifest.to_text()}
    worker, outer = empty_broker.client("worker", "us-1"), empty_broker.client("outer", "outer-1")
    for client in (worker, outer):
        client.join()
    worker.send(Upload(blob=blob_of(b"zero")), b"zero")
    first = VersionInfo(fragment=0, version=0, parameters_digest="0" * 64, parameters=blob_of(b"zero"))
    infos = tuple(first.model_copy(update={"fragment": fragment}) for fragment in range(3))
    with_buffers = record.model_copy(update=changes)
    assert isinstance(worker.ask(Init(run_record=with_buffers, versions=infos[:2])), Error)
    assert isinstance(worker.ask(Init(run_record=with_buffers, versions=infos)), Initialised)
    leased = outer.ask(Lease(fragments=(0, 1, 2, 3)))
    assert isinstance(leased, Leased)
    assert set(leased.epochs) == {0, 1, 2}
    outer.send(Upload(blob=blob_of(b"update")), b"update")
    for fragment in (0, 2):
        contribution = contribute(worker, 0, fragment=fragment)
        worker.send(Offer(contribution=contribution), payload(worker, 0))
        commit = commit_of([contribution], fragment=fragment, commit_id=f"{fragment:016x}")
        assert isinstance(outer.ask(commit), Committed)
    status = empty_broker.client("operator", "me").ask(AskStatus())
    assert isinstance(status, Status)
    assert [info.version for info in status.fragments] == [1, 0, 1]
    assert (status.totals.tokens_merged, status.progress) == (50.0, 0.05), "the mean over fragments 0 and 1"
    assert store_copy._count_rounds(empty_broker.index) == status.totals.rounds_committed == 1
