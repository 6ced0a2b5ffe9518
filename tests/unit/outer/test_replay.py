"""Tests for bit-exact replay and the detection of altered history."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.outer.merge.nesterov import FragmentState, make_version, optimizer_digest, parameters_digest
from isles.outer.replay import ATTEMPTS_MAX, Difference, Kind, Replay, Replayed, find_replay_range
from isles.proto.codec import decode, encode
from isles.proto.errors import PayloadError, RemoteDataError, UsageError
from isles.proto.messages import Averages, BlobRef, MergeInput, MergeRecord, VersionInfo
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.digests import digest_of

NUM_VALUES = 300
FASTER = "the run prunes versions faster than this machine replays them. Stop the run or raise broker.versions_kept"
OLD = SyncSettings(num_fragments=1, codec_up="fp32", codec_down="int8", merge_rule="mean", outer_momentum=0.0)
NEW = SyncSettings(num_fragments=1, codec_up="int4", codec_down="int4", merge_rule="mean", outer_momentum=0.9)
MANIFEST = Manifest.build([TensorSpec("only", (NUM_VALUES,), "float32", "parameter")], {}, 1)
RECORD = RunRecord(
    run="demo",
    seed=1,
    sync=NEW,
    past_sync=(OLD,),
    budget=Budget(rounds=10),
    manifest_digest=MANIFEST.digest,
    manifest=MANIFEST.to_text(),
)


@dataclass
class MemoryHistory:
    """An in-memory version history that tests may alter."""

    infos: list[VersionInfo] = field(default_factory=list)
    blobs: dict[str, bytes] = field(default_factory=dict)
    on_read: Callable[[], None] = lambda: None

    def versions(self, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        return [info for info in self.infos if info.fragment == fragment and info.version >= first][:num_max]

    def read(self, blob: BlobRef, *, bytes_max: int) -> bytes:
        self.on_read()
        payload = self.blobs.get(blob.digest)
        if payload is None:
            raise PayloadError(f"blob {blob.digest[:12]} is not in the store")
        if digest_of(payload) != blob.digest:
            raise PayloadError(f"blob {blob.digest[:12]} is damaged")
        assert len(payload) <= bytes_max
        return payload

    def put(self, payload: bytes) -> BlobRef:
        digest = digest_of(payload)
        self.blobs[digest] = payload
        return BlobRef(digest=digest, size_bytes=len(payload))

    def put_state(self, info: VersionInfo, state: FragmentState) -> VersionInfo:
        """Store `state` as the version's checkpoint."""
        parts = {"parameters": state.parameters, "momentum": state.momentum, "remainder": state.remainder}
        blobs = {name: self.put(encode("fp32", part)) for name, part in parts.items() if part is not None}
        return info.model_copy(update=blobs)

    def damage(self, blob: BlobRef | None) -> None:
        assert blob is not None
        payload = bytearray(self.blobs[blob.digest])
        payload[len(payload) // 2] ^= 1
        self.blobs[blob.digest] = bytes(payload)

    def change(self, version: int, **fields: Any) -> None:
        """Replace fields in the entry of a version."""
        self.infos[version] = self.infos[version].model_copy(update=fields)

    def change_record(self, version: int, **fields: Any) -> None:
        record = self.infos[version].recipe
        assert record is not None
        self.change(version, recipe=record.model_copy(update=fields))

    def change_input(self, version: int, **fields: Any) -> None:
        record = self.infos[version].recipe
        assert record is not None
        first, *others = record.ingredients
        self.change_record(version, ingredients=(first.model_copy(update=fields), *others))


def random_vector(rng: np.random.Generator) -> np.ndarray[Any, np.dtype[np.float32]]:
    return rng.standard_normal(NUM_VALUES).astype(np.float32)


@pytest.fixture
def history() -> MemoryHistory:
    """Six versions of two contributions each: three under the old settings, three under the new; 4 a checkpoint."""
    rng = np.random.default_rng(7)
    made = MemoryHistory()
    state = FragmentState(random_vector(rng))
    digest = parameters_digest(state.parameters)
    made.infos.append(made.put_state(VersionInfo(fragment=0, version=0, parameters_digest=digest), state))
    for version in range(1, 7):
        sync = OLD if version <= 3 else NEW
        payloads = [encode(sync.codec_up, random_vector(rng)) for _ in range(2)]
        record = record_of(version, [made.put(payload) for payload in payloads], sync)
        deltas = [decode(payload, num_values=NUM_VALUES) for payload in payloads]
        new = make_version(state, deltas, record, sync, MANIFEST.slices(0))
        state = new.state
        info = VersionInfo(
            fragment=0,
            version=version,
            parameters_digest=new.parameters_digest,
            optimizer_digest=optimizer_digest(state),
            tokens_total=30 * version,
            num_participants=2,
            update=made.put(new.update),
            recipe=record,
        )
        made.infos.append(made.put_state(info, state) if version == 4 else info)
    return made


def record_of(version: int, blobs: Sequence[BlobRef], sync: SyncSettings) -> MergeRecord:
    inputs = tuple(
        MergeInput(
            id=ContributionId(f"us-{n}", 0, "ab" * 8, version),
            digest=blob.digest,
            base_version=version - 1,
            tokens=10 + 10 * n,
            steps=1,
            weight=1.0 + n,
            size_bytes=blob.size_bytes,
        )
        for n, blob in enumerate(blobs)
    )
    return MergeRecord(ingredients=inputs, fraction=0.5, merge_rule="mean", settings_digest=sync.digest)


def replay(history: MemoryHistory, to_version: int | None = None) -> Replayed:
    return Replay(history, RECORD).run(find_replay_range(history, 0, to_version=to_version))


def prune(history: MemoryHistory, last: int) -> None:
    """Prune versions 1 to `last`, as retention does."""
    for version in range(1, last + 1):
        history.change(version, update=None, parameters=None, momentum=None, remainder=None)


def test_replay_is_bit_exact_across_a_change_of_settings(history: MemoryHistory) -> None:
    assert replay(history) == Replayed(0, checkpoint=0, last=6)


def test_each_replayed_version_is_reported(history: MemoryHistory) -> None:
    seen: list[tuple[int, int]] = []
    Replay(history, RECORD, lambda fragment, version: seen.append((fragment, version))).run(
        find_replay_range(history, 0)
    )
    assert seen == [(0, version) for version in range(1, 7)]


def test_replay_stops_at_the_requested_version(history: MemoryHistory) -> None:
    assert replay(history, to_version=2) == Replayed(0, checkpoint=0, last=2)


def test_replay_starts_at_the_oldest_usable_checkpoint(history: MemoryHistory) -> None:
    prune(history, 3)
    assert replay(history) == Replayed(0, checkpoint=4, last=6)


def test_a_pruned_target_is_refused_with_the_available_range(history: MemoryHistory) -> None:
    prune(history, 3)
    with pytest.raises(UsageError, match=r"version 2 of fragment 0 has been pruned.*4\.\.6"):
        find_replay_range(history, 0, to_version=2)


def test_concurrent_pruning_keeps_the_target(history: MemoryHistory) -> None:
    replay_range = find_replay_range(history, 0, to_version=5)
    prune(history, 3)
    assert Replay(history, RECORD).run(replay_range) == Replayed(0, checkpoint=4, last=5)


def test_a_target_pruned_during_replay_is_reported(history: MemoryHistory) -> None:
    replay_range = find_replay_range(history, 0, to_version=2)
    prune(history, 3)
    found = Replay(history, RECORD).run(replay_range).difference
    assert found is not None
    assert found.kind == "outrun"
    assert "version 2 of fragment 0 has been pruned" in found.text


def test_being_outrun_by_pruning_is_not_a_difference(history: MemoryHistory) -> None:
    """Each checkpoint exists when the history is listed, and is pruned before it is read."""
    for version in range(1, 7):
        history.change(version, parameters=history.infos[0].parameters)
    prune(history, 1)
    replay_range = find_replay_range(history, 0)
    history.blobs.clear()
    gone = iter(range(2, 7))
    history.on_read = lambda: prune(history, next(gone))
    assert Replay(history, RECORD).run(replay_range).difference == Difference(6, "outrun", FASTER)
    assert next(gone) == 2 + ATTEMPTS_MAX


class CountingHistory(MemoryHistory):
    """Counts the entries that it returns."""

    num_given = 0

    def versions(self, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        given = self.infos[first : first + num_max]
        self.num_given += len(given)
        return given


def bare_history(is_kept: Sequence[bool], checkpoints: Collection[int]) -> CountingHistory:
    """Build a history that only records which versions keep their update and which are checkpoints."""
    blob = BlobRef(digest="ab" * 32, size_bytes=1)
    infos = [
        VersionInfo(
            fragment=0,
            version=version,
            parameters_digest="0" * 64,
            update=blob if version and kept else None,
            parameters=blob if version in checkpoints else None,
        )
        for version, kept in enumerate(is_kept)
    ]
    return CountingHistory(infos)


@pytest.mark.long
def test_only_retained_versions_are_scanned() -> None:
    history = bare_history([version > 99_950 for version in range(100_000)], range(0, 100_000, 8))
    replay_range = find_replay_range(history, 0)
    assert (replay_range.start.version, replay_range.last) == (99_952, 99_999)
    assert history.num_given < 100


@given(st.lists(st.booleans(), min_size=1, max_size=40), st.sets(st.integers(0, 40)))
def test_the_longest_replayable_range_is_found(is_kept: list[bool], checkpoints: set[int]) -> None:
    last_gone = max((version for version, kept in enumerate(is_kept) if version and not kept), default=0)
    starts = [version for version in sorted(checkpoints) if last_gone <= version < len(is_kept)]
    history = bare_history(is_kept, checkpoints)
    if starts:
        replay_range = find_replay_range(history, 0)
        assert (replay_range.start.version, replay_range.last) == (starts[0], len(is_kept) - 1)
    else:
        with pytest.raises(UsageError, match="no replayable history"):
            find_replay_range(history, 0)


def test_an_unreadable_history_fails_at_once(history: MemoryHistory) -> None:
    def fail(*_: int) -> Sequence[VersionInfo]:
        raise PayloadError("the index is damaged")

    history.versions = fail  # type: ignore[assignment]
    with pytest.raises(PayloadError, match="the index is damaged"):
        find_replay_range(history, 0)


def test_a_fragment_without_any_checkpoint_is_refused(history: MemoryHistory) -> None:
    prune(history, 5)
    history.change(0, parameters=None)
    with pytest.raises(UsageError, match="fragment 0 has no replayable history"):
        find_replay_range(history, 0)


def difference(history: MemoryHistory, kind: Kind = "differs") -> tuple[int, str]:
    result = replay(history)
    assert result.difference is not None
    assert result.difference.kind == kind
    assert result.last == max(0, result.difference.version - 1)
    return result.difference.version, result.difference.text


def test_a_damaged_payload_is_named_with_its_learner(history: MemoryHistory) -> None:
    record = history.infos[2].recipe
    assert record is not None
    history.damage(BlobRef(digest=record.ingredients[1].digest, size_bytes=record.ingredients[1].size_bytes))
    version, text = difference(history, "unreadable")
    assert version == 2
    assert "the payload of us-1's contribution 2 cannot be read" in text
    assert "damaged" in text


def test_a_missing_payload_is_named(history: MemoryHistory) -> None:
    record = history.infos[5].recipe
    assert record is not None
    del history.blobs[record.ingredients[0].digest]
    version, text = difference(history, "unreadable")
    assert version == 5
    assert "us-0's contribution 5 cannot be read" in text
    assert "not in the store" in text


def test_a_wrong_input_digest_is_named(history: MemoryHistory) -> None:
    history.change_input(5, digest="0" * 64)
    version, text = difference(history, "unreadable")
    assert version == 5
    assert "us-0's contribution 5 cannot be read" in text


def test_a_damaged_update_is_named(history: MemoryHistory) -> None:
    history.damage(history.infos[3].update)
    version, text = difference(history, "unreadable")
    assert version == 3
    assert "its update cannot be read" in text


@pytest.mark.parametrize("part", ["parameters", "momentum", "remainder"])
def test_a_damaged_intermediate_checkpoint_is_named(part: str, history: MemoryHistory) -> None:
    history.damage(getattr(history.infos[4], part))
    version, text = difference(history, "unreadable")
    assert version == 4
    assert f"the {part.replace('remainder', 'downlink residual')} of its checkpoint cannot be read" in text


def test_a_checkpoint_with_the_wrong_state_is_named(history: MemoryHistory) -> None:
    history.change(4, momentum=history.infos[4].remainder)
    assert difference(history) == (
        4,
        "the momentum or downlink residual of its checkpoint differ from the committed values",
    )


def test_wrong_initial_parameters_are_named(history: MemoryHistory) -> None:
    history.change(0, parameters_digest="0" * 64)
    assert difference(history) == (0, "the parameters of its checkpoint differ from the committed values")


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"fraction": 0.25}, "the recomputed parameters, update, momentum and downlink residual differ"),
        ({"settings_digest": "0" * 64}, "names settings (digest 000000000000) that this run never had"),
        ({"settings_digest": OLD.digest}, "the recomputed parameters, update, momentum and downlink residual differ"),
        ({"merge_rule": "rda"}, "the merge record uses rule 'rda'"),
        ({"learning_rate": 0.1}, "the recomputed parameters, update, momentum and downlink residual differ"),
    ],
)
def test_a_changed_merge_record_is_found(change: dict[str, Any], text: str, history: MemoryHistory) -> None:
    history.change_record(5, **change)
    version, found = difference(history)
    assert version == 5
    assert text in found


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"weight": 1.5}, "the recomputed parameters, update, momentum and downlink residual differ"),
        ({"clip": 0.5}, "the recomputed parameters, update, momentum and downlink residual differ"),
        ({"tokens": 11}, "its merge record adds 31 tokens, its total grows by 30"),
        ({"base_version": 5}, "contribution of us-0 with the later base version 5"),
        ({"id": ContributionId("us-0", 3, "ab" * 8, 5)}, "contribution of us-0 to fragment 3"),
        ({"id": ContributionId("zz", 0, "ab" * 8, 5)}, "not in strictly increasing ID order"),
    ],
)
def test_a_changed_merge_input_is_found(change: dict[str, Any], text: str, history: MemoryHistory) -> None:
    history.change_input(5, **change)
    version, found = difference(history)
    assert version == 5
    assert text in found


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"parameters_digest": "0" * 64}, "the recomputed parameters differ"),
        ({"optimizer_digest": "0" * 64}, "the recomputed momentum and downlink residual differ"),
        ({"num_participants": 3}, "it counts 3 participants, its merge record has 2"),
    ],
)
def test_a_changed_entry_is_found(change: dict[str, Any], text: str, history: MemoryHistory) -> None:
    history.change(5, **change)
    version, found = difference(history)
    assert version == 5
    assert text in found


