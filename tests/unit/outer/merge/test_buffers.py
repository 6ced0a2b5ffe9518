"""Tests for merging buffers, using a running variance that starts far from its true value."""

from collections.abc import Callable, Sequence

import numpy as np
import pytest

from isles.outer.merge.nesterov import FragmentState, make_version
from isles.outer.rounds.merge_record import make_merge_record
from isles.proto.messages import Averages, Contribution, LearnerInfo, MergeRecord
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings

VARIANCE = 0.05
"""The variance that every learner measures. The buffer starts at 1."""

DECAY = 0.9
"""Decay of the running average per inner step, as in BatchNorm."""

NO_FRACTIONS = SyncSettings(has_fractional_steps=False)
SLICES = (TensorSlice("norm.running_var", 0, 1, (1,), "buffer_average"),)


class Fleet:
    """Identical learners that share one running variance and rebase on each version, and their outer."""

    def __init__(self, size: int, make_contribution: Callable[..., Contribution], infos: Sequence[LearnerInfo]) -> None:
        self.values = np.ones(size)
        self.anchor = np.ones(1, np.float32)
        self.infos = infos
        self._make_contribution = make_contribution
        self._num_rounds = 0

    def train(self, num_steps: int) -> None:
        self.values = VARIANCE + (self.values - VARIANCE) * DECAY**num_steps

    def merge_record(self, members: Sequence[int], *, base_version: int, head_version: int) -> MergeRecord:
        """Build the merge record of a round of these learners."""
        return make_merge_record(
            [self._make_contribution(self.infos[member].learner, base_version=base_version) for member in members],
            self.infos,
            NO_FRACTIONS,
            head_version=head_version,
            learning_rate=1.0,
            is_buffers=True,
            averages=Averages(),
            grace_seconds=0.0,
            waited_seconds=0.0,
        )

    def merge(self, members: Sequence[int]) -> float:
        """Merge a round of these learners, apply it to all at once, and return the merged variance."""
        merge_record = self.merge_record(members, base_version=self._num_rounds, head_version=self._num_rounds)
        deltas = {member: np.array(self.anchor - self.values[member], np.float32) for member in members}
        made = make_version(FragmentState(self.anchor), list(deltas.values()), merge_record, NO_FRACTIONS, SLICES)
        increment = float((made.state.parameters - self.anchor)[0])
        for member in range(self.values.size):
            self.values[member] += increment + float(deltas.get(member, np.zeros(1))[0])
        self.anchor = made.state.parameters
        self._num_rounds += 1
        return float(self.anchor[0])


@pytest.fixture
def make_fleet(
    make_contribution: Callable[..., Contribution], make_learner: Callable[..., LearnerInfo]
) -> Callable[[int], Fleet]:
    return lambda size: Fleet(size, make_contribution, [make_learner(f"l{index}") for index in range(size)])


@pytest.mark.parametrize("size", [1, 2, 4, 8])
def test_single_learner_rounds_do_not_overshoot_the_variance(make_fleet: Callable[[int], Fleet], size: int) -> None:
    fleet, found = make_fleet(size), []
    for turn in range(12 * size):
        fleet.train(48 // size)
        found.append(fleet.merge([turn % size]))
    assert min(found) > VARIANCE - 1e-4
    assert found[-1] == pytest.approx(VARIANCE, abs=2e-3)


def test_stale_deltas_keep_the_variance_positive(
    make_fleet: Callable[[int], Fleet],
) -> None:
    fleet = make_fleet(2)
    values, bases, heads, sent = [1.0, 1.0], [0, 0], [1.0], [0.0, 0.0]
    for turn in range(24):
        member, newest = (
            turn % 2,
            max(0, turn - 1),
        )  # the newest version has not arrived yet, but the one with its own work has
        values[member] += heads[newest] - heads[bases[member]] + sent[member]
        values[member] = VARIANCE + (values[member] - VARIANCE) * DECAY**24
        bases[member], sent[member] = newest, heads[newest] - values[member]
        merge_record = fleet.merge_record([member], base_version=newest, head_version=turn)
        heads.append(heads[-1] - merge_record.fraction * sent[member])
    assert min(heads) > 0
    assert heads[-1] == pytest.approx(VARIANCE, abs=2e-3)


def test_a_full_round_gives_the_mean_of_all_learners(make_fleet: Callable[[int], Fleet]) -> None:
    fleet = make_fleet(4)
    fleet.train(48)
    fleet.values += np.array([0.0, 0.1, 0.2, 0.5])
    expected = float(fleet.values.mean())
    assert fleet.merge(range(4)) == pytest.approx(expected)
    assert fleet.values == pytest.approx(np.full(4, expected))
