"""Build a model on the meta device, and compute the values of its parameters later, one at a time.

The ordinary building code runs unchanged. Its large tensors have meta storage but claim to be on the host, because
torch, transformers and peft skip some initialisation of meta tensors. The operations on them are logged for `replay`.
Small tensors, such as rotary frequencies, and the memory-mapped tensors of a checkpoint stay as they are.

A random operation also runs once while it is logged, on a temporary tensor, since a generator cannot skip ahead. All
values are therefore bit-equal to those of an ordinary build, whichever process computes them.
"""

import gc
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, NoReturn, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from isles.proto.codec.torch_codec import HOST
from isles.workers.learner import private_names
from isles.workers.learner.private_names import TorchDispatchMode, schema_of, tree_leaves, tree_map_only
from isles.workers.learner.tensors.dtensors import Box, cut
from isles.workers.trainer.models.replay import DeferredStorage, Operation, StorageView, compute, run

DEFERRED_VALUES_MIN: Final = 1 << 16
"""Smaller tensors are computed at once. A large model has a few thousand, which take less memory than one layer."""
META: Final = torch.device("meta")
OVERWRITING: Final = frozenset({"aten::normal_", "aten::uniform_", "aten::fill_", "aten::zero_", "aten::copy_"})
"""In-place operators that do not read their target. Operators have no tag for this; a missing one only costs time."""
SET_DATA: Final = private_names.set_tensor_data
SERIAL_LOADING: Final = "HF_DEACTIVATE_ASYNC_LOAD"
"""Makes transformers load weights in the calling thread, which is the only one whose operations are logged."""


class NotDeferrableError(Exception):
    """The building code does something that cannot be logged."""


class DeferredModel:
    """A model whose parameters are on the meta device and whose buffers have their values.

    Args:
        build: Builds the model on the host. It must change large tensors only through torch, in the calling thread.

    Raises:
        NotDeferrableError: If `build` cannot be logged. It may also wrap this error in one of its own.
    """

    def __init__(self, build: Callable[[], nn.Module]) -> None:
        recorder = _Recorder()
        with _loading_serially(), _DataAssignments(recorder), recorder:
            self.module = build()
        if recorder.refusal:  # even if the building code has caught the error
            raise NotDeferrableError(recorder.refusal)
        self._sources = {name: recorder.source(parameter) for name, parameter in self.module.named_parameters()}
        _replace_tensors(self.module, recorder)
        gc.collect()
        if recorder.living:
            raise NotDeferrableError("a large tensor is kept outside the model's parameters and buffers")

    def take(self, name: str, box: Box) -> Tensor:
        """Return the part `box` of a parameter's values, on the host. Each parameter can be taken once."""
        source = self._sources.pop(name)
        return compute(source, box) if isinstance(source, StorageView) else cut(source, box)


def _replace_tensors(model: nn.Module, recorder: _Recorder) -> None:
    """Put plain meta tensors in place of the parameters, and compute the other tensors. Shared ones stay shared."""
    replaced: dict[Tensor, Tensor] = {}
    for module in model.modules():
        tables: list[dict[str, Any]] = [module._parameters, module._buffers, vars(module)]  # noqa: SLF001
        for table in tables:
            for name, value in table.items():
                if isinstance(value, nn.Parameter) and value not in replaced:
                    replaced[value] = nn.Parameter(
                        torch.empty(value.shape, dtype=value.dtype, device=META), value.requires_grad
                    )
                elif isinstance(value, _Deferred) and value not in replaced:
                    replaced[value] = compute(recorder.view(value))
                if isinstance(value, Tensor):
                    table[name] = replaced.get(value, value)


class _Deferred(Tensor):
    """A tensor with meta storage that claims to be on the host. Reading its memory directly is an error."""

    __torch_function__ = private_names.disabled_torch_function

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:  # type: ignore[override]
        if function is torch.ops.prim.device.default:
            return HOST
        raise NotDeferrableError(f"{function} is called in another thread, or after the build")

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        if id(self) not in memo:
            memo[id(self)] = self.detach().clone().requires_grad_(self.requires_grad)
            vars(memo[id(self)]).update(vars(self))
        return memo[id(self)]

    def data_ptr(self) -> int:
        """Return a number that only tensors at the same place share. Libraries find tied weights in this way."""
        return (id(self.untyped_storage()) << 64) + int(self.storage_offset())


