"""A log of tensor operations, from which the values of any one tensor can be computed later.

A replay runs only the operations that the tensor depends on, in their original order and with the original generator
states, so its result is bit-equal to that of running the program.
"""

import itertools
import mmap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch import Tensor

from isles.workers.learner.private_names import to_copy_operator, tree_leaves, tree_map_only
from isles.workers.learner.tensors.dtensors import Box, cut

_NUMBERS: Final = itertools.count()


@dataclass(eq=False)
class DeferredStorage:
    """The storage of a tensor and its views."""

    size_bytes: int
    last_write: Operation | None = None
    """None while it is uninitialised."""


@dataclass(frozen=True, eq=False)
class StorageView:
    """A tensor's place in its storage."""

    memory: DeferredStorage
    dtype: torch.dtype
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    @classmethod
    def of(cls, tensor: Tensor, memory: DeferredStorage) -> StorageView:
        return cls(memory, tensor.dtype, tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()))

    def on(self, storage: torch.UntypedStorage) -> Tensor:
        empty = torch.empty(0, dtype=self.dtype, device=storage.device)
        return empty.set_(storage, self.offset, self.shape, self.stride)


@dataclass(eq=False)
class Operation:
    """One call of an operator. Its arguments hold a `StorageView` for each tensor that has no values yet."""

    function: Any
    arguments: tuple[Sequence[Any], dict[str, Any]]
    needs: list[Operation]
    """The last writes to the memory that it reads."""
    results: Sequence[StorageView] = ()
    """The new tensors that it returns."""
    generator: torch.Generator | None = None
    """The generator that it draws from, if any."""
    generator_state: Tensor | None = None
    default_dtype: torch.dtype = field(default_factory=torch.get_default_dtype)
    number: int = field(default_factory=_NUMBERS.__next__)

    @property
    def memories(self) -> list[DeferredStorage]:
        return [leaf.memory for leaf in (*tree_leaves(self.arguments), *self.results) if isinstance(leaf, StorageView)]


@torch.no_grad()
def run(operation: Operation) -> Any:
    """Run an operation now, on temporary copies of its inputs, and return its result."""
    return _call(operation, _replay(operation.needs, operation.memories))


@torch.no_grad()
def compute(view: StorageView, box: Box | None = None) -> Tensor:
    """Return a tensor's values on the host, or only the part `box` of them."""
    write = view.memory.last_write
    if box is not None and write is not None and _is_cast_of_stored(write, view):  # read only this part of the file
        return cut(write.arguments[0][0], box).to(view.dtype)
    storages = _replay([] if write is None else [write], [view.memory])
    whole = _tensor(view, storages)
    return whole if box is None else cut(whole, box)


def _is_cast_of_stored(write: Operation, view: StorageView) -> bool:
    if write.function is not to_copy_operator or write.needs:
        return False
    return isinstance(write.arguments[0][0], Tensor) and vars(write.results[0]) == vars(view)


def _replay(last: Sequence[Operation], kept: Sequence[DeferredStorage]) -> dict[DeferredStorage, torch.UntypedStorage]:
    """Run these operations and all that they need. Storage that is not `kept` is freed after its last use."""
    needed, stack = set(), list(last)
    while stack:
        if (operation := stack.pop()) not in needed:
            needed.add(operation)
            stack += operation.needs
    ordered = sorted(needed, key=lambda operation: operation.number)
    last_uses = {memory: operation for operation in ordered for memory in operation.memories if memory not in kept}
    storages: dict[DeferredStorage, torch.UntypedStorage] = {}
    for operation in ordered:
        with _as_recorded(operation):
            _call(operation, storages)
        for memory in operation.memories:
            if last_uses.get(memory) is operation:
                storages.pop(memory, None)
    return storages


def _call(operation: Operation, storages: dict[DeferredStorage, torch.UntypedStorage]) -> Any:
    arguments, options = tree_map_only(StorageView, lambda view: _tensor(view, storages), operation.arguments)
    result = operation.function(*arguments, **options)
    for view, tensor in zip(operation.results, tree_leaves(result) if operation.results else (), strict=True):
        if vars(StorageView.of(tensor, view.memory)) == vars(view):
            storages[view.memory] = tensor.untyped_storage()
        else:  # the meta kernel predicted other strides
            _tensor(view, storages).copy_(tensor)
    return result


def _tensor(view: StorageView, storages: dict[DeferredStorage, torch.UntypedStorage]) -> Tensor:
    if view.memory not in storages:
        storages[view.memory] = _allocate(view.memory.size_bytes)
    return view.on(storages[view.memory])


def _allocate(size_bytes: int) -> torch.UntypedStorage:
    """Return memory that goes back to the system when it is freed.

    glibc allocates tensors of up to 32 MiB on its heap, which they fragment: by 2.7 GB for a 12 B model.
    """
    pages = mmap.mmap(-1, max(1, size_bytes), flags=mmap.MAP_PRIVATE)
    return torch.frombuffer(pages, dtype=torch.uint8).untyped_storage()


@contextmanager
def _as_recorded(operation: Operation) -> Iterator[None]:
    """Restore the default dtype and the generator's state for one operation."""
    dtype, generator = torch.get_default_dtype(), operation.generator
    state = None if generator is None else generator.get_state()
    try:
        torch.set_default_dtype(operation.default_dtype)
        if generator is not None and operation.generator_state is not None:
            generator.set_state(operation.generator_state)
        yield
    finally:
        torch.set_default_dtype(dtype)
        if generator is not None and state is not None:
            generator.set_state(state)
