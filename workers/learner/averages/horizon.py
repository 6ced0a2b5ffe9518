"""Give a script's weight average one machine's horizon.

The script updates its average on this worker's steps only. Its decay shows in a sample of one tensor, whatever warm-up
or interval it has. The average then takes the same decay for the other workers' steps, towards the present weights.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from isles.workers.learner.averages.tensors import AverageTensors
from isles.workers.learner.telemetry import HostCopy
from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.samples import sample
from isles.workers.learner.view import View

READ_STEPS: Final = 8
"""Steps between two readings of the decay. One from a GPU takes effect a step later, when it has arrived."""
WEIGHT_MIN: Final = 0.002
"""Smallest correction that is applied. A smaller one waits for more, since it costs a pass over the model."""


class AverageHorizon:
    """Corrects the average of `ema=`. Create it before the join, which replaces the model's weights."""

    def __init__(self, average: AverageTensors, view: Callable[[], View]) -> None:
        self._average, self._view = average, view
        pairs = average.pairs
        self._probe = max(range(len(pairs)), key=lambda at: (pairs[at][1].requires_grad, local(pairs[at][1]).numel()))
        self._is_fresh = is_copy(*map(sample, pairs[self._probe]))
        """Whether the script has only copied the model, instead of loading an average."""
        self._before: Tensor | None = None
        self._own_log: Tensor | float = 0.0
        """The logarithm of the script's decay since the last reading."""
        self._owed_log = 0.0
        self._num_steps = self._tokens = self._tokens_read = 0
        self._late: tuple[HostCopy, int] | None = None
        """A reading of `_own_log`, and the worker's tokens at that time."""

    @torch.no_grad()
    def start(self) -> None:
        average, view = self._average, self._view()
        if average.work < 0:
            average.work.fill_(view.work_done)
            for mean, source in average.pairs if self._is_fresh else ():
                local(mean).copy_(local(source))
        self._tokens = self._tokens_read = view.tokens
        self._before = self._sample()[0]

    @torch.no_grad()
    def after_step(self) -> None:
        if self._before is None:
            return
        mean, source = self._sample()
        self._own_log = self._own_log + torch.log1p(-_weight(self._before, mean, source).clamp(0, 0.999))
        self._before = mean
        self._num_steps += 1
        if self._num_steps % READ_STEPS == 0:
            self._late, self._own_log = (HostCopy({"log": self._own_log}), self._view().tokens), 0.0
            if self._late[0].is_late:
                return
        if self._late is not None:
            (reading, tokens), self._late = self._late, None
            if own_log := reading.means()["log"]:
                self._average.log_decay.fill_(own_log / max(1, tokens - self._tokens_read))
                self._tokens_read = tokens
                self._catch_up(WEIGHT_MIN)

    def finish(self) -> None:
        """Cover the rest of the run. Call it on the final weights: a worker that returns late has only older ones."""
        self._catch_up(0.0)

    @torch.no_grad()
    def _catch_up(self, weight_min: float) -> None:
        average, view = self._average, self._view()
        own, self._tokens = view.tokens - self._tokens, view.tokens
        others = view.work_done - float(average.work) - own
        if not view.budget["tokens"]:  # a budget in rounds does not count them
            others = own * view.num_peers
        average.work.fill_(view.work_done)
        self._owed_log += float(average.log_decay) * max(0.0, others)
        if (weight := -math.expm1(self._owed_log)) > weight_min:
            for mean, source in average.pairs:
                local(mean).lerp_(local(source).to(local(mean)), weight)
            self._owed_log, self._before = 0.0, self._sample()[0]

    def _sample(self) -> tuple[Tensor, Tensor]:
        mean, source = self._average.pair(self._probe)
        values = sample(mean).float()
        return values, sample(source).to(values)


def _weight(before: Tensor, now: Tensor, source: Tensor) -> Tensor:
    """Return the w for which `now` is nearest to `before.lerp(source, w)`."""
    distance = source - before
    return ((now - before) @ distance / (distance @ distance)).nan_to_num(0, 0, 0)


def is_copy(values: Tensor, of_model: Tensor) -> bool:
    """Return whether two samples are equal, up to a cast to 16 bits."""
    return values.shape == of_model.shape and torch.allclose(values.float().cpu(), of_model.float().cpu(), rtol=0.01)
