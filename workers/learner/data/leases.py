"""Lease data shards from the broker for a reader: the built-in trainer's stream, or a script's data loader.

A shard is a number, and its cursor counts the items that all learners have taken from it. Only the reader knows what an
item is. The broker leases the least-read shards first, and a learner returns a shard at the end of each pass over it.

With a budget of E epochs, a shard that has been read E times is *spent* and is not given to the reader. A learner that
gets only spent shards waits for its peers to finish theirs, so that every item is trained on E times.

Every rank has its own `ShardLeases`, and all make the same calls. Decisions therefore depend only on the learner's
properties, the reader's cursors and the times that the caller passes, which must be equal on all ranks.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from isles.proto.messages import COUNT_MAX, ShardGroup
from isles.proto.run.record import Budget
from isles.workers.learner.engine import Engine

ASK_SHARDS_SECONDS: Final = 1.0
"""Time from the broker's answer until a learner that still lacks shards asks again."""

STEPS_AHEAD: Final = 2
"""Steps of data to hold: one to train on, and one that hides the round trip to the broker."""


class Reader(Protocol):
    """The consumer of leased shards. A task's `Batches` is one."""

    @property
    def cursors(self) -> dict[int, int]:
        """Shard -> cursor after the items that were trained on, for all held shards."""

    def replace(self, leased: Mapping[int, int]) -> None:
        """Hold exactly these shards (shard -> cursor)."""

    def finished_shards(self) -> dict[int, int]:
        """Return the held shards that were read to the end of a pass, with their cursors."""


