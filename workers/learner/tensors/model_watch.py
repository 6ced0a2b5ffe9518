"""Detect changes to a model or its optimizers that a running learner cannot synchronise."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from operator import attrgetter, is_
from typing import Final

from torch import nn
from torch.optim import Optimizer

from isles.proto.errors import ManifestError
from isles.proto.run.manifest import MARKED_ROLES
from isles.workers.learner.tensors.frozen_watch import FrozenWatch
from isles.workers.learner.tensors.inspection import ModelTensors, check_optimizer
from isles.workers.learner.tensors.local_tensors import is_local
from isles.workers.learner.tensors.names import named_tensors, renamer
from isles.workers.learner.tensors.slots import changed_form

REMEDY: Final = "Unfreeze, replace, resize or cast layers before starting, identically in all learners."
_FORM: Final = attrgetter("shape", "dtype", "requires_grad")


class ModelWatch:
    """Compares a model with what it was when the learner started. `local_tensors` may gain buffers."""

    def __init__(
        self, described: ModelTensors, optimizers: Sequence[Optimizer], local_tensors: Sequence[str] = ()
    ) -> None:
        self._described = described
        self._optimizers = optimizers
        self._local_tensors = local_tensors
        self._names = [*(spec.name for spec in described.specs), *described.aliases]
        self._ids = set(map(id, described.model.parameters()))
        named = named_tensors(described.model, self._names)
        self._parameters = {name: one for name, one in named.items() if id(one) in self._ids}
        self._initial_forms = {name: _FORM(one) for name, one in self._parameters.items()}
        self._initial_buffers = set(self._persistent_buffers())
        empty = (spec.name for spec in described.specs if spec.role in MARKED_ROLES and not spec.num_values)
        self._empty = {name: described.buffers[name].tensor for name in empty}
        """The buffers that no fragment holds, and whose growth nothing else would notice."""
        self.frozen = FrozenWatch(described, optimizers)
        self._remember_structure()

    def check_structure(self) -> None:
        """Raise ManifestError if the model's tensors, their forms or the frozen values have changed.

        Call it on the training thread between steps: during a step, a loop may swap tensors temporarily.
        """
        if (
            list(map(id, chain.from_iterable(self._views))) != self._member_ids
            or list(map(_FORM, self._parameters.values())) != self._forms
            or self._unset_buffers() != self._unset
        ):
            self._compare_by_name()
            self._remember_structure()  # a harmless change, such as a new wrapper
        for name, first in self._empty.items():
            if (tensor := self._described.buffers[name].tensor).numel():
                raise changed_form(name, first.dtype, (0,), tensor)
        optimized = chain.from_iterable(group["params"] for one in self._optimizers for group in one.param_groups)
        if not self._ids.issuperset(map(id, optimized)):
            check_optimizer(self._described.model, *self._optimizers)
        self.frozen.check()

    def check_frozen(self) -> None:
        """Look for changed frozen tensors, which `check_structure` confirms. Call it in the background."""
        self.frozen.find_suspects()

    def _remember_structure(self) -> None:
        """Keep live views of the modules' tables, which are much faster to scan than `named_parameters`."""
        modules = list(self._described.model.modules())
        tables = [table for module in modules for table in (module._modules, module._parameters)]  # noqa: SLF001
        self._views = [table.values() for table in tables]
        self._members = list(chain.from_iterable(self._views))  # keeps their IDs from being reused
        self._member_ids = list(map(id, self._members))
        self._forms = list(map(_FORM, self._parameters.values()))
        self._buffer_views = [module._buffers.values() for module in modules]  # noqa: SLF001
        self._unset = self._unset_buffers()

    def _unset_buffers(self) -> list[bool]:
        """Return which buffers are None. Their IDs say nothing, since a module may replace them in every step."""
        return list(map(is_, chain.from_iterable(self._buffer_views), repeat(None)))

    def _persistent_buffers(self) -> Iterator[str]:
        rename = renamer(self._described.model, self._names)
        for path, module in self._described.model.named_modules(remove_duplicate=False):
            unsaved = getattr(module, "_non_persistent_buffers_set", ())
            for key, _ in module.named_buffers(recurse=False, remove_duplicate=False):
                if key not in unsaved:
                    yield rename(f"{path}.{key}".lstrip("."))

    def _compare_by_name(self) -> None:
        named = named_tensors(self._described.model, self._names)
        trained = {id(one) for name, one in self._parameters.items() if self._initial_forms[name][-1]}
        for name, one in named.items():
            if isinstance(one, nn.Parameter) and one.requires_grad and id(one) not in trained:
                raise ManifestError(
                    f"Parameter {name!r} is a tensor that was frozen or absent when the learner started, so it is not "
                    f"synchronised. {REMEDY}"
                )
        buffers = {name: slot.tensor for name, slot in self._described.buffers.items()}
        for name, one in (self._parameters | buffers).items():
            if named.get(name) is not one:
                raise ManifestError(f"Tensor {name!r} was removed or replaced after the learner started. {REMEDY}")
        for name, (shape, dtype, _) in self._initial_forms.items():
            if (named[name].shape, named[name].dtype) != (shape, dtype):
                raise ManifestError(
                    f"Parameter {name!r} was {dtype} of shape {tuple(shape)} when the learner started and has become "
                    f"{named[name].dtype} of shape {tuple(named[name].shape)}. {REMEDY}"
                )
        for name in self._persistent_buffers():
            if name not in self._initial_buffers and not is_local(name, self._local_tensors):
                raise ManifestError(
                    f"Buffer {name!r} appeared after the learner started, so it is neither merged nor in the result. "
                    "Create it before, for example with one forward pass, in a new run. If it is a cache, register it "
                    "with persistent=False."
                )
