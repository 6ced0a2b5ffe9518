"""Rollback points: sets of checkpoints, one per fragment, that outlive their pruned versions. Pure.

Each checkpoint of fragment 0 begins a point. Fragments without a checkpoint of about the same moment are asked for one
through LISTING, which also aligns their later checkpoints. Only complete points are stored.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from isles.brokers.core.events import Log
from isles.brokers.core.limits import RoutingSettings
from isles.brokers.core.retention import newest_checkpoint, state_blobs
from isles.brokers.store.index import Index
from isles.brokers.store.sql.encoding import decode, encode
from isles.proto.local_tensors import LOCAL_TENSORS
from isles.proto.messages import BlobRef, Checkpoint, Part, VersionInfo
from isles.proto.run_record import RunRecord

POINTS: Final = "rollback_points"
"""Key of the index value that holds the points."""
DEFAULT_NUM_POINTS: Final = "default_rollback_points"
"""Key of the index value that holds the run's default number of points. Runs from before 0.5.0 lack it."""
NUM_POINTS: Final = 5
SPACE_SHARE: Final = 0.25
"""Share that points may take of the space that is free without them. The rest absorbs the store's peaks."""


class Point(Part):
    """A state that the run can return to."""

    round: int
    checkpoints: tuple[VersionInfo, ...]

    @classmethod
    def of(cls, record: RunRecord, checkpoints: Sequence[VersionInfo | None]) -> Point:
        found = tuple(info.changed(recipe=None, update=None) for info in checkpoints if info is not None)
        assert len(found) == len(checkpoints), "every fragment keeps version 0"
        return cls(round=record.round_of({info.fragment: info.version for info in found}), checkpoints=found)

    @property
    def blobs(self) -> list[BlobRef]:
        return [blob for info in self.checkpoints for blob in state_blobs(info)]


class _StoredPoints(Part):
    points: tuple[Point, ...] = ()


def stored_points(index: Index) -> list[Point]:
    """Return the points after round 0, oldest first."""
    data = index.value(POINTS)
    return [] if data is None else list(decode(_StoredPoints, data, "the rollback points").points)


def all_points(index: Index, record: RunRecord) -> list[Point]:
    """Return the initial weights, which are always kept, and the stored points."""
    return [Point.of(record, [index.version(head.fragment, 0) for head in index.heads()]), *stored_points(index)]


def newest_point(index: Index, record: RunRecord, damaged: AbstractSet[str] = frozenset()) -> Point:
    """Return the newest checkpoint of every fragment."""
    return Point.of(record, [newest_checkpoint(index, head.fragment, head.version, damaged) for head in index.heads()])


def with_point(points: Sequence[Point], new: Point) -> list[Point]:
    """Return the points in order, with `new` in place of any of the same round."""
    by_round = {point.round: point for point in (*points, new) if point.round}
    return [by_round[number] for number in sorted(by_round)]


def put_points(index: Index, points: Sequence[Point]) -> None:
    """Replace the stored points, and keep exactly their blobs from deletion."""
    before = stored_points(index)
    for point in before:
        if point not in points:
            index.drop_references(f"point/{point.round}")
    for point in points:
        for blob in () if point in before else point.blobs:
            index.add_reference(blob.digest, f"point/{point.round}")
    index.put_value(POINTS, encode(_StoredPoints(points=tuple(points))))


def thinned(points: Sequence[Point], record: RunRecord, num_max: int, bytes_max: float) -> list[Point]:
    """Drop points until both limits hold.

    Abandoned points go first. The newest of them undoes the last rollback, and does not count toward `num_max`.
    """
    abandoned = [point for point in points if record.is_undone(point.round)]
    current = [point for point in points if not record.is_undone(point.round)]
    while True:
        is_too_large = _num_bytes([*abandoned, *current]) > bytes_max
        if not is_too_large and len(abandoned[:-1]) + len(current) <= num_max:
            return sorted([*abandoned, *current], key=lambda point: point.round)
        if abandoned and (is_too_large or len(abandoned) > 1):
            del abandoned[0]
        else:
            rounds = [record.net_totals(tokens_merged=0, rounds_committed=point.round)[1] for point in current]
            del current[_most_redundant(rounds)]


