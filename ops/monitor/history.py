"""Page through a run's versions, and convert them to the JSON values of `isles history`."""

import json
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from textwrap import indent
from typing import Any, Final

from isles.proto.rules.automatic import FIXED_BY
from isles.proto.run.features import AUTO_INTERVAL
lazy from isles.ops.monitor.history_reader import HistoryReader
lazy from isles.proto.messages import MergeRecord, VersionInfo
lazy from isles.proto.run.record import RunRecord

PAGE_VERSIONS: Final = 64


def newest(reader: HistoryReader, fragment: int, num_max: int | None) -> Iterator[VersionInfo]:
    """Iterate over a fragment's newest `num_max` versions (all for None), oldest first."""
    head = next(head.version for head in reader.heads() if head.fragment == fragment)
    first = 0 if num_max is None else max(0, head - num_max + 1)
    return islice(pages(reader, fragment, first), num_max)


def pages(reader: HistoryReader, fragment: int, first: int) -> Iterator[VersionInfo]:
    """Yield a fragment's versions from `first` on, fetching them in pages."""
    while page := reader.versions(fragment, first, PAGE_VERSIONS):
        yield from page
        first += len(page)


def describe(record: RunRecord, info: VersionInfo) -> dict[str, Any]:
    """Convert a version to JSON values, with times in seconds."""
    merge = info.recipe
    inputs = merge.ingredients if merge is not None else ()
    is_buffers = info.fragment >= record.sync.num_fragments
    behind = [max(0, info.version - 1 - one.base_version) for one in inputs]
    return {
        "fragment": info.fragment,
        "version": info.version,
        "committed_unix": info.committed_unix,
        "participants": [one.id.learner for one in inputs],
        "clipped": {one.id.learner: one.clip for one in inputs if one.clip < 1},
        "tokens": sum(one.tokens for one in inputs),
        "tokens_total": info.tokens_total,
        "fraction": None if merge is None else merge.fraction,
        "waited_seconds": None if merge is None else merge.waited_seconds,
        "grace_seconds": None if merge is None else merge.grace_seconds,
        "staleness": sum(behind) / len(behind) if behind else None,
        "is_checkpoint": info.parameters is not None,
        "is_on_tape": info.is_retained,
        "restored_from": info.restored_from,
        "constrained_by": info.constrained_by or None,
        "settings_epoch": None if merge is None else record.settings_epoch_of(merge.settings_digest),
        "merge_rule": None if merge is None else merge.merge_rule,
        "learning_rate": None if merge is None else _outer_rate(record, merge),
        "brake": None if merge is None else merge.brake,
        "boost": None if merge is None else merge.boost,
        "momentum": None if merge is None or is_buffers else _momentum(record, merge),
        "interval_steps": None if merge is None else _interval_steps(record, merge),
        "interval_limit": None if merge is None else merge.interval_limit,
        "codec": None if merge is None else merge.codec,
        "automatic": [] if merge is None else [one for one in merge.features if one in FIXED_BY],
        "epoch": info.epoch,
        "parameters_digest": info.parameters_digest,
        "optimizer_digest": info.optimizer_digest,
    }


def _outer_rate(record: RunRecord, merge: MergeRecord) -> float | None:
    """Return a version's outer learning rate. The merge record omits it when it is constant."""
    if merge.learning_rate is not None:
        return merge.learning_rate
    sync = record.sync_of(merge.settings_digest)
    return None if sync is None else sync.outer_learning_rate


def _momentum(record: RunRecord, merge: MergeRecord) -> float | None:
    if merge.momentum is not None:
        return merge.momentum
    sync = record.sync_of(merge.settings_digest)
    return None if sync is None else sync.outer_momentum


def _interval_steps(record: RunRecord, merge: MergeRecord) -> int | None:
    """Return the H after a version. An automatic run chooses none with the versions of its buffers."""
    if AUTO_INTERVAL in merge.features:
        return merge.interval_steps or None
    sync = record.sync_of(merge.settings_digest)
    return None if sync is None else sync.interval_steps


def as_json(
    record: RunRecord,
    versions: Mapping[int, list[dict[str, Any]]],
    num_rejected: int,
    rejections: list[dict[str, Any]],
) -> dict[str, Any]:
    return {
        "run": record.run,
        "token_unit": record.token_unit,
        "settings": [sync.model_dump(mode="json") for sync in record.every_sync],
        "automatic": [one for one in record.features if one in FIXED_BY],
        "first_learning_rate": record.task_settings.get("learning_rate"),
        "rate_changes": [change.model_dump() for change in record.rate_changes],
        "bandwidth_mbit": record.bandwidth_mbit,
        "rollbacks": [rollback.model_dump(mode="json") for rollback in record.rollbacks],
        "fragments": [{"fragment": fragment, "versions": infos} for fragment, infos in versions.items()],
        "num_rejected": num_rejected,
        "rejections": rejections,
    }


def json_pieces(outline: Mapping[str, Any], versions: Iterable[Iterable[dict[str, Any]]]) -> Iterator[str]:
    """Yield the JSON text of a history, holding one version at a time.

    Args:
        outline: The result of `as_json` with an empty list for each fragment.
        versions: The versions of each of those fragments, in the same order.
    """
    opening = '\n      "versions": ['  # JSON escapes the line breaks in strings, so no text can contain this
    first, *rests = json.dumps(outline, indent=2).split(f"{opening}]")  # the versions of a rollback are not empty
    yield first
    for described, rest in zip(versions, rests, strict=True):
        yield opening
        for index, version in enumerate(described):
            yield (",\n" if index else "\n") + indent(json.dumps(version, indent=2), " " * 8)
        yield f"\n      ]{rest}"
    yield "\n"
