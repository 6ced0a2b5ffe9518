"""Give a script's weight average one machine's horizon, and refuse an average that `Learner` was not given.

The script updates its average on this worker's steps only. Its decay shows in a sample of one tensor, whatever warm-up
or interval it has. The average then takes the same decay for the other workers' steps, towards the present weights.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.workers.learner.checks.check import Check
from isles.workers.learner.loop.average_tensors import AverageTensors
from isles.workers.learner.optimizers.copies import nested_optimizers
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.telemetry import HostCopy
from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.inspection import has_memory
from isles.workers.learner.tensors.samples import sample

READ_STEPS: Final = 8
"""Steps between two readings of the decay. One from a GPU takes effect a step later, when it has arrived."""
WEIGHT_MIN: Final = 0.002
"""Smallest correction that is applied. A smaller one waits for more, since it costs a pass over the model."""
WINDOW_STEPS: Final = 12
"""Steps in which to see an undeclared copy move. Some averages are updated in every tenth."""
LATE_START: Final = 0.25
"""The progress from which a start leaves an undeclared average too little time to forget the initial weights."""
WINDOWS_MIN: Final = 2
"""Windows in a row in which it must move like an average."""


class View(Protocol):
    """The learner's properties that the checks read."""

    @property
    def tokens(self) -> int: ...

    @property
    def work_done(self) -> float: ...

    @property
    def budget(self) -> dict[str, Any]: ...

    @property
    def workload(self) -> dict[str, Any] | None: ...


class AverageHorizon(Check):
    """Corrects the average of `ema=`. Create it before the join, which replaces the model's weights."""

    def __init__(self, average: AverageTensors, view: Callable[[], View]) -> None:
        super().__init__()
        self._average, self._view = average, view
        pairs = average.pairs
        self._probe = max(range(len(pairs)), key=lambda at: (pairs[at][1].requires_grad, local(pairs[at][1]).numel()))
        self._is_fresh = _is_copy(*map(sample, pairs[self._probe]))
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
    def after_step(self, step: StepReport) -> None:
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

    def close(self) -> None:
        self._late = None

    def finish(self) -> None:
        """Cover the rest of the run. Call it on the final weights: a worker that returns late has only older ones."""
        self._catch_up(0.0)

    @torch.no_grad()
    def _catch_up(self, weight_min: float) -> None:
        average, view = self._average, self._view()
        own, self._tokens = view.tokens - self._tokens, view.tokens
        others = view.work_done - float(average.work) - own
        if not view.budget["tokens"]:  # a budget in rounds does not count them
            others = own * (view.workload or {}).get("num_peers", 0)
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


class UndeclaredAverage(Check):
    """Follows the copies of one parameter that exist before the join. A frozen teacher, a snapshot and a twin pass.

    Args:
        model: The script's model.
        optimizers: Their own copies are no averages.
        is_wrong: Returns whether an average would differ from one machine's by now.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], is_wrong: Callable[[], bool]) -> None:
        super().__init__()
        self._optimizers, self._is_wrong = optimizers, is_wrong
        trained = (one for one in model.parameters() if one.requires_grad and _has_values(one))
        matrices = (one for one in trained if one.dim() > 1 and sample(one).any())
        self._parameter = next(matrices, None)
        self._copies = [] if self._parameter is None else _find_copies(self._parameter)
        self._before: list[Tensor] = []
        self._seen: list[Tensor] = []
        """The parameter's samples in the present window."""
        self._num_steps = self._num_windows = 0
        self._window_at = 1
        self._trained: set[int] = set()
        """The IDs of the copies that have had gradients, as a second network with the same initial weights does."""

    def start(self) -> None:
        for copy in (one for one in self._copies if one.requires_grad):
            hook = copy.register_post_accumulate_grad_hook(lambda one: self._trained.add(id(one)))  # type: ignore[no-untyped-call]
            self._hooks.callback(hook.remove)

    @torch.no_grad()
    def after_step(self, step: StepReport) -> None:
        self._num_steps += 1
        if not self._copies or self._parameter is None or self._num_steps < self._window_at:
            return
        if not self._seen:
            self._before = [sample(one) for one in self._copies]
        self._seen.append(sample(self._parameter))
        if len(self._seen) < WINDOW_STEPS:
            return
        is_average = any(map(self._has_averaged, self._copies, self._before, strict=True))
        self._seen, self._num_windows = [], self._num_windows + 1 if is_average else 0
        self._window_at = self._num_steps * (1 if 0 < self._num_windows < WINDOWS_MIN else 2)
        if self._num_windows >= WINDOWS_MIN and self._is_wrong():
            raise ScriptError(
                "The script keeps a moving average of the weights. It would see only this worker's steps, and a "
                "restart sets it back to the initial weights. Pass it to Learner as ema=."
            )

    def _has_averaged(self, copy: Tensor, before: Tensor) -> bool:
        now = sample(copy)
        is_snapshot = any(torch.equal(now, seen.to(now)) for seen in self._seen)
        if is_snapshot or id(copy) in self._trained or self._is_optimizers(copy):
            return False
        before, now, source = before.float(), now.float(), self._seen[-1].to(now.device).float()
        return bool(torch.cosine_similarity(now - before, source - before, dim=0, eps=1e-30) > 0.5)

    def _is_optimizers(self, copy: Tensor) -> bool:
        for optimizer, _ in nested_optimizers(self._optimizers):
            states = (state for state in getattr(optimizer, "state", {}).values() if isinstance(state, dict))
            trained = (one for group in optimizer.param_groups for one in group["params"])
            if any(one is copy for one in (*trained, *(value for state in states for value in state.values()))):
                return True
        return False


def _weight(before: Tensor, now: Tensor, source: Tensor) -> Tensor:
    """Return the w for which `now` is nearest to `before.lerp(source, w)`."""
    distance = source - before
    return ((now - before) @ distance / (distance @ distance)).nan_to_num(0, 0, 0)


def _is_copy(values: Tensor, of_model: Tensor) -> bool:
    """Return whether two samples are equal, up to a cast to 16 bits."""
    return values.shape == of_model.shape and torch.allclose(values.float().cpu(), of_model.float().cpu(), rtol=0.01)


def _has_values(tensor: Tensor) -> bool:
    """Return False for a tensor that cannot be sampled. If it is the model's, the join refuses it."""
    is_dense = not (nn.parameter.is_lazy(tensor) or tensor.is_nested) and has_memory(local(tensor))
    return is_dense and tensor.is_floating_point()


def _find_copies(parameter: Tensor) -> list[Tensor]:
    """Return other tensors with the parameter's values. Nothing refers to them, so the heap is searched."""
    own = sample(parameter)
    return [
        one
        for one in gc.get_objects()
        if type(one) in (Tensor, nn.Parameter, type(parameter)) and _has_values(one)
        if one.shape == parameter.shape and one.grad_fn is None
        if local(one).data_ptr() != local(parameter).data_ptr() and _is_copy(sample(one), own)
    ]
