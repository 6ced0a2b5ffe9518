"""Count the bytes of living tensors, also of fake ones, while a model runs."""

import weakref
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from isles.workers.learner.private_names import TorchDispatchMode, is_fake, tree_leaves


class TooManyOperationsError(Exception):
    """A trace has used up its operations."""


class TensorMemory(TorchDispatchMode):
    """Follows the bytes of all living tensors that were created in this mode.

    Args:
        existing: Tensors whose views are not new memory.
        operations_max: Raise TooManyOperationsError after this many operations.
    """

    def __init__(self, existing: Iterable[Tensor] = (), operations_max: float = float("inf")) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.bytes = self.peak = 0
        self._operations_left = operations_max
        self._seen = weakref.WeakSet(tensor.untyped_storage() for tensor in existing)

    def __torch_dispatch__(self, function: Any, _types: Any, arguments: Any = (), options: Any = None) -> Any:
        self._operations_left -= function.namespace != "prim"
        if self._operations_left < 0:
            raise TooManyOperationsError
        if function.__name__ == "_grouped_mm.default" and is_fake(arguments[0]):  # its fake kernel takes only bf16
            result = function(*(one.bfloat16() for one in arguments[:2]), *arguments[2:]).to(arguments[0].dtype)
        else:
            result = function(*arguments, **(options or {}))
        for tensor in (one for one in tree_leaves(result) if isinstance(one, Tensor)):
            if (storage := tensor.untyped_storage()) not in self._seen:
                self._seen.add(storage)
                weakref.finalize(storage, self._change, -storage.nbytes()).atexit = False
                self._change(storage.nbytes())
        return result

    def _change(self, num_bytes: int) -> None:
        self.bytes += num_bytes
        self.peak = max(self.peak, self.bytes)


@contextmanager
def skipping_repeats(blocks: Sequence[nn.Module], memory: TensorMemory) -> Iterator[None]:
    """Run only the first two and the last of equal blocks. The others just hold as much memory as the second did.

    This makes a trace on fake tensors several times faster. Only blocks that map a tensor to one of its shape are
    skipped.
    """
    kinds: list[Hashable] = [(type(one), *((p.shape, p.requires_grad) for p in one.parameters())) for one in blocks]
    last = dict(zip(kinds, blocks, strict=True))
    runs: Counter[Hashable] = Counter()
    kept: dict[Hashable, int] = {}
    measuring: list[tuple[Hashable, int]] = []

    def forward(block: nn.Module, kind: Hashable, *inputs: Any, **options: Any) -> Any:
        while measuring:  # the block before has returned, and its temporaries are freed
            key, before = measuring.pop()
            kept[key] = max(0, memory.bytes - before)
        shape = getattr(inputs[0], "shape", None) if inputs else None
        key, before = (kind, shape), memory.bytes
        if key in kept and block is not last[kind]:
            trained = [one for one in block.parameters() if one.requires_grad]
            return _Hold.apply(inputs[0], kept[key], *trained)
        output = type(block).forward(block, *inputs, **options)
        runs[key] += 1
        if runs[key] == 2 and isinstance(output, Tensor) and output.shape == shape:
            measuring.append((key, before))
        return output

    for block, kind in zip(blocks, kinds, strict=True):
        block.forward = partial(forward, block, kind)
    try:
        yield
    finally:
        for block in blocks:
            del block.forward


class _Hold(torch.autograd.Function):
    """Keeps some bytes until the backward pass, which gives each parameter a gradient."""

    @staticmethod
    def forward(context: Any, hidden: Tensor, num_bytes: int, *parameters: Tensor) -> Tensor:
        context.save_for_backward(hidden.new_empty(num_bytes, dtype=torch.uint8), *parameters)
        return hidden.view_as(hidden)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        return gradient, None, *map(torch.empty_like, context.saved_tensors[1:])
