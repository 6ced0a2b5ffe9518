"""Check that ghost clipping has clipped all of a gradient.

In this mode Opacus clips in the `backward` of its criterion's loss, and the optimizer takes whatever gradient it finds.
The learner is not given the criterion, so that method is wrapped, once and for all optimizers.
"""

from collections import Counter
from collections.abc import Callable
from functools import cache, wraps
from typing import Any, Final

from torch import Tensor
lazy from opacus.utils.fast_gradient_clipping_utils import DPTensorFastGradientClipping

from isles.proto.errors import UsageError
from isles.workers.learner import private_names


class GhostClippingWatch:
    """Watches the backward passes for one optimizer until `close`."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._clipped: tuple[int, float] | None = None
        self._gradients: list[tuple[Tensor, int]] = []
        _wrap_backward()
        _WATCHES[id(optimizer)] = self

    def close(self) -> None:
        _WATCHES.pop(id(self._optimizer), None)

    def backward(self, loss: Any, run: Callable[[Any], None]) -> None:
        """Run Opacus's backward pass. Raises UsageError if it does not bound each example's gradient."""
        self._clipped, self._gradients = None, []
        if loss.loss_per_sample.ndim != 1:
            raise UsageError(
                "Ghost clipping needs one loss for each example, but the criterion's result has "
                f"{loss.loss_per_sample.ndim} dimensions. Squeeze the outputs and targets, or pass `shape` to it."
            )
        _check_uses(loss)
        run(loss)
        size = len(loss.loss_per_sample)
        has_pending_forward = any(map(private_names.forward_counter_of, self._optimizer.params))
        if has_pending_forward or len(loss.module.per_sample_gradient_norms) != size:
            raise UsageError(
                "Ghost clipping did not measure the gradient of each example in this batch. Keep the examples in the "
                "first dimension of each layer's input, and run other forward passes under torch.no_grad()."
            )
        self._clipped = size, float(loss.module.max_grad_norm)
        self._gradients = self._present_gradients()

    def take(self) -> tuple[int, float]:
        """Return the gradient's number of examples and their bound. Raises UsageError unless Opacus left it so."""
        clipped, self._clipped = self._clipped, None
        expected = [(id(gradient), version) for gradient, version in self._gradients]
        found = [(id(gradient), version) for gradient, version in self._present_gradients()]
        self._gradients = []
        if clipped is None or found != expected:
            raise UsageError(
                "This step's gradient was not clipped by Opacus, or was changed afterwards. With ghost clipping, "
                "compute the loss with the criterion that make_private returned, and call optimizer.step() right "
                "after its backward()."
            )
        return clipped

    def _present_gradients(self) -> list[tuple[Tensor, int]]:
        gradients = [parameter.grad for parameter in self._optimizer.params if parameter.grad is not None]
        return [(gradient, private_names.version_counter_of(gradient)) for gradient in gradients]


_WATCHES: Final[dict[int, GhostClippingWatch]] = {}
"""By the ID of the optimizer."""


@cache
def _wrap_backward() -> None:
    original = DPTensorFastGradientClipping.backward

    @wraps(original)
    def backward(loss: Any) -> None:
        if (watch := _WATCHES.get(id(loss.optimizer))) is None:
            original(loss)
        else:
            watch.backward(loss, original)

    DPTensorFastGradientClipping.backward = backward


def _check_uses(loss: Any) -> None:
    """Refuse a parameter that reaches the loss outside its layer, where Opacus does not measure its gradient."""
    hooks = loss.module
    uses = _count_uses(loss.loss_per_sample)
    for layer in hooks.iterate_submodules(private_names.hooked_module_of(hooks)):
        is_standard = type(layer) in hooks.GRAD_SAMPLERS  # other layers may use a parameter several times in a call
        for name, parameter in layer.named_parameters(recurse=False):
            if not uses[id(parameter)]:
                continue
            num_calls = private_names.forward_counter_of(parameter)
            if num_calls == 0 or (is_standard and uses[id(parameter)] > num_calls):
                raise UsageError(
                    f"The loss uses {type(layer).__name__}.{name} outside that layer's forward pass in training mode, "
                    "where ghost clipping cannot bound it. Use it only through the layer, and replace a penalty with "
                    "the optimizer's weight_decay."
                )


def _count_uses(loss: Tensor) -> Counter[int]:
    """Count the edges of the autograd graph that lead to each leaf, by the leaf's ID."""
    uses: Counter[int] = Counter()
    pending: list[Any] = [] if loss.grad_fn is None else [loss.grad_fn]
    seen = set(pending)
    while pending:
        for node, _ in pending.pop().next_functions:
            # Under autocast, all uses of a weight share one cast.
            is_cast = node is not None and node.name() == "ToCopyBackward0"
            source: Any = node.next_functions[0][0] if is_cast else node
            if hasattr(source, "variable"):
                uses[id(source.variable)] += 1
            elif node is not None and node not in seen:
                seen.add(node)
                pending.append(node)
    return uses
