"""Take a stopped run back to a rollback point, by publishing its checkpoints as the next versions. Pure.

The history only grows. An outer's commit from before the rollback fails on the new head, and the ledger refuses work
on earlier versions. Data cursors and privacy budgets are left as they are.
"""

import math
from collections.abc import Sequence

from isles.brokers.core import ledger, retention
from isles.brokers.core.ending import RUN_END
from isles.brokers.core.rollback_points import Point, newest_point, put_points, stored_points, with_point
from isles.brokers.monitoring.recorder import forget_learner_reports
from isles.brokers.store.index import CommitStats, Index
from isles.proto.messages import LEARNERS_MAX, ROLLBACK_REASON, VersionInfo
from isles.proto.run.record import Rollback, RunRecord


def mean_tokens(record: RunRecord, versions: Sequence[VersionInfo]) -> float:
    """Return the merged tokens in one version of every fragment."""
    return sum(info.tokens_total for info in versions[: record.sync.num_fragments]) / record.sync.num_fragments


def roll_back(index: Index, record: RunRecord, point: Point, *, unix: float, keeps_best: bool = False) -> int:
    """Roll back in one transaction, and return the round of the point that undoes it. No broker may be running."""
    with index.transaction():
        undo = _keep_present_state(index, record)
        heads = index.heads()
        for head, checkpoint in zip(heads, point.checkpoints, strict=True):
            _publish(index, head, checkpoint, unix)
        versions = {head.fragment: head.version + 1 for head in heads}
        tokens, rounds = record.net_totals(
            tokens_merged=mean_tokens(record, point.checkpoints), rounds_committed=point.round
        )
        rollback = Rollback(
            versions=tuple(versions.values()),
            at_round=record.round_of(versions),
            to_round=point.round,
            tokens_undone=math.floor(mean_tokens(record, heads) - tokens),  # a finished point stays finished
            rounds_undone=record.round_of(versions) - rounds,
            unix=unix,
            keeps_best=keeps_best,
        )
        ledger.put_run_record(index, record.model_copy(update={"rollbacks": (*record.rollbacks, rollback)}))
        forget_learner_reports(index)
        index.delete_value(RUN_END)
    return undo


def _keep_present_state(index: Index, record: RunRecord) -> int:
    """Make the newest checkpoints a point, unless they only repeat one. Return its round."""
    present, points = newest_point(index, record), stored_points(index)
    last = record.last_rollback
    if last and last.at_round == present.round and last.to_round in (0, *(point.round for point in points)):
        return last.to_round
    put_points(index, with_point(points, present))
    return present.round


def _publish(index: Index, head: VersionInfo, checkpoint: VersionInfo, unix: float) -> None:
    pending = index.pending(head.fragment)
    for row in pending:
        ledger.leave_unused(index, row.contribution, ROLLBACK_REASON)
    info = checkpoint.changed(
        version=head.version + 1,
        restored_from=checkpoint.version,
        discarded=tuple(row.id for row in pending[:LEARNERS_MAX]),
        epoch=head.epoch,
        tokens_total=head.tokens_total,
        num_participants=0,
        recipe_digest=None,
        committed_unix=unix,
    )
    index.put_version(info, CommitStats("", 0, 0, 0.0, 0))
    retention.put_state(index, info)
