"""Divide the training text into 1,024 virtual shards, and read the leased ones.

The text is split into windows of context + 1 bytes that overlap by one: a window's last target is the next one's first
input. Windows are assigned round-robin, so every shard covers the whole text. Shards are computed, never stored.

The broker leases each shard with its cursor, the number of windows consumed since the run began. The cursor alone
determines the next window, so a change of holder skips nothing and repeats only unsubmitted work.

    pass  = cursor // windows per shard     completed passes over the shard
    place = cursor %  windows per shard     index into a permutation seeded by (seed, shard, pass)
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from torch import Tensor

from isles.proto.errors import UsageError

NUM_SHARDS: Final = 1024
"""Enough that 64 learners hold 16 each, so that every batch mixes many places of the text."""


@dataclass(frozen=True, slots=True)
class ShardPlan:
    """The positions of every shard's windows; identical in all processes of a run."""

    num_bytes: int
    context: int
    seed: int = 0
    num_shards: int = NUM_SHARDS

    def __post_init__(self) -> None:
        """Raise UsageError if the text is too short for one window per shard."""
        if self.windows_per_shard < 1:
            needed = self.num_shards * self.context + 1
            raise UsageError(
                f"The corpus has {self.num_bytes} bytes of training text, but {self.num_shards} shards of at least one "
                f"window of {self.context + 1} bytes need {needed}. Add text or lower task.context."
            )

    @property
    def windows_per_shard(self) -> int:
        """The length of one pass, equal for all shards."""
        return (self.num_bytes - 1) // self.context // self.num_shards

    def order(self, shard: int, pass_number: int) -> list[int]:
        """Return a shard's window order for one pass: a permutation of range(windows_per_shard).

        Sorts the windows by the raw numbers of a Philox generator. Unlike the shuffles of random libraries, its
        stream is guaranteed to stay the same in future releases of numpy.
        """
        keys = np.random.Philox(np.random.SeedSequence([self.seed, shard, pass_number]))
        return [int(i) for i in np.argsort(keys.random_raw(self.windows_per_shard), kind="stable")]

    def start(self, shard: int, window: int) -> int:
        """Return the offset of a window's first byte; the window ends context + 1 bytes later."""
        return (window * self.num_shards + shard) * self.context


class ShardReader:
    """Draws batches from the shards that a learner holds; all its state is in `cursors`."""

    def __init__(self, text: Tensor, plan: ShardPlan, batch_size: int, shards: Mapping[int, int] | None = None) -> None:
        """Read windows of `text`, uint8 (plan.num_bytes,), in batches of `batch_size`; `shards` as in `replace`."""
        assert len(text) == plan.num_bytes
        self._text = text
        self._plan = plan
        self._batch_size = batch_size
        self._cursors: dict[int, int] = {}
        self._first_passes: dict[int, int] = {}
        self._turns: deque[int] = deque()
        self._orders: dict[int, tuple[int, list[int]]] = {}
        self._spans = torch.arange(plan.context + 1)
        self.replace(shards or {})

    @property
    def cursors(self) -> dict[int, int]:
        """Shard -> windows taken since the run began, of all shards held now; a copy."""
        return dict(self._cursors)

    def replace(self, leased: Mapping[int, int]) -> None:
        """Hold exactly the shards in `leased` (shard -> cursor).

        A shard that is already held continues from the larger cursor, since the broker knows only submitted work. New
        shards join the end of the rotation.

        Raises:
            UsageError: If a shard or cursor is out of range.
        """
        for shard, cursor in leased.items():
            if not 0 <= shard < self._plan.num_shards or cursor < 0:
                raise UsageError(
                    f"Shard {shard} with cursor {cursor} is out of range for this run's {self._plan.num_shards} "
                    "shards. The broker and this worker disagree about the data; run the same release on both."
                )
        held = self._cursors
        self._cursors = {shard: max(leased[shard], held.get(shard, 0)) for shard in sorted(leased)}
        self._first_passes = {shard: self._first_passes.get(shard, self._pass(shard)) for shard in self._cursors}
        self._orders = {shard: order for shard, order in self._orders.items() if shard in leased}
        kept = [shard for shard in self._turns if shard in leased]
        self._turns = deque(kept + [shard for shard in self._cursors if shard not in held])

    def seek(self, num_batches: int) -> None:
        """Hold every shard, as a single reader would after `num_batches`. For private data, which has no leases."""
        cursor, turn = divmod(num_batches * self._batch_size, self._plan.num_shards)
        self.replace({})
        self.replace({shard: cursor + (shard < turn) for shard in range(self._plan.num_shards)})
        self._turns.rotate(-turn)

    def finished_shards(self) -> dict[int, int]:
        """Return shard -> cursor for shards that completed a pass since they were leased."""
        return {shard: self._cursors[shard] for shard in self._cursors if self._pass(shard) > self._first_passes[shard]}

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """Return inputs and targets, both int64 (batch size, context) on the CPU, drawn round-robin from the shards.

        A shard may supply several windows. Finished shards are reread until replaced, so training continues during a
        broker outage.

        Raises:
            UsageError: If no shard is held.
        """
        if not self._turns:
            raise UsageError("This worker holds no data shard: there are more workers than shards. Stop some of them.")
        starts = torch.tensor([self._next_start() for _ in range(self._batch_size)])
        windows = self._text[starts.unsqueeze(1) + self._spans].long()  # (B, T + 1)
        return windows[:, :-1].contiguous(), windows[:, 1:].contiguous()

    def _next_start(self) -> int:
        """Take one window of the shard whose turn it is."""
        shard = self._turns[0]
        self._turns.rotate(-1)
        pass_number, place = divmod(self._cursors[shard], self._plan.windows_per_shard)
        order = self._orders.get(shard)
        if order is None or order[0] != pass_number:
            order = self._orders[shard] = (pass_number, self._plan.order(shard, pass_number))
        self._cursors[shard] += 1
        return self._plan.start(shard, order[1][place])

    def _pass(self, shard: int) -> int:
        return self._cursors[shard] // self._plan.windows_per_shard


def validation_windows(text: Tensor, num_windows: int, context: int) -> tuple[Tensor, Tensor]:
    """Return evenly spaced validation windows as inputs and targets, both int64 (windows, context).

    `text` is uint8 (bytes,). Fewer windows are returned if they would overlap, so no target counts twice.

    Raises:
        UsageError: If the text is shorter than one window.
    """
    capacity = (len(text) - 1) // context
    if capacity < 1:
        raise UsageError(
            f"The held-out text has {len(text)} bytes, fewer than one window of {context + 1}. Add text to the corpus "
            "or lower task.context."
        )
    count = min(num_windows, capacity)
    last = len(text) - context - 1
    starts = torch.tensor([index * last // max(1, count - 1) for index in range(count)])
    windows = text[starts.unsqueeze(1) + torch.arange(context + 1)].long()
    return windows[:, :-1].contiguous(), windows[:, 1:].contiguous()
