"""Decide how many shards the built-in trainer leases, and whether its stream has data for the next step."""

import math
import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from isles.proto.errors import UnreachableError
from isles.proto.messages import ShardGroup
from isles.proto.observability.data_metrics import SOURCE_METRIC, WAIT_METRIC
from isles.proto.observability.logs import Logger
from isles.proto.run.record import Budget
from isles.workers.learner.data.leases import STEPS_AHEAD, ShardLeases
from isles.workers.learner.engine import Engine
from isles.workers.learner.settings import WorkerSettings
from isles.workers.sampling.sampler import ExampleSampler
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.sampling.stream import DataStream
from isles.workers.trainer.data.mixing.blocks import BlockLoader
from isles.workers.trainer.data.mixing.mixed_stream import MixedStream
from isles.workers.trainer.training.parallel.ranks import Ranks

LOADING_SECONDS: Final = 3.0
"""Wait for a source after which a learner submits its work and counts as idle, so that it is not taken for hung."""


@dataclass(frozen=True)
class SupplyOptions:
    """The arguments of `Trainer` that concern its data."""

    settings: WorkerSettings
    name: str
    logger: Logger
    ranks: Ranks
    is_deterministic: bool
    is_private: bool
    epochs: float | None
    budget: Budget | None

    @property
    def step_batches(self) -> int:
        """The batches of one step, over all ranks."""
        return self.settings.gradient_accumulation * self.ranks.size


def make_supply(engine: Engine, stream: DataStream, options: SupplyOptions) -> Supply:
    """Choose the supply that fits a stream's reading order."""
    if options.is_private:
        return PrivateSupply(engine, stream, options)
    if isinstance(stream, ExampleSampler):
        return SamplerSupply(engine, stream, options)
    if isinstance(stream, MixedStream):
        return MixtureSupply(engine, stream, options)
    return StreamSupply(engine, stream, options)


class Supply(ABC):
    """Keeps a stream supplied with data. By default, from the shards that `leases` holds."""

    leases: ShardLeases
    num_repeated = 0
    """Examples of the prepared step that are read out of turn, to fill a budget of whole epochs."""
    _stream: DataStream

    def start(self) -> None:  # noqa: B027 - optional
        """Prepare for the first step."""

    @abstractmethod
    def prepare_step(self, now: float) -> bool:
        """Exchange shards, and return whether the stream has data for the next step."""

    @property
    def expects_data(self) -> bool:
        """Whether data will arrive so soon that the learner should wait without submitting its work."""
        return self.leases.is_asking

    @property
    def cursors(self) -> dict[int, int]:
        """The cursors to report with a step."""
        return self._stream.cursors

    def repeat_data(self) -> None:
        """Stop waiting for the shards that other learners hold."""
        self.leases.is_repeating = True

    def metrics(self) -> dict[str, float]:
        """Return the metrics to report with a step."""
        return self._stream.metrics()


class PrivateSupply(Supply):
    """Supplies all of a worker's own data, without leases or cursors at the broker."""

    def __init__(self, engine: Engine, stream: DataStream, options: SupplyOptions) -> None:
        self._engine = engine
        self._stream = stream
        self._step_batches = options.step_batches

    def start(self) -> None:
        """Resume at the step count of the learner's checkpoint."""
        self._stream.seek(self._engine.view.num_steps * self._step_batches)

    def prepare_step(self, now: float) -> bool:
        return True

    @property
    def expects_data(self) -> bool:
        return False

    @property
    def cursors(self) -> dict[int, int]:
        return {}

    def repeat_data(self) -> None:
        """Do nothing: no other learner holds this data."""

    def metrics(self) -> dict[str, float]:
        """Leave out the metrics that are named after the site's files."""
        return {name: value for name, value in super().metrics().items() if not SOURCE_METRIC.match(name)}


