"""Give a script's weight average one machine's horizon.

The script updates its average in this worker's steps or epochs only. The weights of its updates show the decay, with
any warm-up or interval. An exponential average then takes that decay for the rest of the run's steps or epochs,
towards the present weights. An equal one needs none, since this worker's updates are an even sample of the run.
"""

import math
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from isles.workers.learner.averages.tensors import AverageTensors
from isles.workers.learner.averages.updates import READ_STEPS, UpdateProbe, is_copy
from isles.workers.learner.telemetry import HostCopy
from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.samples import sample
from isles.workers.learner.view import View

WEIGHT_MIN: Final = 0.002
"""Smallest correction that is applied. A smaller one waits for more, since it costs a pass over the model."""
COPY_WEIGHT: Final = 0.999
"""An update with this weight is a copy, with which the average begins anew."""
EQUAL_TOLERANCE: Final = 1.25
"""The factor by which the nth weight of an equal average may differ from 1/n or 1/(n + 1)."""


class AverageHorizon:
    """Corrects the average of `ema=`. Create it before the join, which replaces the model's weights."""

    def __init__(self, average: AverageTensors, view: Callable[[], View]) -> None:
        self._average, self._view = average, view
        pairs = average.pairs
        self._index = max(range(len(pairs)), key=lambda at: (pairs[at][1].requires_grad, local(pairs[at][1]).numel()))
        self._is_fresh = is_copy(*map(sample, pairs[self._index]))
        """Whether the script has only copied the model, instead of loading an average."""
        self.probe: UpdateProbe
        self._weights: list[Tensor] = []
        self._late: tuple[HostCopy, int] | None = None
        """The last `_weights`, and the worker's tokens at that time. From a GPU, they take effect a step later."""
        self._num_equal = self._owed_log = self._missed_epochs = 0.0
        """The first counts the updates while they have equal weights, and is infinite afterwards."""
        self._tokens = self._tokens_read = 0
        self._epoch_end: float | None = None
        self._is_by_epoch: bool | None = None
        self._counts: list[Tensor] = []

    @torch.no_grad()
    def start(self) -> None:
        average, view = self._average, self._view()
        if average.work < 0:
            average.work.fill_(view.work_done)
            for mean, source in average.pairs if self._is_fresh else ():
                local(mean).copy_(local(source))
        self._tokens = self._tokens_read = view.tokens
        self._counts = [one.clone() for one in average.counters]
        self._num_equal = max(map(float, self._counts), default=0.0)
        self.probe = UpdateProbe(lambda: average.pair(self._index))

    def after_step(self) -> None:
        self._weights.append(self.probe.read()[0])
        if len(self._weights) == READ_STEPS:
            self._late, self._weights = (HostCopy({"weights": torch.stack(self._weights)}), self._view().tokens), []
            if self._late[0].is_late:
                return
        if self._late is not None:
            (reading, tokens), self._late = self._late, None
            if own_log := sum(map(self._count_update, reading.tensors()["weights"].tolist())):
                own, self._tokens_read = max(1, tokens - self._tokens_read), tokens
                others, self._is_by_epoch = self._take_others(), False
                is_equal = math.isfinite(self._num_equal)
                self._average.log_decay.fill_(own_log / (own + others if is_equal else own))
                self._catch_up(own_log, others / own)

    def around_batches(self, start: float, end: float) -> None:
        """Measure an update in the code that every worker runs in an epoch, which spans this work of the run."""
        if self._is_by_epoch is False:  # the next step measures an update for leftover gradients
            return
        average, length = self._average, end - start
        if self._epoch_end is None:  # the start of the first epoch whose update the average lacks
            self._epoch_end = max(0, math.ceil(float(average.work) / length) - 1) * length
        self._missed_epochs += max(0.0, start - self._epoch_end) / length
        self._epoch_end = end
        if own_log := self._count_update(float(self.probe.read()[0])):
            average.log_decay.fill_(own_log / length)
            self._catch_up(own_log, self._missed_epochs)
            self._missed_epochs, self._is_by_epoch = 0.0, True
        if self._is_by_epoch:
            average.work.fill_(end)

    def finish(self) -> None:
        """Cover the rest of the run. Call it on the final weights: a worker that returns late has only older ones."""
        self._decay(float(self._average.log_decay) * self._take_others(), 0.0)

    def _count_update(self, weight: float) -> float:
        """Return the logarithm of the decay of what may be an update."""
        if weight <= 0:
            return 0.0
        count = 1 if weight >= COPY_WEIGHT else self._num_equal + 1
        is_equal = count / EQUAL_TOLERANCE <= 1 / min(weight, 1) <= (count + 1) * EQUAL_TOLERANCE
        self._num_equal = count if is_equal else math.inf
        return math.log1p(-min(weight, COPY_WEIGHT))

    def _take_others(self) -> float:
        """Return the other workers' work since the last call."""
        average, view = self._average, self._view()
        own, self._tokens = view.tokens - self._tokens, view.tokens
        others = view.work_done - float(average.work) - own
        average.work.fill_(view.work_done)
        return max(0.0, others) if view.budget["tokens"] else own * view.num_peers  # rounds do not count tokens

    def _catch_up(self, own_log: float, times: float) -> None:
        """Repeat the script's last updates, also in its count of them, which a warm-up may follow."""
        if math.isinf(self._num_equal):
            self._decay(own_log * times, WEIGHT_MIN)
            for counter, before in zip(self._average.counters, self._counts, strict=True):
                counter.add_(((counter - before).clamp(min=0) * times).round().long())
        self._counts = [one.clone() for one in self._average.counters]

    @torch.no_grad()
    def _decay(self, log: float, weight_min: float) -> None:
        self._owed_log += log
        if (weight := -math.expm1(self._owed_log)) > weight_min:
            for mean, source in self._average.pairs:
                local(mean).lerp_(local(source).to(local(mean)), weight)
            self._owed_log = 0.0
            self.probe.reset()
