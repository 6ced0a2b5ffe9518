"""Tests for bit-exact recovery of the head from a checkpoint and merge records."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.outer.merge.nesterov import FragmentState, Vector, make_version, optimizer_digest, parameters_digest
from isles.outer.rounds.recovery import (
    HISTORY_PAGE_VERSIONS,
    Event,
    GiveUp,
    HistoryRead,
    Instruction,
    ReadCheckpoint,
    ReadHistory,
    Recompute,
    Recovered,
    Recovery,
    RecoveryFailed,
    StateComputed,
    StatePoint,
)
from isles.proto.errors import RefusedError
from isles.proto.messages import BlobRef, MergeInput, MergeRecord, VersionInfo
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import SyncSettings

NUM_VALUES = 24
SLICES = Manifest.build([TensorSpec("a", (NUM_VALUES,), "float32", "parameter")], {}, 1).slices(0)
EPOCHS = (
    SyncSettings(num_fragments=1, codec_down="int4", merge_rule="mean", outer_momentum=0.9),
    SyncSettings(num_fragments=1, codec_down="fp32", merge_rule="mean", outer_momentum=0.0, outer_learning_rate=0.3),
    SyncSettings(num_fragments=1, codec_down="int8", merge_rule="mean", outer_momentum=0.5),
)


def random_vector(*seed: int) -> Vector:
    return np.random.default_rng(seed).standard_normal(NUM_VALUES).astype(np.float32)


def digests_of(state: FragmentState) -> tuple[str, str]:
    return parameters_digest(state.parameters), optimizer_digest(state)


@dataclass
class FragmentHistory:
    """Every state of a fragment, and its version history."""

    states: list[FragmentState] = field(default_factory=lambda: [FragmentState(random_vector(0))])
    versions: list[VersionInfo] = field(default_factory=list)
    page: int = HISTORY_PAGE_VERSIONS

    def __post_init__(self) -> None:
        self.versions.append(VersionInfo(fragment=0, version=0, parameters_digest=digests_of(self.states[0])[0]))

    def commit(self, sync: SyncSettings, num_learners: int = 2) -> None:
        version = len(self.versions)
        inputs = tuple(
            MergeInput(
                id=ContributionId(f"l{learner}", 0, "ab" * 8, version),
                digest="0" * 64,
                size_bytes=100,
                base_version=version - 1,
                tokens=10,
                steps=1,
                weight=1.0 + learner,
            )
            for learner in range(num_learners)
        )
        record = MergeRecord(ingredients=inputs, fraction=0.5, merge_rule="mean", settings_digest=sync.digest)
        made = make_version(self.states[-1], self.deltas(record), record, sync, SLICES)
        self.states.append(made.state)
        parameters_digest, optimizer_digest = digests_of(made.state)
        self.versions.append(
            VersionInfo(
                fragment=0,
                version=version,
                parameters_digest=parameters_digest,
                optimizer_digest=optimizer_digest,
                recipe=record,
            )
        )

    def deltas(self, record: MergeRecord) -> list[Vector]:
        return [random_vector(part.id.number, int(part.id.learner[1:])) for part in record.ingredients]

    def checkpoint(self, version: int) -> VersionInfo:
        blob = BlobRef(digest="1" * 64, size_bytes=1)
        return self.versions[version].model_copy(update={"parameters": blob, "recipe": None})

    def recovery(self, checkpoint: int, held: int | None = None, head: int | None = None) -> Recovery:
        point = None if held is None else StatePoint(held, *digests_of(self.states[held]))
        last = self.versions[-1 if head is None else head]
        return Recovery(last, self.checkpoint(checkpoint), point, self.sync_of)

    def sync_of(self, digest: str) -> SyncSettings | None:
        return next((sync for sync in EPOCHS if sync.digest == digest), None)


@dataclass
class FakeExecutor:
    """Executes a recovery's instructions as an outer would, and can fail at any of them."""

    history: FragmentHistory
    state: FragmentState | None = None
    instructions: list[Instruction] = field(default_factory=list)
    corrupt: Callable[[FragmentState], FragmentState] = lambda state: state

    def run(self, recovery: Recovery, fail_at: int | None = None) -> Recovered | GiveUp:
        [instruction] = recovery.start()
        while not isinstance(instruction, Recovered | GiveUp):
            self.instructions.append(instruction)
            should_fail = fail_at is not None and len(self.instructions) > fail_at
            event = RecoveryFailed("the broker is away") if should_fail else self.perform(instruction)
            [instruction] = recovery.handle(event)
        return instruction

    def perform(self, instruction: Instruction) -> Event:
        match instruction:
            case ReadCheckpoint(info):
                self.state = self.corrupt(self.history.states[info.version])
                return StateComputed(*digests_of(self.state))
            case ReadHistory(first, num_max):
                return HistoryRead(self.history.versions[first : first + min(num_max, self.history.page)])
            case Recompute(info, sync):
                assert self.state is not None
                assert info.recipe is not None
                made = make_version(self.state, self.history.deltas(info.recipe), info.recipe, sync, SLICES)
                self.state = self.corrupt(made.state)
                return StateComputed(*digests_of(self.state))
        raise AssertionError(instruction)

    def has_head(self) -> bool:
        assert self.state is not None
        return digests_of(self.state) == digests_of(self.history.states[-1])


