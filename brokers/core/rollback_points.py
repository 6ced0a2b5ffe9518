"""Rollback points: sets of checkpoints, one per fragment, that outlive their pruned versions. Pure.

Each checkpoint of fragment 0 begins a point. Fragments without a checkpoint of about the same moment are asked for one
through LISTING, which also aligns their later checkpoints. Only complete points are stored.
"""

import math
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from isles.brokers.base.events import Log
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core.retention import newest_checkpoint, state_blobs
from isles.brokers.store.index import Index
from isles.brokers.store.sql.encoding import decode, encode
from isles.proto.messages import BestValidation, BlobRef, Checkpoint, Part, VersionInfo
from isles.proto.run.local_tensors import recorded_patterns
from isles.proto.run.record import RunRecord
from isles.proto.runtime.quantities import bytes_text

POINTS: Final = "rollback_points"
"""Key of the index value that holds the points."""
DEFAULT_NUM_POINTS: Final = "default_rollback_points"
"""Key of the index value that holds the run's default number of points. Runs from before 0.5.0 lack it."""
NUM_POINTS: Final = 10
"""With these, going back in a run of two weeks typically loses less good training than the spike went unnoticed."""
SHORTAGE: Final = "rollback_points_shortage"
"""Key of the index value that holds `PointKeeper.shortage`, for `isles rollback`."""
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


def best_round(points: Sequence[Point], record: RunRecord, best: BestValidation | None) -> int:
    """Return the round of the last current point in which no fragment is newer than in the best validation."""
    if best is None:
        return 0
    earlier = [
        point.round
        for point in points
        if all(info.version <= best.versions.get(info.fragment, math.inf) for info in point.checkpoints)
    ]
    return max((number for number in earlier if not record.is_undone(number)), default=0)


def with_point_round(index: Index, record: RunRecord | None, best: BestValidation | None) -> BestValidation | None:
    """Add the round of the stored point before the best validation."""
    if record is None or best is None:
        return None
    return best.changed(point_round=best_round(stored_points(index), record, best))


def thinned(
    points: Sequence[Point], record: RunRecord, num_max: int, bytes_max: float, best: BestValidation | None = None
) -> list[Point]:
    """Drop points until both limits hold.

    Abandoned points go first. The newest of them undoes the last rollback, and does not count toward `num_max`.
    The last point before `best` goes only if nothing but the newest point fits in `bytes_max`.
    """
    kept_round = best_round(points, record, best) if num_max else 0
    abandoned = [point for point in points if record.is_undone(point.round)]
    current = [point for point in points if not record.is_undone(point.round)]
    while True:
        is_too_large = _num_bytes([*abandoned, *current]) > bytes_max
        if not is_too_large and len(abandoned[:-1]) + len(current) <= num_max:
            return sorted([*abandoned, *current], key=lambda point: point.round)
        if abandoned and (is_too_large or len(abandoned) > 1):
            del abandoned[0]
        elif spare := [position for position, point in enumerate(current[:-1]) if point.round != kept_round]:
            rounds = [record.net_totals(tokens_merged=0, rounds_committed=point.round)[1] for point in current]
            del current[_most_redundant(rounds, spare)]
        elif is_too_large or not num_max:
            del current[0]
        else:
            num_max += 1  # a limit of one point leaves no place for the best


def _most_redundant(rounds: Sequence[int], positions: Sequence[int]) -> int:
    """Return the one of `positions` whose point has the neighbours that are closest in relative age."""
    next_round = rounds[-1] + max(1, rounds[-1] - rounds[-2])
    ages = [next_round - number for number in (0, *rounds)]
    return min(positions, key=lambda position: ages[position] / ages[position + 2])


def _num_bytes(points: Sequence[Point]) -> int:
    return sum({blob.digest: blob.size_bytes for point in points for blob in point.blobs}.values())


class PointKeeper:
    """Collects the next point. A restart forgets an incomplete one."""

    def __init__(self, index: Index, settings: RoutingSettings, damaged: AbstractSet[str]) -> None:
        self.wanted: dict[int, int] = {}
        """Fragment -> the oldest version whose checkpoint would do, for the fragments that the point lacks."""
        self.shortage = (index.value(SHORTAGE) or b"").decode()
        """Says that the space allows fewer points than the setting asks for; empty if all fit."""
        self._shown: tuple[BestValidation | None, BestValidation | None] | None = None
        """The last argument and result of `with_round`, which spares each status the decoding of all points."""
        self._is_early = False
        self._index = index
        self._settings = settings
        self._damaged = damaged
        default = int(index.value(DEFAULT_NUM_POINTS) or 0) if index.head_version(0) is not None else NUM_POINTS
        self._num_max = default if settings.rollback_points is None else settings.rollback_points

    def with_round(self, record: RunRecord | None, best: BestValidation | None) -> BestValidation | None:
        """Return `with_point_round` for the status."""
        if self._shown is None or self._shown[0] is not best:
            self._shown = best, with_point_round(self._index, record, best)
        return self._shown[1]

    def add_checkpoint(
        self, record: RunRecord, checkpoint: Checkpoint, disk_free_bytes: int, best: BestValidation | None
    ) -> None:
        """Follow a new checkpoint, and store the point if that completes it."""
        if recorded_patterns(record.task_settings):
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
            self._check_space(bytes_max, _num_bytes([new]))
            bytes_max += _num_bytes([new])  # the store holds the newest checkpoints anyway
            if self._is_early and self._num_max:  # stopping the run must not delete the point that the operator chose
                points = with_point(thinned(points, record, self._num_max, bytes_max, best), new)
            else:
                points = thinned(with_point(points, new), record, self._num_max, bytes_max, best)
            self._put(points)

    def make_room(self, record: RunRecord, best: BestValidation | None) -> list[Log]:
        """Give up a point for a full store, which would otherwise never reach its next checkpoint."""
        if not (before := stored_points(self._index)):
            return []
        kept = thinned(before, record, len(before), _num_bytes(before) - 1, best)
        self._put(kept)
        return [
            Log("warning", "rollback.point_dropped", {"round": point.round}) for point in before if point not in kept
        ]

    def _put(self, points: Sequence[Point]) -> None:
        put_points(self._index, points)
        self._shown = None

    def _check_space(self, share_bytes: float, point_bytes: int) -> None:
        """Update `shortage`. The newest point takes no space of its own."""
        missing_bytes = (self._num_max - 1) * point_bytes - share_bytes
        shortage = ""
        if missing_bytes > 0:
            num_kept, needed = 1 + int(share_bytes // point_bytes), bytes_text(missing_bytes / SPACE_SHARE)
            shortage = (
                f"The store has space for only {num_kept} of {self._num_max} rollback points, so going back after a "
                f"loss spike may lose more training. Give it {needed} more, or set broker.rollback_points = {num_kept}."
            )
        if shortage != self.shortage:
            self._index.put_value(SHORTAGE, shortage.encode())
            self.shortage = shortage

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
