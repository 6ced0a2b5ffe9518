"""Divide a stream of examples among learners, by leasing its files from the broker.

All ranks read the same examples, so they reach the end of a file in the same call.
"""

import time
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from isles.proto.errors import UsageError
from isles.proto.messages import ShardGroup
from isles.workers.learner.data.answers import await_answer
from isles.workers.learner.data.leases import ASK_SHARDS_SECONDS, ShardLeases
from isles.workers.learner.data.stream_shards import Example, SourceShards, StreamSource
from isles.workers.learner.engine import Engine

HANDOVER_SECONDS: Final = 60.0
"""Time that a new learner waits for shards. A peer that holds them all needs a heartbeat and a step to return some."""


class StreamFiles(NamedTuple):
    """A stream as files that can be read on their own. Together they have at most `SHARDS_MAX` shards."""

    sources: Sequence[StreamSource]
    has_common_epochs: bool = False
    """Whether a source that has ended waits for the others, instead of starting again."""
    is_legacy: bool = False
    """Whether the cursors mean what they did in release 0.5."""


class _HeldSources:
    """The `Reader` of a stream."""

    def __init__(self, files: StreamFiles) -> None:
        self.sources: list[SourceShards] = []
        self.num_shards, self.num_learners = 0, 1
        for source in files.sources:
            self.sources.append(SourceShards(source, self.num_shards, is_legacy=files.is_legacy))
            self.num_shards = self.sources[-1].shards.stop

    @property
    def cursors(self) -> dict[int, int]:
        return {shard: lease.cursor for source in self.sources for shard, lease in source.leases.items()}

    def replace(self, leased: Mapping[int, int]) -> None:
        for source in self.sources:
            source.replace(leased)

    def finished_shards(self) -> dict[int, int]:
        return {shard: end for source in self.sources for shard, end in source.to_return(self.num_learners).items()}


class LeasedStream:
    """The endless examples of a started learner. The constructor, `read_ahead` and `step` are collective.

    `ShardLeases` exchanges the shards. Only reading shows where a file ends, so no request can be made in advance, and
    this class waits for each answer.
    """

    def __init__(self, engine: Engine, files: StreamFiles) -> None:
        self._engine = engine
        self._files = files
        self._held = _HeldSources(files)
        self._leases = ShardLeases(engine, self._held, total=self._held.num_shards)
        self._sources = list(self._held.sources)
        """Those that are not known to be empty."""
        self._spare_number: int = engine.broadcast(engine.data_seed)
        self._has_warned = False
        self._untrained: list[Example] = []
        self._num_drawn = self.num_delivered = 0

    def read_ahead(self, count: int) -> None:
        """Read until `count` examples await training."""
        self._exchange()
        while len(self._untrained) < count:
            for source in self._sources:
                if not source.unfinished:
                    self._refill(source)
            source = self._next_source()
            if (example := source.read()) is not None:
                self._untrained.append(example)
            elif source.num_empty > 2 * len(source.shards) + 1:
                self._drop_empty(source)
            else:
                self._exchange_now()
                if source.num_empty > len(source.shards):  # other learners may hold all shards that are not empty
                    self._use_spare(source)

    def draw(self, count: int) -> list[Any]:
        """Return the next `count` of the examples that were read ahead. They are the same on all ranks."""
        first, self._num_drawn = self._num_drawn, self._num_drawn + count
        if self._num_drawn > len(self._untrained):
            raise UsageError("The training loader was read beyond the next step. Let only the trainer iterate over it.")
        return [example.value for example in self._untrained[first : self._num_drawn]]

    def rewind(self) -> None:
        """Draw the undelivered examples again, because the loader discarded them."""
        self._num_drawn = self.num_delivered

    def deliver(self, count: int) -> None:
        """Record that the ranks together have received the next `count` examples."""
        self.num_delivered += count

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None:
        """Call `Learner.step` with the cursors after the delivered examples."""
        held = {lease for source in self._held.sources for lease in source.leases.values()}
        cursors = {one.lease.shard: one.cursor for one in self._untrained[: self.num_delivered] if one.lease in held}
        del self._untrained[: self.num_delivered]
        self._num_drawn, self.num_delivered = max(0, self._num_drawn - self.num_delivered), 0
        self._engine.step(tokens, cursors, metrics=metrics)

    def _next_source(self) -> SourceShards:
        """Return the source that is furthest behind its share of the mixture."""
        if not self._files.has_common_epochs or any(source.has_spare for source in self._sources):  # it has no epoch
            return min(self._sources, key=lambda source: source.cost)
        chosen = min(self._sources, key=lambda source: (source.epoch, source.cost))
        for source in self._sources:
            source.cost = max(source.cost, chosen.cost)  # one that waits has nothing to make up for
        return chosen

    def _exchange(self) -> None:
        """Adopt the broker's answer, return what is finished or not this learner's share, and ask for what it lacks."""
        held = self._held
        if (workload := self._engine.view.workload) is not None:
            held.num_learners = workload.num_peers + 1
        if self._leases.adopt():
            groups = [
                ShardGroup(first=one.shards.start, end=one.shards.stop, num_wanted=one.num_wanted(held.num_learners))
                for one in held.sources
            ]
            self._leases.request(sum(group.num_wanted for group in groups), groups=groups if len(groups) > 1 else ())

    def _exchange_now(self) -> None:
        """Exchange shards and wait for the answer, so that its timing does not decide the order of the examples."""
        await_answer(self._engine)
        self._exchange()
        await_answer(self._engine)
        self._leases.adopt()

    def _refill(self, source: SourceShards) -> None:
        """Give a source something to read. Training goes on when the broker is unreachable or has no shard."""
        engine, deadline = self._engine, time.monotonic() + HANDOVER_SECONDS
        self._exchange_now()
        while not source.unfinished:
            if engine.is_awaiting_shards or engine.stop_requested or engine.view.budget_reached:
                self._use_spare(source)
            elif self._may_get_shards(source) and engine.broadcast(time.monotonic() < deadline):
                time.sleep(ASK_SHARDS_SECONDS)
                engine.poll()
                self._exchange_now()
            else:
                self._warn_of_repeats(source)
                self._use_spare(source)

    def _may_get_shards(self, source: SourceShards) -> bool:
        return not (self._has_warned or self._files.is_legacy) and self._held.num_learners <= len(source.shards)

    def _warn_of_repeats(self, source: SourceShards) -> None:
        if not self._has_warned:
            if self._may_get_shards(source):
                advice = "Those workers free shards after their next step, so check that they are training."
            else:
                advice = "Split the data into more files than there are workers."
            self._has_warned = True
            warnings.warn(
                f"Other workers hold all {len(source.shards)} shards of {self._name_of(source)}, so "
                f"{self._engine.view.name} repeats their examples until one is free. {advice}",
                stacklevel=2,
            )

    def _use_spare(self, source: SourceShards) -> None:
        self._spare_number += 1
        source.use_spare(self._spare_number)

    def _drop_empty(self, source: SourceShards) -> None:
        if len(self._sources) == 1:
            raise UsageError("The training stream has no examples. Check its files and filters.")
        warnings.warn(f"No examples come from {self._name_of(source)}. Check its files and filters.", stacklevel=2)
        self._sources.remove(source)

    def _name_of(self, source: SourceShards) -> str:
        sources = self._held.sources
        return f"source {sources.index(source) + 1} of the training stream" if sources[1:] else "the training stream"