class SamplerSupply(Supply):
    """Supplies an `ExampleSampler`, which reads every example once per epoch."""

    _stream: ExampleSampler

    def __init__(self, engine: Engine, sampler: ExampleSampler, options: SupplyOptions) -> None:
        self._engine = engine
        self._stream = sampler
        self._is_deterministic = options.is_deterministic
        self._step_batches = options.step_batches
        self._step_examples = sampler.batch_size * self._step_batches
        self._unleased_offset = zlib.crc32(options.name.encode())
        """Gives each learner its own order when it reads without leases."""
        shard_size = sampler.num_examples // sampler.num_shards
        partly_read = int(shard_size > 1)
        needed = math.ceil(STEPS_AHEAD * self._step_examples / shard_size) + partly_read
        self._num_needed = min(needed, sampler.num_shards)
        num_held_max = min(options.settings.num_shards, NUM_SHARDS) * sampler.num_shards // NUM_SHARDS
        self.leases = ShardLeases(
            engine,
            sampler,
            total=sampler.num_shards,
            pass_length=sampler.slots_per_pass,
            num_spare_max=max(0, num_held_max - self._num_needed),
        )
        self.leases.limit_epochs(options.epochs, options.budget or engine.record.budget)

    def prepare_step(self, now: float) -> bool:
        leases = self.leases
        if leases.adopt(now):
            leases.request(self._num_needed + leases.num_spare, now)
        num_unread = self._stream.num_unread
        self.num_repeated = self._step_examples if not num_unread and leases.has_whole_epochs else 0
        if leases.is_asking and self._is_deterministic and not leases.is_repeating:
            return False
        leases.check_for_lost_work()
        if leases.is_repeating or not self._engine.view.is_connected:
            if not num_unread:
                self._stream.seek(self._unleased_offset + self._engine.view.num_steps * self._step_batches)
            return True
        if leases.is_asking and num_unread < self._step_examples:
            leases.note_wait()
            return False
        return num_unread > 0