class _Recorder(TorchDispatchMode):
    """Logs the operations that create or change large host tensors, and runs all others."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.living: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self.refusal = ""
        self._memories: WeakKeyDictionary[torch.UntypedStorage, DeferredStorage] = WeakKeyDictionary()
        self._borrowed: set[torch.UntypedStorage] = set()
        """The storage of large ordinary tensors that the log reads."""

    def view(self, tensor: Tensor) -> StorageView:
        return StorageView.of(tensor, self._memories[tensor.untyped_storage()])

    def source(self, tensor: Tensor) -> StorageView | Tensor:
        if tensor.is_meta:
            self.refuse("a parameter has no values")
        return self.view(tensor) if isinstance(tensor, _Deferred) else tensor.detach()

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        if function is torch.ops.prim.device.default:
            return HOST
        call = (arguments, options or {})
        tensors = [leaf for leaf in tree_leaves(call) if isinstance(leaf, Tensor)]
        has_deferred = any(isinstance(tensor, _Deferred) for tensor in tensors)
        written = _written(function, *call)
        if any(isinstance(tensor, _Deferred) for tensor in written):
            return self._write(function, call, written)
        if any(tensor.untyped_storage() in self._borrowed for tensor in written):
            self.refuse(f"{function} changes a large tensor after it was copied")
        if written and has_deferred and torch.Tag.inplace_view in function.tags:
            self.refuse(f"{function} makes a tensor share the memory of a large one")
        is_on_host = all(tensor.is_cpu for tensor in tensors) and call[1].get("device") in (None, HOST)
        may_defer = is_on_host and not written and (has_deferred or not function.is_view)
        if may_defer and (created := self._create(function, call)) is not None:
            return created
        if not has_deferred:
            return function(*arguments, **call[1])
        if function.is_view:
            self.refuse(f"{function} has no meta kernel")
        return run(Operation(function, tree_map_only(_Deferred, self.view, call), self._needs(tensors)))

    def _create(self, function: Any, call: Any) -> Any:
        """Return the deferred result of an operation, or None if it is small or its shape depends on values."""
        arguments, options = tree_map_only(Tensor, self._on_meta, call)
        if any(argument.name == "device" and argument.kwarg_only for argument in schema_of(function).arguments):
            options["device"] = META
        elif not any(isinstance(leaf, Tensor) for leaf in tree_leaves(call)):
            return None
        result = None
        with suppress(RuntimeError):  # a real fault is raised again when the operation runs
            result = function(*arguments, **options)
        metas = tree_leaves(result)
        if not metas or not all(isinstance(meta, Tensor) and meta.is_meta for meta in metas):
            return None
        are_views = [meta.untyped_storage() in self._memories for meta in metas]
        if all(are_views):
            return tree_map_only(Tensor, self._disguise, result)
        inputs = {leaf.untyped_storage() for leaf in tree_leaves((arguments, options)) if isinstance(leaf, Tensor)}
        is_new = inputs.isdisjoint(meta.untyped_storage() for meta in metas)
        if not is_new or max(meta.numel() for meta in metas) < DEFERRED_VALUES_MIN:
            return None
        for meta in metas:
            self._memories[meta.untyped_storage()] = DeferredStorage(meta.untyped_storage().nbytes())
        views = [self.view(meta) for meta in metas]
        operation = self._log(function, call, tree_leaves(call), views)
        for view in views:
            view.memory.last_write = operation
        return tree_map_only(Tensor, self._disguise, result)

    def _write(self, function: Any, call: Any, written: list[Tensor]) -> Any:
        target = written[0]
        if len(written) > 1 or target is not call[0][0] or torch.Tag.inplace_view in function.tags:
            self.refuse(f"{function} is not supported for large tensors")
        memory = self.view(target).memory
        is_whole = target.is_contiguous() and target.nbytes == memory.size_bytes
        is_overwritten = is_whole and schema_of(function).name in OVERWRITING
        memory.last_write = self._log(function, call, tree_leaves(call)[is_overwritten:], [])
        return target

    def _log(self, function: Any, call: Any, read: Sequence[Any], results: list[StorageView]) -> Operation:
        operation = Operation(function, tree_map_only(Tensor, self._keep, call), self._needs(read), results)
        if torch.Tag.nondeterministic_seeded in function.tags:
            generators = (leaf for leaf in tree_leaves(call) if isinstance(leaf, torch.Generator))
            operation.generator = generator = next(generators, torch.default_generator)
            operation.generator_state = generator.get_state()
            run(operation)  # advances the generator
        return operation

    def _needs(self, read: Sequence[Any]) -> list[Operation]:
        writes = (self.view(leaf).memory.last_write for leaf in read if isinstance(leaf, _Deferred))
        return [write for write in writes if write is not None]

    def _keep(self, tensor: Tensor) -> StorageView | Tensor:
        """Return what stands for an argument in the log."""
        if isinstance(tensor, _Deferred):
            return self.view(tensor)
        if tensor.numel() < DEFERRED_VALUES_MIN:
            return tensor.detach().clone()
        self._borrowed.add(tensor.untyped_storage())
        return tensor.detach()

    def _on_meta(self, tensor: Tensor) -> Tensor:
        if isinstance(tensor, _Deferred):
            return self.view(tensor).on(tensor.untyped_storage())
        return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=META)

    def _disguise(self, meta: Tensor) -> Tensor:
        make = private_names.make_subclass  # as torch's FakeTensor does
        tensor = cast(Tensor, make(_Deferred, meta, False, dispatch_device=True, device_for_backend_keys=HOST))
        self.living[id(tensor)] = tensor
        return tensor

    def refuse(self, reason: str) -> NoReturn:
        self.refusal = reason
        raise NotDeferrableError(reason)


def _written(function: Any, arguments: Sequence[Any], options: dict[str, Any]) -> list[Tensor]:
    """Return the tensors that an operator changes in place."""
    declared = schema_of(function).arguments
    given = dict(zip((argument.name for argument in declared), arguments, strict=False)) | options
    changed = [
        given.get(argument.name)
        for argument in declared
        if argument.alias_info is not None and argument.alias_info.is_write
    ]
    return [leaf for leaf in tree_leaves(changed) if isinstance(leaf, Tensor)]


class _DataAssignments(TorchFunctionMode):
    """Refuses `tensor.data = values` between an ordinary and a deferred tensor. It is not an operator."""

    def __init__(self, recorder: _Recorder) -> None:
        super().__init__()
        self._recorder = recorder

    def __torch_function__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        if function == SET_DATA and len({isinstance(argument, _Deferred) for argument in arguments}) > 1:
            self._recorder.refuse("the data of an ordinary and a large tensor are exchanged")
        return function(*arguments, **(options or {}))


@contextmanager
def _loading_serially() -> Iterator[None]:
    before = os.environ.get(SERIAL_LOADING)
    os.environ[SERIAL_LOADING] = "1"
    try:
        yield
    finally:
        if before is None:
            del os.environ[SERIAL_LOADING]
        else:
            os.environ[SERIAL_LOADING] = before
