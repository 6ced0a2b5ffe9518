"""The tables of learners: who they are, what they have done, and which data shards they hold."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from isles.brokers.store.index import Standing, StoredLearner
from isles.brokers.store.sqlite_tables import Tables

DORMANT_COUNTER: Final = "dormant_tokens"
"""Of all dormant learners, so that nobody has to add up what each of them did."""


class LearnerTables(Tables):
    """That part of an index."""

    _LEARNER = (
        "SELECT learner, region, incarnation, is_live, last_seen_unix, tokens_per_second, step_seconds, "
        "(SELECT CAST(TOTAL(tokens) AS INTEGER) FROM work WHERE work.learner = learners.learner), "
        "(SELECT CAST(TOTAL(steps) AS INTEGER) FROM work WHERE work.learner = learners.learner), "
        "key_name, rejoin_digest, has_rejoin, dormant_tokens FROM learners"
    )

    def _learners(self, sql: str, *arguments: str) -> list[StoredLearner]:
        return [
            StoredLearner(f[0], f[1], f[2], bool(f[3]), f[4], f[5], f[6], f[7], f[8], f[9], f[10], bool(f[11]), f[12])
            for f in self._all(sql, *arguments)
        ]

    def learners(self) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} ORDER BY learner")

    def learners_awake(self) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} WHERE dormant_tokens IS NULL ORDER BY learner")

    def learners_of(self, incarnation: str) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} WHERE incarnation = ? ORDER BY learner", incarnation)

    def learner(self, learner: str) -> StoredLearner | None:
        return next(iter(self._learners(f"{self._LEARNER} WHERE learner = ?", learner)), None)

    def put_learner(self, learner: StoredLearner) -> None:
        before = self._one("SELECT dormant_tokens FROM learners WHERE learner = ?", learner.learner) or (None,)
        if change := (learner.dormant_tokens or 0) - (before[0] or 0):
            self.add_to_counter(DORMANT_COUNTER, change)
        self._do(
            "INSERT INTO learners (learner, region, incarnation, is_live, last_seen_unix, tokens_per_second, "
            "step_seconds, key_name, rejoin_digest, has_rejoin, dormant_tokens) "
            "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) "
            "ON CONFLICT (learner) DO UPDATE SET region = excluded.region, incarnation = excluded.incarnation, "
            "is_live = excluded.is_live, last_seen_unix = excluded.last_seen_unix, "
            "tokens_per_second = excluded.tokens_per_second, step_seconds = excluded.step_seconds, "
            "key_name = excluded.key_name, rejoin_digest = excluded.rejoin_digest, has_rejoin = excluded.has_rejoin, "
            "dormant_tokens = excluded.dormant_tokens",
            learner.learner,
            learner.region,
            learner.incarnation,
            int(learner.is_live),
            learner.last_seen_unix,
            learner.tokens_per_second,
            learner.step_seconds,
            learner.key_name,
            learner.rejoin_digest,
            int(learner.has_rejoin),
            learner.dormant_tokens,
        )

    def dormant_tokens(self) -> int:
        return self.counter(DORMANT_COUNTER)

    def standing(self, learner: str) -> Standing | None:
        sql = (
            "SELECT num_rejected, rejected_reason, quarantined_until_unix, rejected_incarnation, rejected_number "
            "FROM learners WHERE learner = ?"
        )
        found = self._one(sql, learner)
        return None if found is None else Standing(*found)

    def put_standing(self, learner: str, standing: Standing) -> None:
        self._do(
            "UPDATE learners SET num_rejected = ?, rejected_reason = ?, quarantined_until_unix = ?, "
            "rejected_incarnation = ?, rejected_number = ? WHERE learner = ?",
            standing.num_rejected,
            standing.reason,
            standing.until_unix,
            standing.incarnation,
            standing.number,
            learner,
        )

    def quarantined(self) -> dict[str, float]:
        return dict(self._all("SELECT learner, quarantined_until_unix FROM learners WHERE quarantined_until_unix > 0"))

    def reset_standing(self, learner: str) -> None:
        self._do("UPDATE learners SET num_rejected = 0 WHERE learner = ? AND num_rejected > 0", learner)

    def work(self, learner: str, incarnation: str) -> tuple[int, int]:
        found = self._one("SELECT tokens, steps FROM work WHERE learner = ? AND incarnation = ?", learner, incarnation)
        return (0, 0) if found is None else (int(found[0]), int(found[1]))

    def work_before(self, learner: str, incarnation: str) -> tuple[int, int]:
        found = self._one(
            "SELECT TOTAL(tokens), TOTAL(steps) FROM work WHERE learner = ? AND incarnation != ?", learner, incarnation
        )
        return int(found[0]), int(found[1])

    def put_work(self, learner: str, incarnation: str, tokens: int, steps: int) -> None:
        self._do("INSERT OR REPLACE INTO work VALUES (?, ?, ?, ?)", learner, incarnation, tokens, steps)

    def create_shards(self, num_shards: int) -> None:
        self._do_for_each("INSERT OR IGNORE INTO shards VALUES (?, 0, '')", ((n,) for n in range(num_shards)))

    def shards_of(self, learner: str) -> dict[int, int]:
        return dict(self._all("SELECT shard, cursor FROM shards WHERE holder = ? ORDER BY shard", learner))

    def free_shards(self, num_max: int, num_shards: int) -> list[int]:
        sql = "SELECT shard FROM shards WHERE holder = '' AND shard < ? ORDER BY cursor, shard LIMIT ?"
        return [int(found[0]) for found in self._all(sql, num_shards, num_max)]

    def cursor_min(self, num_shards: int) -> int:
        return int(self._one("SELECT COALESCE(MIN(cursor), 0) FROM shards WHERE shard < ?", num_shards)[0])

    def put_shard_holder(self, shards: Iterable[int], learner: str) -> None:
        self._do_for_each("UPDATE shards SET holder = ? WHERE shard = ?", ((learner, shard) for shard in shards))

    def free_shards_of(self, learner: str) -> None:
        self._do("UPDATE shards SET holder = '' WHERE holder = ?", learner)

    def advance_shards(self, learner: str, cursor: dict[int, int]) -> None:
        self._do_for_each(
            "UPDATE shards SET cursor = MAX(cursor, ?) WHERE shard = ? AND holder = ?",
            ((position, shard, learner) for shard, position in cursor.items()),
        )

    def num_shards_of(self) -> dict[str, int]:
        return dict(self._all("SELECT holder, COUNT(*) FROM shards WHERE holder != '' GROUP BY holder"))