class ShardLeases:
    """Exchanges a reader's finished shards for unread ones, one request at a time. Never blocks.

    Call `adopt`, and then `request` if it returned True.

    Args:
        engine: A started worker.
        reader: Receives the shards.
        total: Number of shards in the data set; 0 means the broker's setting.
        pass_length: Distance between a shard's cursors at the start of two consecutive passes. Needed for a limit of
            epochs.
        num_spare_max: Limit of `num_spare`.
        rereads: Whether the reader cannot pause. It then keeps its shards, even finished ones, until others arrive.
    """

    def __init__(
        self,
        engine: Engine,
        reader: Reader,
        *,
        total: int = 0,
        pass_length: int = 1,
        num_spare_max: int = 0,
        rereads: bool = False,
    ) -> None:
        self.is_asking = False
        """Whether a request was unanswered at the last `adopt` or `request`."""
        self.is_repeating = False
        """Whether the learner should repeat items instead of waiting when there is no unread shard."""
        self.num_adopted = 0
        """Leased shards that were not spent at the last successful `adopt`."""
        self.num_spare = 0
        """Shards to hold beyond the reader's need, because the round trip takes longer than a step."""
        self._engine = engine
        self._reader = reader
        self._total = total
        self._pass_length = pass_length
        self._num_spare_max = num_spare_max
        self._rereads = rereads
        self._budget: Budget | None = None
        self._tokens_undone = 0
        """Tokens whose data was read, but whose training a rollback has undone. Further data replaces them."""
        self._epochs_per_unit: float | None = None
        self._spent: dict[int, int] = {}
        self._returned: dict[int, int] = {}
        self._has_waited = False
        self._ask_at = -math.inf

    def limit_epochs(self, epochs: float | None, budget: Budget) -> None:
        """Set the passes over the data that `budget` amounts to, or None for no limit. They follow the budget."""
        self._follow_budget()
        self._budget = budget
        self._epochs_per_unit = None if epochs is None else epochs / budget.amount

    @property
    def cursor_end(self) -> int:
        """The cursor from which a shard is spent; `COUNT_MAX` without a limit of epochs."""
        if self._budget is None or self._epochs_per_unit is None:
            return COUNT_MAX
        epochs = math.ceil(round(self._epochs_per_unit * (self._budget.amount + self._tokens_undone), 9))
        return min(COUNT_MAX, max(1, epochs) * self._pass_length)

    @property
    def has_whole_epochs(self) -> bool:
        """Whether the budget is meant to train on every item equally often."""
        if self._budget is None or self._epochs_per_unit is None:
            return False
        return round(self._epochs_per_unit * self._budget.amount, 9).is_integer()

    @property
    def has_spent_shards(self) -> bool:
        """Whether the broker's last answer had spent shards. Other learners then hold all unread ones."""
        return bool(self._spent)

    def adopt(self, now: float | None = None) -> bool:
        """Give the reader the leased shards, except spent ones. Return False instead while a request is unanswered.

        Args:
            now: The time in seconds. Without it, `request` repeats a request without a delay.
        """
        self._follow_budget()
        if self._engine.is_awaiting_shards:
            self.is_asking = True
            return False
        if self.is_asking:
            self.is_asking = False
            self._ask_at = -math.inf if now is None else now + ASK_SHARDS_SECONDS
        leased, held, end = self._engine.view.shards, self._reader.cursors, self.cursor_end
        self._spent = {shard: cursor for shard, cursor in leased.items() if cursor >= end and shard not in held}
        usable = {shard: cursor for shard, cursor in leased.items() if shard not in self._spent}
        self.num_adopted = len(usable)
        returned, self._returned = self._returned, {}
        if self._rereads and returned.keys() & usable.keys():
            held = self._drop(returned)  # leased straight back, so the reader must start another pass
        if not self._rereads or (usable and usable.keys() != held.keys()):
            self._reader.replace(usable)
        return True

    def request(self, num_wanted: int, now: float | None = None, groups: Sequence[ShardGroup] = ()) -> None:
        """Return the finished shards and ask to hold `num_wanted`, if either is due.

        Args:
            num_wanted: Number of unfinished shards that the reader needs.
            now: As for `adopt`.
            groups: Divides `num_wanted` among ranges of shards. None may ask for fewer than the reader holds.
        """
        finished = self._reader.finished_shards()
        is_short = self.num_adopted - len(finished) < num_wanted
        is_due = now is None or now >= self._ask_at
        # A reader that rereads is in no hurry, and its shards may be so small that it finishes some at every step.
        if not ((finished and (is_due or not self._rereads)) or (is_short and is_due)):
            return
        if not self._rereads:
            self._drop(finished)  # at once: the broker may lease the same shard back for its next pass
        self._engine.request_shards(num_wanted, self._spent | finished, total=self._total, groups=groups)
        self._returned, self._spent = finished, {}
        self.is_asking, self._has_waited = True, False

    def note_wait(self) -> None:
        """Record that training had to wait for the answer to the present request."""
        if not self._has_waited:
            self._has_waited = True
            self.num_spare = min(self.num_spare + 1, self._num_spare_max)

    def check_for_lost_work(self) -> None:
        """Set `is_repeating` if all epochs are read and merged, but the run is not finished."""
        workload, record = self._engine.view.workload, self._engine.record
        if workload is None or workload.cursor_min < self.cursor_end or workload.tokens_own or workload.tokens_peers:
            return
        if workload.tokens_merged / record.sync.num_fragments - self._tokens_undone < (
            record.budget.tokens or math.inf
        ):
            self.is_repeating = True

    def _follow_budget(self) -> None:
        if self._budget is None:
            return
        record = self._engine.record
        if record.budget != self._budget:
            self._budget, self.is_repeating = record.budget, False  # there may be unread data again
        if record.budget.tokens and record.rollbacks and record.rollbacks[-1].tokens_undone != self._tokens_undone:
            self._tokens_undone, self.is_repeating = record.rollbacks[-1].tokens_undone, False

    def _drop(self, shards: Mapping[int, int]) -> dict[int, int]:
        kept = {shard: cursor for shard, cursor in self._reader.cursors.items() if shard not in shards}
        self._reader.replace(kept)
        return kept
