"""Recompute a run's stored versions and compare them bit for bit."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from isles.proto.errors import RemoteDataError, UsageError
lazy from isles.ops.monitor.history_reader import HistoryReader
lazy from isles.outer.replay import Difference, Replay, Replayed, VersionRange, find_replay_range

Progress = Callable[[int], AbstractContextManager[Callable[[int, int], None]]]
"""Given the number of versions, provides a function that is called with each recomputed fragment and version."""


def replay_run(
    reader: HistoryReader, fragments: Sequence[int], to_version: int | None = None, progress: Progress | None = None
) -> list[Replayed]:
    """Replay the stored history of the given fragments. Raises UsageError if `to_version` does not exist yet."""
    ranges: dict[int, VersionRange] = {}
    results: dict[int, Replayed] = {}
    for fragment in fragments:
        try:
            ranges[fragment] = find_replay_range(reader, fragment, to_version=to_version)
        except RemoteDataError as error:
            results[fragment] = Replayed(fragment, 0, 0, Difference(0, "unreadable", str(error)))
    newest = max((version_range.last for version_range in ranges.values()), default=0)
    if to_version is not None and ranges and to_version > newest:
        raise UsageError(f"there is no version {to_version} yet: the newest is {newest}")
    num_versions = sum(one.num_versions for one in ranges.values())
    with progress(num_versions) if progress else nullcontext(lambda _fragment, _version: None) as on_version:
        replay = Replay(reader, reader.record, on_version)
        for fragment, version_range in ranges.items():
            results[fragment] = replay.run(version_range)
    return [results[fragment] for fragment in fragments]
