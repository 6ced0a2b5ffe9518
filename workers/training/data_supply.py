"""Decide how many shards the built-in trainer leases, and whether its stream has data for the next step."""

from __future__ import annotations

import math
import zlib

from isles.proto.errors import UnreachableError
from isles.proto.run_record import Budget
from isles.workers.data.sampler import ExampleSampler
from isles.workers.data.shards import NUM_SHARDS
from isles.workers.learner import Learner
from isles.workers.leases import STEPS_AHEAD, ShardLeases
from isles.workers.settings import WorkerSettings
from isles.workers.tasks.base import Batches


class SamplerSupply:
    """Supplies an `ExampleSampler`, which reads every example once per epoch. `Trainer` describes the arguments."""

    def __init__(
        self,
        learner: Learner,
        sampler: ExampleSampler,
        settings: WorkerSettings,
        *,
        name: str,
        epochs: float | None,
        budget: Budget | None,
        is_deterministic: bool,
        num_ranks: int,
    ) -> None:
        self._learner = learner
        self._sampler = sampler
        self._is_deterministic = is_deterministic
        self._step_batches = settings.gradient_accumulation * num_ranks
        self._step_examples = sampler.batch_size * self._step_batches
        self._unleased_offset = zlib.crc32(name.encode())
        """Gives each learner its own order when it reads without leases."""
        shard_size = sampler.num_examples // sampler.num_shards
        partly_read = int(shard_size > 1)
        needed = math.ceil(STEPS_AHEAD * self._step_examples / shard_size) + partly_read
        self._num_needed = min(needed, sampler.num_shards)
        num_held_max = min(settings.num_shards, NUM_SHARDS) * sampler.num_shards // NUM_SHARDS
        self.leases = ShardLeases(
            learner,
            sampler,
            total=sampler.num_shards,
            pass_length=sampler.slots_per_pass,
            num_spare_max=max(0, num_held_max - self._num_needed),
        )
        self.leases.limit_epochs(epochs, budget or learner.record.budget)

    def prepare_step(self, now: float) -> bool:
        """Exchange shards, and return whether the sampler has data for the next step."""
        leases = self.leases
        if leases.adopt(now):
            leases.request(self._num_needed + leases.num_spare, now)
        num_unread = self._sampler.num_unread
        if leases.is_asking and self._is_deterministic and not leases.is_repeating:
            return False
        leases.check_for_lost_work()
        if leases.is_repeating or not self._learner.is_connected:
            if not num_unread:
                self._sampler.seek(self._unleased_offset + self._learner.num_steps * self._step_batches)
            return True
        if leases.is_asking and num_unread < self._step_examples:
            leases.note_wait()
            return False
        return num_unread > 0


class StreamSupply:
    """Supplies any other stream. It has no epochs, and reads finished shards again until others arrive."""

    def __init__(
        self, learner: Learner, stream: Batches, settings: WorkerSettings, *, name: str, is_deterministic: bool
    ) -> None:
        self.leases = ShardLeases(learner, stream, rereads=True)
        self._stream = stream
        self._settings = settings
        self._name = name
        self._is_deterministic = is_deterministic
        self._has_data = False
        self._deadline = math.inf

    def prepare_step(self, now: float) -> bool:
        """Exchange shards, and return whether the stream has data for the next step.

        Raises:
            UnreachableError: If it has had none for the join timeout.
        """
        leases, timeout = self.leases, self._settings.join_timeout_seconds
        if leases.adopt(now):
            self._has_data |= leases.num_adopted > 0  # from then on, it trains even without a broker
            is_urgent = self._is_deterministic and self._stream.finished_shards()  # the step must not depend on time
            leases.request(self._settings.num_shards, None if is_urgent else now)
        if self._has_data and not (self._is_deterministic and leases.is_asking):
            self._deadline = math.inf
            return True
        self._deadline = min(self._deadline, now + timeout)
        if now >= self._deadline:
            raise UnreachableError(
                f"Learner {self._name} got no data shard within {timeout:g} s. The broker is unreachable, or other "
                "learners hold all shards. Start fewer learners, or lower worker.num_shards."
            )
        return False
