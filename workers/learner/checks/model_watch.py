"""Detect changes to a model or its optimizers that a running learner cannot synchronise."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from isles.proto.errors import ManifestError
from isles.workers.learner.checks.frozen_watch import FrozenWatch, sample_floats
from isles.workers.learner.tensors.inspection import ModelTensors, check_optimizer
from isles.workers.learner.tensors.local_tensors import is_local
from isles.workers.learner.tensors.names import named_tensors, renamer

REMEDY: Final = "Unfreeze, replace, resize or cast layers before starting, identically in all workers."
PERIOD_STEPS: Final = 32
"""Sampling waits for the device, so it happens only in the first SAMPLED_STEPS of this many steps."""
SAMPLED_STEPS: Final = 3
"""A cache that is filled or replaced does not differ after each of this many consecutive steps. A statistic does."""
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
        self._known_buffers = {name for name, one in self._persistent_buffers() if one.numel()}
        self._moving: dict[tuple[str, torch.Size], Tensor] = {}
        """Samples of the other buffers by name and shape, while they change in each step of this period."""
        held = _held_by(optimizers)
        self._unoptimized = {id(one): name for name, one in described.parameters.items() if id(one) not in held}
        self._hook: RemovableHandle | None = None
        self._left_out: tuple[str, str] | None = None
        """A parameter, and the class of an optimizer that has stepped it, but that the learner was not given."""
        self._num_steps = 0
        self._fault: ManifestError | None = None
        self.frozen = FrozenWatch(described, optimizers)
        self._remember_structure()

    def start(self) -> None:
        """Watch all optimizers of the process, if some synchronised parameters are in none of the learner's."""
        if self._unoptimized:
            self._hook = register_optimizer_step_pre_hook(self._on_optimizer_step)

    def close(self) -> None:
        """Remove the hook. Idempotent."""
        if self._hook is not None:
            self._hook.remove()

    @property
    def has_suspects(self) -> bool:
        """Whether `check_structure` should be called now."""
        return self._fault is not None or bool(self.frozen.suspects)

    def observe_step(self) -> None:
        """Look for training that the run would lose, which `check_structure` then raises. Call it at each step.

        Only at steps is the model as it trains. An evaluation may merge adapters or add caches, also at the end.
        """
        self._num_steps += 1
        phase = self._num_steps % PERIOD_STEPS
        try:
            if self._left_out is not None:
                name, kind = self._left_out
                raise ManifestError(
                    f"Parameter {name!r} is trained by an optimizer, {kind}, that the Learner was not given, so its "
                    "state would be lost at a restart. Pass all optimizers as a list: Learner(model, [first, second])."
                )
            if phase == 1 or self._moving:
                self._compare_new_buffers(phase)
            if phase == SAMPLED_STEPS:
                self.frozen.compare_samples(is_full=True)
        except ManifestError as error:
            self._fault = self._fault or error

    def check_structure(self) -> None:
        """Raise ManifestError if the model's tensors, their forms or the frozen values have changed.

        Call it on the training thread between steps: during a step, a loop may swap tensors temporarily.
        """
        if self._fault is not None:
            raise self._fault
        if (
            list(map(id, chain.from_iterable(self._views))) != self._member_ids
            or list(map(_FORM, self._parameters.values())) != self._forms
        ):
            self._compare_by_name()
            self._remember_structure()  # a harmless change, such as a new wrapper
        if not self._ids.issuperset(_held_by(self._optimizers)):
            check_optimizer(self._described.model, *self._optimizers)
        self.frozen.check()

    def check_frozen(self) -> None:
        """Look for changed frozen tensors, which `check_structure` confirms. Call it in the background."""
        self.frozen.find_suspects()

    def _remember_structure(self) -> None:
        """Keep live views of the modules' tables, which are much faster to scan than `named_parameters`."""
        modules = self._described.model.modules()
        tables = [table for module in modules for table in (module._modules, module._parameters)]  # noqa: SLF001
        self._views = [table.values() for table in tables]
        self._members = list(chain.from_iterable(self._views))  # keeps their IDs from being reused
        self._member_ids = list(map(id, self._members))
        self._forms = list(map(_FORM, self._parameters.values()))

    def _on_optimizer_step(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or any(optimizer is one for one in self._optimizers):
            return
        if (suspects := _held_by([optimizer]) & self._unoptimized.keys()) and (
            lost := suspects - _held_by(self._optimizers)
        ):
            self._left_out = min(self._unoptimized[key] for key in lost), type(optimizer).__name__

    def _compare_new_buffers(self, phase: int) -> None:
        """Refuse a running statistic that was absent or empty at the start. Any other such buffer counts as a cache."""
        new = {name: one for name, one in self._persistent_buffers() if name not in self._known_buffers}
        samples = sample_floats({name: one for name, one in new.items() if not is_local(name, self._local_tensors)})
        last, found = self._moving, {(name, new[name].shape): one for name, one in samples.items()}
        self._moving = {key: one for key, one in found.items() if phase == 1 or not one.equal(last.get(key, one))}
        if self._moving and phase >= SAMPLED_STEPS:
            raise ManifestError(
                f"Buffer {min(self._moving)[0]!r} changes in every step, but had no values when the Learner started, "
                "so it is neither merged nor in the result. Create it before, for example with one forward pass, in a "
                "new run. If it is a cache, register it with persistent=False."
            )

    def _persistent_buffers(self) -> Iterator[tuple[str, Tensor]]:
        rename = renamer(self._described.model, self._names)
        for path, module in self._described.model.named_modules(remove_duplicate=False):
            unsaved = getattr(module, "_non_persistent_buffers_set", ())
            for key, tensor in module.named_buffers(recurse=False, remove_duplicate=False):
                if key not in unsaved:
                    yield rename(f"{path}.{key}".lstrip(".")), tensor

    def _compare_by_name(self) -> None:
        named = named_tensors(self._described.model, self._names)
        trained = {id(one) for name, one in self._parameters.items() if self._initial_forms[name][-1]}
        for name, one in named.items():
            if isinstance(one, nn.Parameter) and one.requires_grad and id(one) not in trained:
                raise ManifestError(
                    f"Parameter {name!r} is a tensor that was frozen or absent when the Learner started, so it is not "
                    f"synchronised. {REMEDY}"
                )
        buffers = {name: slot.tensor for name, slot in self._described.buffers.items()}
        for name, one in (self._parameters | buffers).items():
            if named.get(name) is not one:
                raise ManifestError(f"Tensor {name!r} was removed or replaced after the Learner started. {REMEDY}")
        for name, (shape, dtype, _) in self._initial_forms.items():
            if (named[name].shape, named[name].dtype) != (shape, dtype):
                raise ManifestError(
                    f"Parameter {name!r} was {dtype} of shape {tuple(shape)} when the Learner started and has become "
                    f"{named[name].dtype} of shape {tuple(named[name].shape)}. {REMEDY}"
                )


def _held_by(optimizers: Iterable[Optimizer]) -> set[int]:
    return {id(one) for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]}