class MixtureSupply(Supply):
    """Supplies a `MixedStream`, whose shards are leased per source and loaded in the background."""

    _stream: MixedStream

    def __init__(self, engine: Engine, stream: MixedStream, options: SupplyOptions) -> None:
        self.leases = ShardLeases(engine, stream, total=stream.num_shards)
        self._engine = engine
        self._stream = stream
        self._name = options.name
        self._logger = options.logger
        self._is_deterministic = options.is_deterministic
        self._step_examples = stream.batch_size * options.step_batches
        self._asked: list[ShardGroup] = []
        self._starved: set[int] = set()
        """The sources of which the broker had too few free shards. Training does not wait for more of them."""
        self._warned: set[str] = set()
        self._first_step_at = self._waiting_since = math.inf
        self._now = self._waited_seconds = 0.0
        ranks = options.ranks
        if (calls := ranks.calls) is not None:
            stream.loader = BlockLoader(
                lambda action: calls.call("blocks", lambda: None, lambda _: action()), is_leader=ranks.rank == 0
            )

    @property
    def expects_data(self) -> bool:
        is_loading = self._stream.is_loading and self._now - self._waiting_since < LOADING_SECONDS
        return is_loading or self.leases.is_asking

    def metrics(self) -> dict[str, float]:
        """Add the share of the time since the first step that was spent waiting for data."""
        elapsed = self._now - self._first_step_at
        return {WAIT_METRIC: self._waited_seconds / elapsed if elapsed > 0 else 0.0} | self._stream.metrics()

    def prepare_step(self, now: float) -> bool:
        """Exchange shards, load blocks, and return whether the stream has data for the next step."""
        self._now, is_ready = now, self._advance(now)
        for text in self._stream.warnings:
            self._logger.warning("data.warning", text=text, during_training=True)
        self._stream.warnings.clear()
        self._waiting_since = min(self._waiting_since, now)
        if is_ready:
            self._waited_seconds += now - self._waiting_since if self._first_step_at < now else 0.0
            self._first_step_at, self._waiting_since = min(self._first_step_at, now), math.inf
        if is_ready or self._stream.is_loading:
            self.leases.is_repeating = False  # set after a long wait for shards that hung peers hold
        return is_ready

    def _advance(self, now: float) -> bool:
        stream, leases, is_connected = self._stream, self.leases, self._engine.view.is_connected
        stream.collect()
        if self._is_deterministic and stream.is_loading:
            return False  # no decision may depend on which block arrives first
        if leases.adopt(now):
            self._exchange(now)
        if self._is_deterministic and leases.is_asking and is_connected:
            return False
        if is_connected:
            stream.drop_unleased()
        else:
            stream.read_unleased(f"{self._name} {self._engine.view.num_steps}", self._step_examples)
        stream.prefetch(STEPS_AHEAD * self._step_examples)
        if self._is_deterministic and stream.is_loading:
            return False
        for index, has_more in stream.shortages(self._step_examples).items():
            if has_more or not is_connected or (leases.is_asking and index not in self._starved):
                return False
        return not stream.is_exhausted

    def _exchange(self, now: float) -> None:
        stream = self._stream
        self._share_shards()
        held, finished = stream.cursors, stream.finished_shards()
        self._starved = {
            index
            for index, group in enumerate(self._asked)
            if _count_in(group, held) < group.num_wanted and not _count_in(group, finished)
        }
        groups = stream.wanted(STEPS_AHEAD * self._step_examples, keeps_passes=not self.leases.is_repeating)
        is_urgent = any(
            index not in self._starved and _count_in(group, held) < group.num_wanted
            for index, group in enumerate(groups)
        )
        self.leases.request(sum(group.num_wanted for group in groups), None if is_urgent else now, groups)
        if self.leases.is_asking:
            self._asked = groups

    def _share_shards(self) -> None:
        """Follow the number of learners. A deterministic run has one, and must not depend on when others are seen."""
        if self._is_deterministic or (workload := self._engine.view.workload) is None:
            return
        self._stream.share_among(1 + workload.num_peers)
        for key, text in self._stream.few_parts_warnings().items():
            if key not in self._warned:
                self._warned.add(key)
                self._logger.warning("shards.few", text=text)


def _count_in(group: ShardGroup, shards: Iterable[int]) -> int:
    return sum(group.first <= shard < group.end for shard in shards)


class StreamSupply(Supply):
    """Supplies any other stream. It has no epochs, and reads finished shards again until others arrive."""

    def __init__(self, engine: Engine, stream: DataStream, options: SupplyOptions) -> None:
        self.leases = ShardLeases(engine, stream, rereads=True)
        self._stream = stream
        self._settings = options.settings
        self._name = options.name
        self._is_deterministic = options.is_deterministic
        self._has_data = False
        self._deadline = math.inf

    def prepare_step(self, now: float) -> bool:
        """Exchange shards, and return whether the stream has data for the next step.

        Raises:
            UnreachableError: If it has had none for the join timeout.
        """
        leases, timeout = self.leases, self._settings.join_timeout_seconds
        if leases.adopt(now):
            if self._is_deterministic:  # shards must not join at a step that depends on time
                self._has_data = leases.num_adopted >= self._settings.num_shards
            else:
                self._has_data |= leases.num_adopted > 0  # from then on, it trains even without a broker
            is_urgent = self._is_deterministic and self._stream.finished_shards()  # the step must not depend on time
            leases.request(self._settings.num_shards, None if is_urgent else now)
        if self._has_data and not (self._is_deterministic and leases.is_asking):
            self._deadline = math.inf
            return True
        self._deadline = min(self._deadline, now + timeout)
        if now >= self._deadline:
            raise UnreachableError(
                f"Worker {self._name} got no data shard within {timeout:g} s. The broker is unreachable, or other "
                "workers hold all shards. Start fewer workers, or lower worker.num_shards."
            )
        return False
