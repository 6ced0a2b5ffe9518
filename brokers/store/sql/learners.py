"""SQL for learners, their work and their data shards."""

from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import Final

from isles.brokers.store.index import QuarantineState, StoredLearner
from isles.brokers.store.sql.tables import Tables
from isles.proto.messages import COUNT_MAX

LEARNER_COLUMNS: Final = (
    "learner",
    "region",
    "incarnation",
    "is_live",
    "last_seen_unix",
    "tokens_per_second",
    "step_seconds",
    "key_name",
    "rejoin_digest",
    "has_rejoin",
    "dormant_tokens",
)
"""The fields of `StoredLearner` that are columns of `learners`."""
DORMANT_COUNTER: Final = "dormant_tokens"
"""Running total of the tokens of archived learners, which avoids a table scan."""


class LearnerTables(Tables):
    """The tables of learners, their work and their data shards."""

    _LEARNER = (
        "SELECT learner, region, incarnation, is_live, last_seen_unix, tokens_per_second, step_seconds, "
        "(SELECT TOTAL(tokens) FROM work WHERE work.learner = learners.learner), "
        "(SELECT TOTAL(steps) FROM work WHERE work.learner = learners.learner), "
        "key_name, rejoin_digest, has_rejoin, dormant_tokens FROM learners"
    )

    def _learners(self, sql: str, *arguments: str) -> list[StoredLearner]:
        return [
            StoredLearner(
                f[0], f[1], f[2], bool(f[3]), f[4], f[5], f[6], int(f[7]), int(f[8]), f[9], f[10], bool(f[11]), f[12]
            )
            for f in self._all(sql, *arguments)
        ]

    def learners(self) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} ORDER BY learner")

    def active_learners(self) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} WHERE dormant_tokens IS NULL ORDER BY learner")

    def learners_of(self, incarnation: str) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} WHERE incarnation = ? ORDER BY learner", incarnation)

    def learner(self, learner: str) -> StoredLearner | None:
        return next(iter(self._learners(f"{self._LEARNER} WHERE learner = ?", learner)), None)

    def put_learner(self, *learners: StoredLearner) -> None:
        names = [one.learner for one in learners]
        before = self._all("SELECT dormant_tokens FROM learners WHERE learner IN ? AND dormant_tokens > 0", names)
        if change := sum(one.dormant_tokens or 0 for one in learners) - sum(found[0] for found in before):
            self.add_to_counter(DORMANT_COUNTER, change)
        self.put("learners", *map(attrgetter(*LEARNER_COLUMNS), learners), columns=LEARNER_COLUMNS)

    def dormant_tokens(self) -> int:
        return self.counter(DORMANT_COUNTER)

    def quarantine_state(self, learner: str) -> QuarantineState | None:
        return self.quarantine_states([learner]).get(learner)

    def quarantine_states(self, learners: Collection[str]) -> dict[str, QuarantineState]:
        sql = (
            "SELECT learner, num_rejected, rejected_reason, quarantined_until_unix, rejected_incarnation, "
            "rejected_number FROM learners WHERE learner IN ?"
        )
        return {found[0]: QuarantineState(*found[1:]) for found in self._all(sql, list(learners))}

    def put_quarantine_state(self, learner: str, quarantine_state: QuarantineState) -> None:
        self._do(
            "UPDATE learners SET num_rejected = ?, rejected_reason = ?, quarantined_until_unix = ?, "
            "rejected_incarnation = ?, rejected_number = ? WHERE learner = ?",
            quarantine_state.num_rejected,
            quarantine_state.reason,
            quarantine_state.until_unix,
            quarantine_state.incarnation,
            quarantine_state.number,
            learner,
        )

    def quarantined(self) -> dict[str, float]:
        return dict(self._all("SELECT learner, quarantined_until_unix FROM learners WHERE quarantined_until_unix > 0"))

    def reset_rejections(self, *learners: str) -> None:
        self._do("UPDATE learners SET num_rejected = 0 WHERE learner IN ? AND num_rejected > 0", list(learners))

    def work(self, learner: str, incarnation: str) -> tuple[int, int]:
        found = self._one("SELECT tokens, steps FROM work WHERE learner = ? AND incarnation = ?", learner, incarnation)
        return (0, 0) if found is None else (int(found[0]), int(found[1]))

    def work_before(self, learner: str, incarnation: str) -> tuple[int, int]:
        found = self._one(
            "SELECT TOTAL(tokens), TOTAL(steps) FROM work WHERE learner = ? AND incarnation != ?", learner, incarnation
        )
        return int(found[0]), int(found[1])

    def active_work(self) -> dict[str, tuple[int, int]]:
        sql = (
            "SELECT learners.learner, tokens, steps FROM learners CROSS JOIN work WHERE dormant_tokens IS NULL "
            "AND work.learner = learners.learner AND work.incarnation = learners.incarnation"
        )
        return {learner: (tokens, steps) for learner, tokens, steps in self._all(sql)}

    def put_work(self, work: Sequence[tuple[str, str, int, int]]) -> None:
        self.put("work", *work)

    def create_shards(self, num_shards: int) -> None:
        sql = "INSERT INTO shards VALUES (?, 0, '') ON CONFLICT DO NOTHING"
        self._do_for_each(sql, [(shard,) for shard in range(num_shards)])

    def shards_of(self, learner: str) -> dict[int, int]:
        return dict(self._all("SELECT shard, cursor FROM shards WHERE holder = ? ORDER BY shard", learner))

    def free_shards(self, num_max: int, num_shards: int, first: int = 0, cursor_max: int = COUNT_MAX) -> list[int]:
        sql = (
            "SELECT shard FROM shards WHERE holder = '' AND shard >= ? AND shard < ? AND cursor <= ? "
            "ORDER BY cursor, shard LIMIT ?"
        )
        return [int(found[0]) for found in self._all(sql, first, num_shards, cursor_max, num_max)]

    def cursor_min(self, num_shards: int, first: int = 0) -> int:
        sql = "SELECT COALESCE(MIN(cursor), 0) FROM shards WHERE shard >= ? AND shard < ?"
        return int(self._one(sql, first, num_shards)[0])

    def put_shard_holder(self, shards: Iterable[int], learner: str) -> None:
        self._do_for_each("UPDATE shards SET holder = ? WHERE shard = ?", [(learner, shard) for shard in shards])

    def free_shards_of(self, learner: str) -> None:
        self._do("UPDATE shards SET holder = '' WHERE holder = ?", learner)

    def advance_shards(self, learner: str, cursor: dict[int, int]) -> None:
        self._do_for_each(
            "UPDATE shards SET cursor = ? WHERE shard = ? AND holder = ? AND cursor < ?",
            [(position, shard, learner, position) for shard, position in cursor.items()],
        )

    def rewind_shards(self, holder: str, ranges: dict[int, tuple[int, int]]) -> None:
        self._do_for_each(
            "UPDATE shards SET cursor = ?, holder = '' WHERE shard = ? AND holder = ? AND cursor > ? AND cursor <= ?",
            [(first, shard, holder, first, end) for shard, (first, end) in ranges.items()],
        )

    def num_shards_of(self) -> dict[str, int]:
        return dict(self._all("SELECT holder, COUNT(*) FROM shards WHERE holder != '' GROUP BY holder"))
