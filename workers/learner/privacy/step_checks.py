"""Check in every step what the accountant assumes: whole new Poisson draws, clipped, with noise for that bound.

The checks read shapes, bounds and the order of calls. They never read a gradient's values, which an error would reveal.
"""

import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NoReturn

lazy from opacus.optimizers import DPOptimizerFastGradientClipping

from isles.proto.errors import UsageError
from isles.workers.learner.privacy.draws import Draw, DrawTracker
from isles.workers.learner.privacy.ghost_clipping import GhostClippingWatch

BOUND_TOLERANCE: Final = 1e-6
"""Opacus combines the bounds of the layers in 32 bits."""


class StepChecks:
    """Watches an Opacus optimizer and its loader until `close`.

    A noisy step has one or more parts, each a call of `optimizer.step()`. After a refusal, all later steps are refused
    too, since the optimizer may still hold the refused gradients.
    """

    def __init__(self, optimizer: Any, loader: Any) -> None:
        self._optimizer = optimizer
        self._draws = DrawTracker(loader.batch_sampler, loader.num_workers * (loader.prefetch_factor or 0))
        self.num_parts = 0
        """Calls of `optimizer.step()` that have passed the checks of their batches."""
        self._ghost = GhostClippingWatch(optimizer) if isinstance(optimizer, DPOptimizerFastGradientClipping) else None
        self._announced: deque[Draw] = deque()
        """The draw of each part that BatchMemoryManager has announced, and the optimizer has not yet taken."""
        self._split_draw: Draw | None = None
        self._bounds: list[float] = []
        """The clipping bound of each part of this step."""
        self._passes_per_draw: int | None = None
        self._refusal: str | None = None
        self._pre_step, self._signal_skip_step = optimizer.pre_step, optimizer.signal_skip_step
        optimizer.pre_step, optimizer.signal_skip_step = self._on_part, self._on_announcement

    def close(self) -> None:
        del self._optimizer.pre_step, self._optimizer.signal_skip_step
        self._draws.close()
        if self._ghost is not None:
            self._ghost.close()

    @property
    def is_inside_step(self) -> bool:
        return bool(self._bounds)

    def refuse(self, text: str) -> NoReturn:
        """Raise UsageError, and refuse all later steps."""
        self._refusal = self._refusal or text
        raise UsageError(self._refusal)

    def finish_step(self) -> tuple[int, float]:
        """Return the step's number of draws and their sample rate. Raises UsageError if it must not be taken."""
        with self._refusing():
            num_draws, sample_rate = self._draws.finish_step()
            self._check_noise()
            self._check_divisor(num_draws)
        self._bounds.clear()
        return num_draws, sample_rate

    @contextmanager
    def _refusing(self) -> Iterator[None]:
        if self._refusal is not None:
            raise UsageError(f"An earlier step was refused, so restart the worker. {self._refusal}")
        try:
            yield
        except UsageError as error:
            self._refusal = str(error)
            raise

    def _on_announcement(self, do_skip: bool = True) -> None:
        self._announced.append(self._draws.latest)
        self._signal_skip_step(do_skip)

    def _on_part(self, closure: Any = None) -> Any:
        with self._refusing():
            self._check_part()
        for group in self._optimizer.param_groups:
            for parameter in group["params"]:
                if not parameter.requires_grad:
                    parameter.grad = None  # frozen after its backward pass, it would be stepped without noise
        return self._pre_step(closure)

    def _check_part(self) -> None:
        optimizer = self._optimizer
        if self._ghost is not None:
            size, bound = self._ghost.take()
            sizes = [size]
        else:
            sizes = _batch_sizes(optimizer)
            bound = math.hypot(*getattr(optimizer, "max_grad_norms", [optimizer.max_grad_norm]))
        if not self._bounds and any(parameter.summed_grad is not None for parameter in optimizer.params):
            raise UsageError("The optimizer holds gradients of an earlier step. Call optimizer.zero_grad() each step.")
        if self._announced and (draw := self._announced.popleft()) is not self._split_draw:
            self._draws.require_whole()
            self._split_draw = draw
        for size in sizes:
            self._draws.consume(size)
        self._bounds.append(bound)
        self.num_parts += 1

    def _check_noise(self) -> None:
        bound, noise_bound = max(self._bounds), float(self._optimizer.max_grad_norm)
        if not 0 < bound <= noise_bound * (1 + BOUND_TOLERANCE) < math.inf:
            raise UsageError(
                f"The examples were clipped to {bound:g}, but the noise is for max_grad_norm = {noise_bound:g}. Use a "
                "positive, finite bound. Change it only with flat clipping outside ghost mode, between noisy steps."
            )

    def _check_divisor(self, num_draws: int) -> None:
        """Opacus divides the noisy sum by its backward passes, so their number must not follow the size of a draw."""
        if self._optimizer.loss_reduction != "mean":
            return
        passes_per_draw = math.ceil(self._optimizer.accumulated_iterations / num_draws)
        if self._passes_per_draw not in (None, passes_per_draw):
            raise UsageError(
                "The number of backward passes for a batch has changed. It scales the step, and would reveal the "
                "batch's size. Split batches with privacy.batches(max_physical_batch_size)."
            )
        self._passes_per_draw = passes_per_draw


def _batch_sizes(optimizer: Any) -> list[int]:
    """Return the number of examples in each backward pass since `zero_grad`."""
    by_parameter = []
    for parameter in optimizer.params:
        if (samples := getattr(parameter, "grad_sample", None)) is None:
            raise UsageError(
                "A trainable parameter has no per-example gradient. Call backward() before optimizer.step(), with the "
                "model that make_private returned, in training mode."
            )
        passes = samples if isinstance(samples, list) else [samples]
        by_parameter.append([len(gradients) for gradients in passes])
    by_pass = [set(sizes) for sizes in zip(*by_parameter, strict=False)]
    # For an empty batch, Opacus gives an embedding one row of zeros.
    if len(set(map(len, by_parameter))) > 1 or any(len(sizes) > 1 and sizes != {0, 1} for sizes in by_pass):
        raise UsageError(
            "The layers saw different numbers of examples, so Opacus cannot clip each example. Keep the examples in "
            "the first dimension of each layer's input."
        )
    return [min(sizes) for sizes in by_pass]
