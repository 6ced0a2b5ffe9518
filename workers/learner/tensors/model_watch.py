"""Detect changes to a model or its optimizers that a running learner cannot synchronise."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from operator import attrgetter
from typing import Final

from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.errors import ManifestError
from isles.workers.learner.private_names import version_counter_of
from isles.workers.learner.tensors.inspection import ModelTensors, allows_threads, check_optimizer, values_digest
from isles.workers.learner.tensors.names import named_tensors

REMEDY: Final = "Unfreeze, replace, resize or cast layers before starting, identically in all learners."
_FORM: Final = attrgetter("shape", "dtype", "requires_grad")


class ModelWatch:
    """Compares a model with what it was when the learner started."""

    def __init__(self, described: ModelTensors, optimizers: Sequence[Optimizer]) -> None:
        self._described = described
        self._optimizers = optimizers
        specs = {spec.name: spec for spec in described.specs}
        self._names = [*specs, *described.aliases]
        self._ids = set(map(id, described.model.parameters()))
        named = named_tensors(described.model, self._names)
        self._parameters = {name: one for name, one in named.items() if id(one) in self._ids}
        self._initial_forms = {name: _FORM(one) for name, one in self._parameters.items()}
        self._digests = {name: spec.values_digest for name, spec in specs.items() if spec.role == "frozen"}
        frozen = {name: named[name] for name in self._digests if not named[name].is_inference()}
        self._changes = {name: _num_changes(one) for name, one in frozen.items()}
        self._hashes_in_background = all(allows_threads(one.device) for one in frozen.values())
        self.suspects: set[str] = set()
        """Frozen parameters that differed in the background, perhaps during a swap. `check_structure` decides."""
        self._remember_structure()

    def check_structure(self) -> None:
        """Raise ManifestError if the model's tensors, their forms or the values of `suspects` have changed.

        Call it on the training thread between steps: during a step, a loop may swap tensors temporarily.
        """
        if (
            list(map(id, chain.from_iterable(self._views))) != self._member_ids
            or list(map(_FORM, self._parameters.values())) != self._forms
        ):
            self._compare_by_name()
            self._remember_structure()  # a harmless change, such as a new wrapper
        optimized = chain.from_iterable(group["params"] for one in self._optimizers for group in one.param_groups)
        if not self._ids.issuperset(map(id, optimized)):
            check_optimizer(self._described.model, *self._optimizers)
        if not self._hashes_in_background:
            self.suspects.update(self._changes)
        for name in filter(self.suspects.__contains__, self._changes):
            if self._has_changed(name):
                raise ManifestError(
                    f"Parameter {name!r} is frozen and was changed, so it differs between learners. Make it a "
                    "buffer (register_buffer), which is merged and checkpointed."
                )
            self.suspects.discard(name)

    def check_frozen(self) -> None:
        """Add changed frozen parameters to `suspects`. Call it in the background: it hashes written tensors."""
        if self._hashes_in_background:
            self.suspects.update([name for name in self._changes if self._has_changed(name)])

    def _remember_structure(self) -> None:
        """Keep live views of the modules' tables, which are much faster to scan than `named_parameters`."""
        modules = self._described.model.modules()
        tables = [table for module in modules for table in (module._modules, module._parameters)]  # noqa: SLF001
        self._views = [table.values() for table in tables]
        self._members = list(chain.from_iterable(self._views))  # keeps their IDs from being reused
        self._member_ids = list(map(id, self._members))
        self._forms = list(map(_FORM, self._parameters.values()))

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

    def _has_changed(self, name: str) -> bool:
        parameter = self._parameters[name]
        num_changes = _num_changes(parameter)
        if num_changes != self._changes[name] and not parameter.requires_grad:  # unfreezing has its own message
            if values_digest(parameter) != self._digests[name]:
                return True
            self._changes[name] = num_changes
        return False


def _num_changes(parameter: Tensor) -> int:
    """Return the number of in-place modifications, excluding those through `.data`."""
    return int(version_counter_of(parameter))