def test_a_missing_merge_record_is_named(history: MemoryHistory) -> None:
    history.change(5, recipe=None)
    assert difference(history, "unreadable") == (5, "its merge record or update is missing from the history")


@pytest.mark.parametrize(
    "change", [{"waited_seconds": 1.5}, {"grace_seconds": 0.5}, {"averages": Averages(step_seconds=1.0)}]
)
def test_changed_timings_are_found_by_the_record_digest(change: dict[str, Any], history: MemoryHistory) -> None:
    record = history.infos[5].recipe
    assert record is not None
    history.change(5, recipe_digest=record.digest())
    assert replay(history).difference is None
    history.change_record(5, **change)
    assert difference(history) == (
        5,
        "its merge record differs from the committed one: its entry was changed or damaged",
    )


def test_a_swapped_update_is_found(history: MemoryHistory) -> None:
    history.change(5, update=history.infos[6].update)
    assert "the recomputed update differ" in difference(history)[1]


def test_a_missing_entry_is_found(history: MemoryHistory) -> None:
    replay_range = find_replay_range(history, 0)
    del history.infos[3]
    result = Replay(history, RECORD).run(replay_range)
    assert result.difference is not None
    assert (result.difference.version, result.difference.kind, result.last) == (3, "unreadable", 2)
    assert "version 4 of fragment 0 instead of version 3 of fragment 0" in result.difference.text


def test_a_history_with_a_gap_is_damaged(history: MemoryHistory) -> None:
    del history.infos[3]
    with pytest.raises(RemoteDataError, match="version 4 of fragment 0 instead of version 3 of fragment 0"):
        find_replay_range(history, 0)


def test_replay_continues_from_a_newer_checkpoint_after_pruning(history: MemoryHistory) -> None:
    replay_range = find_replay_range(history, 0)

    def forget() -> None:
        prune(history, 3)
        for digest in list(history.blobs):
            kept = {blob.digest for info in history.infos for blob in blobs_of(info)}
            if digest not in kept:
                del history.blobs[digest]

    reads = iter(range(100))
    history.on_read = lambda: forget() if next(reads) == 3 else None
    assert Replay(history, RECORD).run(replay_range) == Replayed(0, checkpoint=4, last=6)


def blobs_of(info: VersionInfo) -> list[BlobRef]:
    """Return the blobs that retention keeps for a version."""
    own = [blob for blob in (info.update, info.parameters, info.momentum, info.remainder) if blob is not None]
    record = info.recipe if info.update is not None else None
    merged = [] if record is None else record.ingredients
    return own + [BlobRef(digest=one.digest, size_bytes=one.size_bytes) for one in merged]
