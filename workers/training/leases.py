"""Keep an `ExampleSampler` supplied with leased shards, so that every example is read once per epoch."""

from __future__ import annotations

import math
import zlib
from typing import Final

from isles.proto.messages import COUNT_MAX
from isles.proto.run_record import Budget
from isles.workers.data.sampler import ExampleSampler
from isles.workers.data.shards import NUM_SHARDS
from isles.workers.learner import Learner
from isles.workers.settings import WorkerSettings

ASK_SHARDS_SECONDS: Final = 1.0
"""Time before a request for data shards is repeated."""

STEPS_AHEAD: Final = 2
"""Steps of data to hold: one to train on, and one that hides the round trip to the broker."""


class ShardLeases:
    """Exchanges finished shards for unread ones, one request at a time. Never blocks."""

    def __init__(
        self,
        learner: Learner,
        sampler: ExampleSampler,
        settings: WorkerSettings,
        *,
        name: str,
        epochs: float | None,
        is_deterministic: bool,
        num_ranks: int,
        budget: Budget | None = None,
    ) -> None:
        self._learner = learner
        self._sampler = sampler
        self._is_deterministic = is_deterministic
        self._step_batches = settings.gradient_accumulation * num_ranks
        self._step_examples = sampler.batch_size * self._step_batches
        self._unleased_offset = zlib.crc32(name.encode())
        """Gives each learner its own order when it reads without leases."""
        self._budget = budget or learner.record.budget
        self._epochs_per_unit = None if epochs is None else epochs / self._budget.amount
        shard_size = sampler.num_examples // sampler.num_shards
        partly_read = int(shard_size > 1)
        needed = math.ceil(STEPS_AHEAD * self._step_examples / shard_size) + partly_read
        self._num_wanted = min(needed, sampler.num_shards)
        self._num_wanted_max = min(settings.num_shards, NUM_SHARDS) * sampler.num_shards // NUM_SHARDS
        self.is_asking = False
        """Whether a request was unanswered at the last `prepare_step`."""
        self._has_waited = False
        self._ask_at = -math.inf
        self._is_repeating = False

    def prepare_step(self, now: float) -> bool:
        """Exchange shards, and return whether the sampler has data for the next step."""
        if (budget := self._learner.record.budget).exceeds(self._budget):
            self._budget, self._is_repeating = budget, False  # there is unread data again
        self._exchange(now)
        num_unread = self._sampler.num_unread
        if self.is_asking and self._is_deterministic and not self._is_repeating:
            return False
        self._is_repeating = self._is_repeating or self._is_out_of_data()
        if self._is_repeating or not self._learner.is_connected:
            if not num_unread:
                self._sampler.seek(self._unleased_offset + self._learner.num_steps * self._step_batches)
            return True
        if self.is_asking and num_unread < self._step_examples:
            self._has_waited = True
            return False
        return num_unread > 0

    def allow_repeats(self) -> None:
        """From now on, repeat examples instead of waiting when there is no unread shard."""
        self._is_repeating = True

    @property
    def _cursor_end(self) -> int:
        """The cursor of a shard that was read in all epochs of the budget."""
        if self._epochs_per_unit is None:
            return COUNT_MAX
        epochs = math.ceil(round(self._epochs_per_unit * self._budget.amount, 9))
        return min(COUNT_MAX, max(1, epochs) * self._sampler.slots_per_pass)

    def _is_out_of_data(self) -> bool:
        """Whether all epochs are read and merged. If the run is not finished by then, some work was lost."""
        workload, record = self._learner.workload, self._learner.record
        if workload is None or workload.cursor_min < self._cursor_end or workload.tokens_own or workload.tokens_peers:
            return False
        return workload.tokens_merged / record.sync.num_fragments < (record.budget.tokens or math.inf)

    def _exchange(self, now: float) -> None:
        if self._learner.is_awaiting_shards:
            return
        sampler, leased = self._sampler, self._learner.shards
        if self.is_asking:
            if self._has_waited and self._num_wanted < self._num_wanted_max:
                self._num_wanted += 1  # the round trip takes longer than a step
            self.is_asking = self._has_waited = False
            self._ask_at = now + ASK_SHARDS_SECONDS
        finished = sampler.finished_shards()
        end = self._cursor_end
        spent = {shard: cursor for shard, cursor in leased.items() if cursor >= end}
        sampler.replace({shard: cursor for shard, cursor in leased.items() if shard not in spent})
        finished |= sampler.finished_shards()
        kept = {shard: cursor for shard, cursor in sampler.cursors.items() if shard not in finished}
        if finished or (len(kept) < self._num_wanted and now >= self._ask_at):
            # Dropped at once: the broker may lease the same shard back for its next pass.
            sampler.replace(kept)
            self._learner.request_shards(self._num_wanted, spent | finished, total=sampler.num_shards)
            self.is_asking = True