def _most_redundant(rounds: Sequence[int]) -> int:
    """Return the position of the point whose neighbours are closest in relative age. The newest goes last."""
    if len(rounds) == 1:
        return 0
    next_round = rounds[-1] + max(1, rounds[-1] - rounds[-2])
    ages = [next_round - number for number in (0, *rounds)]
    return min(range(len(rounds) - 1), key=lambda position: ages[position] / ages[position + 2])


def _num_bytes(points: Sequence[Point]) -> int:
    return sum({blob.digest: blob.size_bytes for point in points for blob in point.blobs}.values())


class PointKeeper:
    """Collects the next point. A restart forgets an incomplete one."""

    def __init__(self, index: Index, settings: RoutingSettings, damaged: AbstractSet[str]) -> None:
        self.wanted: dict[int, int] = {}
        """Fragment -> the oldest version whose checkpoint would do, for the fragments that the point lacks."""
        self._is_early = False
        self._index = index
        self._settings = settings
        self._damaged = damaged
        default = int(index.value(DEFAULT_NUM_POINTS) or 0) if index.head_version(0) is not None else NUM_POINTS
        self._num_max = default if settings.rollback_points is None else settings.rollback_points

    def add_checkpoint(self, record: RunRecord, checkpoint: Checkpoint, disk_free_bytes: int) -> None:
        """Follow a new checkpoint, and store the point if that completes it."""
        if LOCAL_TENSORS in record.needed_features:
            return
        if (fragment := checkpoint.fragment) == 0:
            self._is_early = checkpoint.is_early
        if fragment == 0 and not self.wanted:
            self.wanted = self._lagging(record) if self._num_max else {}
        elif checkpoint.version >= self.wanted.get(fragment, math.inf):
            del self.wanted[fragment]
        elif not (self._num_max and all(head.parameters for head in self._index.heads())):
            return  # otherwise the run may have stopped, and its point should be the exact model
        if not self.wanted and ((before := stored_points(self._index)) or self._num_max):
            new = newest_point(self._index, record, self._damaged)
            points = [point for point in before if point.checkpoints[0] != new.checkpoints[0]]
            bytes_max = SPACE_SHARE * (self._free_bytes(disk_free_bytes) + _num_bytes(before))
            bytes_max += _num_bytes([new])  # the store holds the newest checkpoints anyway
            if self._is_early and self._num_max:  # stopping the run must not delete the point that the operator chose
                points = with_point(thinned(points, record, self._num_max, bytes_max), new)
            else:
                points = thinned(with_point(points, new), record, self._num_max, bytes_max)
            put_points(self._index, points)

    def make_room(self, record: RunRecord) -> list[Log]:
        """Give up a point for a full store, which would otherwise never reach its next checkpoint."""
        if not (before := stored_points(self._index)):
            return []
        kept = thinned(before, record, len(before), _num_bytes(before) - 1)
        put_points(self._index, kept)
        return [
            Log("warning", "rollback.point_dropped", {"round": point.round}) for point in before if point not in kept
        ]

    def _lagging(self, record: RunRecord) -> dict[int, int]:
        """Find the checkpoints that are further behind their heads than that of fragment 0."""
        heads, checkpoints = self._index.heads(), newest_point(self._index, record, self._damaged).checkpoints
        lag_max = heads[0].version - checkpoints[0].version + 1  # fragments are merged in turn
        oldest = {head.fragment: head.version - lag_max for head in heads}
        return {info.fragment: oldest[info.fragment] for info in checkpoints if info.version < oldest[info.fragment]}

    def _free_bytes(self, disk_free_bytes: int) -> float:
        settings = self._settings
        on_disk = math.inf if settings.has_object_store else disk_free_bytes - settings.disk_free_bytes_min
        return max(0, min(on_disk, (settings.stored_bytes_max or math.inf) - self._index.stored_bytes()))
