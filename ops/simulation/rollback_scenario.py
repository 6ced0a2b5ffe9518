"""Seeds whose operator stops the broker and rolls the run back, while all other processes go on."""

import random
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, cast

from isles.brokers.core import ledger
from isles.brokers.core.rollback_points import Point, all_points
from isles.brokers.routing.rollback import roll_back
from isles.brokers.store.index import Index
from isles.ops.simulation.merge_backend import Values
from isles.ops.simulation.values import ItemId, missing, num_counted, one_hot, ref_of
from isles.proto.run.record import RunRecord

SEED_PERIOD: Final = 7
"""With SEED_OFFSET, selects the seeds. Some of them also have relays, or reach their budget."""
SEED_OFFSET: Final = 3
CALLS_MAX: Final = 60
"""Most index calls after which a rollback is killed. It makes fewer, so some complete at the first attempt."""


def is_rollback_seed(seed: int) -> bool:
    return seed % SEED_PERIOD == SEED_OFFSET


class _KilledError(Exception):
    """The command was killed."""


class _DyingIndex:
    """An index whose user is killed after a number of calls."""

    def __init__(self, index: Index, num_calls: int) -> None:
        self._index, self._num_left = index, num_calls

    def __getattr__(self, name: str) -> Any:
        if not self._num_left:
            raise _KilledError
        self._num_left -= 1
        return getattr(self._index, name)


class RollbackChecker:
    """Rolls a run back, and checks that and all later versions against the history of the reference model."""

    def __init__(self, index: Index, num_fragments: int) -> None:
        self.num_rollbacks = self.num_undos = 0
        self.published = [0] * num_fragments
        self.tokens_undone = [0] * num_fragments
        self.states = [[Values()] for _ in range(num_fragments)]
        """The state of every version, by fragment."""
        self._num_merges = [[0] for _ in range(num_fragments)]
        """The merges from which each of those states descends."""
        self._index = index
        self._ever_merged = [0] * num_fragments
        self._fresh = 0
        """Counters of the items that were trained on with the weights of the last rollback, or later ones."""

    @property
    def record(self) -> RunRecord:
        record = ledger.run_record(self._index)
        assert record is not None
        return record

    @property
    def net_rounds(self) -> int:
        return sum(merges[-1] for merges in self._num_merges)

    def is_current(self, bases: Sequence[int | None]) -> bool:
        """Return whether a learner with these versions has followed the last rollback."""
        return all((base or 0) >= version for base, version in zip(bases, self.published, strict=True))

    def on_step(self, item_id: ItemId, bases: Sequence[int | None]) -> None:
        if self.is_current(bases):
            self._fresh |= one_hot(item_id)

    def on_version(self, fragment: int, state: Values) -> None:
        added = state.parameters.counters - self.states[fragment][-1].parameters.counters
        if self.num_rollbacks:
            assert not missing(added, self._fresh), "work from before a rollback is merged after it"
            assert not added & self._ever_merged[fragment], "undone data is trained on again"
        self._ever_merged[fragment] |= added
        self.states[fragment].append(state)
        self._num_merges[fragment].append(self._num_merges[fragment][-1] + 1)

    def roll_back(self, point: Point, rng: random.Random) -> None:
        """Roll back, perhaps after an attempt that is killed."""
        index, record = self._index, self.record
        heads, pending, points, undo = index.heads(), index.num_pending(), all_points(index, record), None
        with suppress(_KilledError):
            undo = roll_back(cast(Index, _DyingIndex(index, rng.randint(0, CALLS_MAX))), record, point, unix=0.0)
        if undo is None:
            found = self.record, index.heads(), index.num_pending(), all_points(index, record)
            assert found == (record, heads, pending, points), "a killed rollback has changed the store"
            undo = roll_back(index, record, point, unix=0.0)
        assert undo in [kept.round for kept in all_points(index, record)], "a rollback cannot be undone"
        assert [head.tokens_total for head in index.heads()] == [head.tokens_total for head in heads], "totals changed"
        self.num_rollbacks += 1
        self.num_undos += record.is_undone(point.round)
        self._follow(point)

    def _follow(self, point: Point) -> None:
        self._fresh, heads = 0, self._index.heads()
        for head, checkpoint, states, merges in zip(
            heads, point.checkpoints, self.states, self._num_merges, strict=True
        ):
            assert head.version == len(states), "versions are not contiguous"
            states.append(states[checkpoint.version])
            merges.append(merges[checkpoint.version])
            assert head.parameters_digest == ref_of(states[-1].parameters).digest, "other weights were restored"
            self.published[head.fragment] = head.version
            self.tokens_undone[head.fragment] = head.tokens_total - num_counted(states[-1].parameters.counters)
        rollback = self.record.rollbacks[-1]
        assert rollback.at_round - rollback.rounds_undone == self.net_rounds, "the rounds did not go back"
        error = abs(rollback.tokens_undone - sum(self.tokens_undone) / len(heads))
        assert error <= self.num_rollbacks, "the progress did not go back"  # each rounds to whole tokens