def history_of(num_versions: int, page: int = HISTORY_PAGE_VERSIONS) -> FragmentHistory:
    history = FragmentHistory(page=page)
    for version in range(num_versions):
        history.commit(EPOCHS[version * len(EPOCHS) // max(1, num_versions)], 1 + version % 3)
    return history


@pytest.fixture
def history() -> FragmentHistory:
    return history_of(6)


@pytest.mark.long
@given(
    num_versions=st.integers(0, 9), checkpoint=st.integers(0, 9), crashes=st.lists(st.integers(0, 12), max_size=5),
    page=st.integers(1, 4), is_held_kept=st.booleans(),
)  # fmt: skip
def test_the_head_is_recovered_bit_exactly_after_crashes(
    num_versions: int, checkpoint: int, crashes: Sequence[int], page: int, is_held_kept: bool
) -> None:
    history = history_of(num_versions, page)
    checkpoint = min(checkpoint, num_versions)
    executor, held = FakeExecutor(history), None
    for fail_at in [*crashes, None]:
        executor.instructions.clear()
        recovery = history.recovery(checkpoint, held)
        ended = executor.run(recovery, fail_at)
        if recovery.point is not None:
            assert executor.state is not None
            assert digests_of(executor.state) == digests_of(history.states[recovery.point.version])
        held = recovery.point.version if recovery.point is not None and is_held_kept else None
    assert isinstance(ended, Recovered)
    assert executor.has_head()


def test_a_checkpoint_at_the_head_needs_no_replay(history: FragmentHistory) -> None:
    executor = FakeExecutor(history)
    assert isinstance(executor.run(history.recovery(6)), Recovered)
    assert [type(instruction) for instruction in executor.instructions] == [ReadCheckpoint]


def test_a_cached_state_skips_the_checkpoint(history: FragmentHistory) -> None:
    executor = FakeExecutor(history, history.states[4])
    recovery = history.recovery(1, held=4)
    assert isinstance(executor.run(recovery), Recovered)
    assert [type(instruction) for instruction in executor.instructions] == [ReadHistory, Recompute, Recompute]
    assert recovery.num_recomputed == 2
    assert executor.has_head()


def test_a_cached_state_older_than_the_checkpoint_is_not_used(history: FragmentHistory) -> None:
    executor = FakeExecutor(history, history.states[1])
    executor.run(history.recovery(3, held=1))
    assert isinstance(executor.instructions[0], ReadCheckpoint)


@pytest.mark.parametrize("version", [4, 6, 9])
def test_a_cached_state_outside_the_history_is_not_used(version: int, history: FragmentHistory) -> None:
    executor = FakeExecutor(history)
    foreign = StatePoint(version, "a" * 64, "b" * 64)
    recovery = Recovery(history.versions[-1], history.checkpoint(2), foreign, history.sync_of)
    assert isinstance(executor.run(recovery), Recovered)
    assert executor.has_head()


def test_input_bytes_are_counted_per_version(history: FragmentHistory) -> None:
    recovery = history.recovery(2)
    FakeExecutor(history).run(recovery)
    assert recovery.payload_bytes == {3: 300, 4: 100, 5: 200, 6: 300}


def test_each_version_is_recomputed_with_its_own_settings(history: FragmentHistory) -> None:
    executor = FakeExecutor(history)
    executor.run(history.recovery(0))
    settings = [instruction.sync for instruction in executor.instructions if isinstance(instruction, Recompute)]
    assert settings == [EPOCHS[0]] * 2 + [EPOCHS[1]] * 2 + [EPOCHS[2]] * 2


# --------------------------------------------------------------------------------------------------------------- errors


def test_a_recomputation_mismatch_names_fragment_and_version(history: FragmentHistory) -> None:
    def corrupt(state: FragmentState) -> FragmentState:
        is_third = digests_of(state) == digests_of(history.states[3])
        return FragmentState(state.parameters + 1, state.momentum, state.remainder) if is_third else state

    with pytest.raises(RefusedError, match=r"fragment 0, version 3: the recomputed parameters differ .* the build"):
        FakeExecutor(history, corrupt=corrupt).run(history.recovery(1))


def test_a_wrong_momentum_is_detected(history: FragmentHistory) -> None:
    def corrupt(state: FragmentState) -> FragmentState:
        return FragmentState(state.parameters, random_vector(99), state.remainder)

    with pytest.raises(RefusedError, match="momentum or downlink residual of its checkpoint"):
        FakeExecutor(history, corrupt=corrupt).run(history.recovery(1))


def test_a_checkpoint_with_wrong_parameters_is_refused(history: FragmentHistory) -> None:
    history.states[2] = FragmentState(random_vector(99), history.states[2].momentum, history.states[2].remainder)
    with pytest.raises(RefusedError, match="version 2: the parameters of its checkpoint"):
        FakeExecutor(history).run(history.recovery(2))


def test_unknown_settings_are_refused(history: FragmentHistory) -> None:
    recovery = Recovery(history.versions[-1], history.checkpoint(1), None, lambda _: None)
    with pytest.raises(
        RefusedError, match=r"version 2 cannot be recomputed: its settings .* are not in the run record"
    ):
        FakeExecutor(history).run(recovery)


def test_an_invalid_merge_record_is_refused(history: FragmentHistory) -> None:
    assert history.versions[3].recipe is not None
    empty = history.versions[3].recipe.model_copy(update={"ingredients": ()})
    history.versions[3] = history.versions[3].model_copy(update={"recipe": empty})
    with pytest.raises(RefusedError, match="version 3 cannot be recomputed: the merge record has no inputs"):
        FakeExecutor(history).run(history.recovery(1))


def test_an_altered_merge_record_is_not_blamed_on_the_build(history: FragmentHistory) -> None:
    info = history.versions[3]
    assert info.recipe is not None
    changed = info.recipe.model_copy(update={"fraction": 0.25})
    history.versions[3] = info.model_copy(update={"recipe": changed, "recipe_digest": info.recipe.digest()})
    with pytest.raises(
        RefusedError, match="version 3 cannot be recomputed: its merge record differs from the committed"
    ):
        FakeExecutor(history).run(history.recovery(1))


@pytest.mark.parametrize(
    ("cut", "missing"),
    [
        (lambda versions: [*versions[:3], *versions[4:]], 3),
        (lambda versions: versions[:4], 4),
        (lambda versions: versions[:2], 2),
        (lambda versions: [*versions[:3], versions[3].model_copy(update={"recipe": None}), *versions[4:]], 3),
    ],
)
def test_a_gap_in_the_history_names_the_missing_version(
    cut: Callable[[Any], Any], missing: int, history: FragmentHistory
) -> None:
    recovery = history.recovery(1)
    history.versions = cut(history.versions)
    ended = FakeExecutor(history).run(recovery)
    assert isinstance(ended, GiveUp)
    assert f"has a gap: version {missing} or its merge record is missing" in ended.reason


def test_a_checkpoint_newer_than_the_head_fails(history: FragmentHistory) -> None:
    ended = FakeExecutor(history).run(history.recovery(5, head=3))
    assert isinstance(ended, GiveUp)
    assert "newer than the head" in ended.reason


def test_a_head_that_differs_from_the_history_fails(history: FragmentHistory) -> None:
    head = history.versions[-1].model_copy(update={"parameters_digest": "a" * 64})
    ended = FakeExecutor(history).run(Recovery(head, history.checkpoint(2), None, history.sync_of))
    assert isinstance(ended, GiveUp)
    assert "differs between the history and the listing" in ended.reason
