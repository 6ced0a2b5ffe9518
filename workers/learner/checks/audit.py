"""Audit a model's state: each entry of `state_dict()` must be synchronised, local or unchanged.

    before a checkpoint      the tensors are still those that the run describes, in the same shapes and types
    before a contribution    a frozen tensor whose writes torch has counted still has its digest
    early, and then often    no entry has appeared, and samples of the frozen and the unlisted ones are unchanged

torch counts no writes through `.data` or by a fused optimizer, hence the samples. They are taken only after steps,
because an evaluation may merge adapters or add caches, also at the end.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.errors import ManifestError
from isles.workers.learner.checks.check import Check
from isles.workers.learner.private_names import version_counter_of
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.telemetry import HostCopy
from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.inspection import ModelTensors, has_memory, values_digest
from isles.workers.learner.tensors.local_tensors import is_local
from isles.workers.learner.tensors.names import EXTRA_STATE, named_tensors, renamer, state_entries
from isles.workers.learner.tensors.samples import sample

REMEDY: Final = "Unfreeze, replace, resize or cast layers before starting, identically in all workers."
FIRST_STEP: Final = 3
PERIOD_STEPS: Final = 32
"""Steps between two samples. Those from a GPU are compared one step later, when they have arrived."""
SAMPLE_VALUES: Final = 64
DRIFT_ROUNDINGS: Final = 16
DRIFT_MIN: Final = 1e-4
"""Merging an adapter for generation and taking it out again leaves rounding errors, which add up. Their mean may reach
this many times the dtype's precision, or this share, of the largest value. In a simulation of 10,000 merges of an
adapter as large as the weights, the median reached 4 roundings, and single errors 50."""
FLOATS: Final = (torch.float64, torch.float32, torch.bfloat16, torch.float16)
"""A frozen tensor may be cast among these, as bitsandbytes does with a bias."""
_FORM: Final = attrgetter("shape", "dtype", "requires_grad")


class StateAudit(Check):
    """Compares a model with what it was when the learner started. Without `is_strict`, only its listed tensors."""

    def __init__(
        self,
        described: ModelTensors,
        optimizers: Sequence[Optimizer],
        local_tensors: Sequence[str] = (),
        *,
        is_strict: bool = True,
    ) -> None:
        super().__init__()
        self._described, self._model = described, described.model
        self._optimizers, self._local_tensors, self._is_strict = optimizers, local_tensors, is_strict
        self._names = [*(spec.name for spec in described.specs), *described.aliases]
        named, ids = named_tensors(self._model, self._names), set(map(id, self._model.parameters()))
        self._parameters = {name: one for name, one in named.items() if id(one) in ids}
        self._initial_forms = {name: _FORM(one) for name, one in named.items()}
        self._filled = {name for name, one in named.items() if one.numel()}
        self._initial_modules = set(self._model.modules())
        self._remember_structure()
        frozen = (spec for spec in described.specs if spec.role == "frozen")
        self._digests = {one.name: one.values_digest for one in frozen if not self._frozen(one.name).is_inference()}
        self._stamps = {name: self._stamp(name) for name in self._digests}
        self._hashes_in_background = all(self._frozen(name).is_cpu for name in self._digests)
        """A CUDA call on another thread would fail a graph's capture, and MPS is not thread-safe."""
        self._stateful = set(filter(self._has_optimizer_state, self._digests))  # Adagrad has state from the start
        self._sampled = [name for name in self._digests if self._frozen(name).dtype in FLOATS]
        self._accounted: set[str] = set()
        """The paths of the entries that the run lists or that are local, which saves renaming them."""
        self._samples: dict[str, Tensor] = {}
        self._late: HostCopy | None = None
        self._num_steps = 0
        self.suspects: set[str] = set()
        """Frozen tensors that differed in the background, perhaps during a swap. The training thread decides."""
        self.compare_samples()

    def after_step(self, step: StepReport) -> None:
        self._num_steps += 1
        if self._num_steps % PERIOD_STEPS == FIRST_STEP:
            self._late = self._take_samples()
            if self._late.is_late:
                return
        if (arrived := self._late) is not None:
            self._late = None
            self._compare(arrived)
        if self.suspects:
            self._confirm_suspects()

    def before_checkpoint(self) -> None:
        if (
            list(map(id, chain.from_iterable(self._views))) != self._member_ids
            or list(map(_FORM, self._parameters.values())) != self._forms
        ):
            self._compare_structure()
            self._remember_structure()  # a harmless change, such as a new wrapper
        if not self._hashes_in_background:
            self.suspects.update(self._digests)
        self._confirm_suspects()

    def close(self) -> None:
        self._late = None

    # -------------------------------------------------------------------------------------------------------- structure

    def _remember_structure(self) -> None:
        """Keep live views of the modules' tables, which are much faster to scan than `named_parameters`."""
        tables = [table for one in self._model.modules() for table in (one._modules, one._parameters)]  # noqa: SLF001
        self._views = [table.values() for table in tables]
        self._members = list(chain.from_iterable(self._views))  # keeps their IDs from being reused
        self._member_ids = list(map(id, self._members))
        self._forms = list(map(_FORM, self._parameters.values()))

    def _compare_structure(self) -> None:
        named = named_tensors(self._model, self._names)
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
        for name, one in self._parameters.items():
            shape, dtype, is_trained = self._initial_forms[name]
            may_cast = not is_trained and dtype in FLOATS and one.dtype in FLOATS
            if one.shape != shape or (one.dtype != dtype and not may_cast):
                raise ManifestError(
                    f"Parameter {name!r} was {dtype} of shape {tuple(shape)} when the Learner started and has become "
                    f"{one.dtype} of shape {tuple(one.shape)}. {REMEDY}"
                )

    # ---------------------------------------------------------------------------------------------------------- samples

    def compare_samples(self) -> None:
        """Raise ManifestError if an entry has appeared, or a frozen or unlisted one has changed. It waits."""
        self._compare(self._take_samples())

    def _take_samples(self) -> HostCopy:
        tensors = {name: self._frozen(name) for name in self._sampled}
        if self._is_strict:
            tensors.update(self._unlisted())
        return _sample(tensors)

    def _compare(self, samples: HostCopy) -> None:
        for name, found in _finite(samples).items():
            first = self._samples.setdefault(name, found)
            if not found.equal(first) and not _is_rounded(first, found):
                may_drift = name in self._digests and not self._is_trained(name)
                if not (may_drift and _is_near(first, found, self._frozen(name).dtype)):
                    raise self._changed(name)

    def _unlisted(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the values that the run does not list: extra state, and a module that was attached, such as a metric.

        Raises ManifestError if one of the initial modules has gained an entry, which the result would lack.
        """
        entries = [one for one in state_entries(self._model) if one[0] not in self._accounted and _has_values(one[2])]
        if not entries:
            return
        rename = renamer(self._model, self._names)
        ids = {id(one) for name, one in named_tensors(self._model, self._names).items() if name in self._filled}
        for path, module, value in entries:
            name = rename(path)
            if id(value) in ids or is_local(name, self._local_tensors):
                self._accounted.add(path)
            elif not (isinstance(value, nn.Parameter) and value.requires_grad):  # that has its own message
                if module in self._initial_modules and not path.endswith(EXTRA_STATE):
                    raise ManifestError(
                        f"Tensor {name!r} had no values when the Learner started, so it is neither merged nor in the "
                        "result. Create it before, for example with one forward pass, in a new run. If it is a cache, "
                        f"register it with persistent=False or, if it starts as None or empty, pass "
                        f"local_tensors=[{name!r}]."
                    )
                yield from _numbers(name, value)

    # ---------------------------------------------------------------------------------------------------------- digests

    def find_suspects(self) -> None:
        """Add changed frozen tensors to `suspects`. Call it in the background: it hashes those that were written."""
        if self._hashes_in_background:
            self.suspects.update([name for name in self._digests if self._has_new_digest(name)])

    def _confirm_suspects(self) -> None:
        for name in sorted(self.suspects):
            if self._has_new_digest(name):
                raise self._changed(name)
            self.suspects.discard(name)

    def _has_new_digest(self, name: str) -> bool:
        tensor, stamp = self._frozen(name), self._stamp(name)
        if stamp != self._stamps[name] and not tensor.requires_grad:  # unfreezing has its own message
            if values_digest(tensor) != self._digests[name] and not self._was_cast(name):
                return True
            self._stamps[name] = stamp
        return False

    def _was_cast(self, name: str) -> bool:
        """Return whether the tensor has or had another type. Only its samples can then show a change."""
        if (first := self._samples.get(name)) is None:
            return False
        found = _finite(_sample({name: (tensor := self._frozen(name))}))[name]
        return tensor.dtype != self._initial_forms[name][1] or (not found.equal(first) and _is_rounded(first, found))

    def _stamp(self, name: str) -> tuple[int, int]:
        """Return a value that changes if the tensor is replaced, or written in a way that torch counts."""
        tensor = self._frozen(name)
        return id(tensor), 0 if tensor.is_inference() else int(version_counter_of(tensor))

    def _frozen(self, name: str) -> Tensor:
        slot = self._described.buffers.get(name)
        return self._described.read_frozen(name) if slot is None else slot.tensor

    def _has_optimizer_state(self, name: str) -> bool:
        return any(getattr(one, "state", {}).get(self._frozen(name)) for one in self._optimizers)

    def _is_trained(self, name: str) -> bool:
        return name in self._digests and name not in self._stateful and self._has_optimizer_state(name)

    def _changed(self, name: str) -> ManifestError:
        if name not in self._digests:
            entry = "".join(name.partition(EXTRA_STATE)[:2])
            return ManifestError(
                f"{entry!r} of the model's state_dict has changed, but is not synchronised, so it differs between "
                "workers and is not in the result. Before the Learner starts, make it a buffer, or create it and "
                f"pass local_tensors=[{entry!r}], in a new run."
            )
        if not isinstance(self._frozen(name), nn.Parameter):
            return ManifestError(
                f"Buffer {name!r} was changed, but is too large to be sent, so it counts as frozen. Name it in "
                "local_tensors, or hold it as finite floats, in a new run."
            )
        return ManifestError(
            f"Parameter {name!r} is frozen and was changed, so it differs between workers and is not in the result. "
            + (
                "An optimizer trains it: unfreeze it before the Learner starts, in a new run. You may freeze it after."
                if self._is_trained(name)
                else "If an optimizer trains it, unfreeze it before the Learner starts. Otherwise make it a buffer "
                "(register_buffer), which is merged and checkpointed, or name it in local_tensors, in a new run."
            )
        )


def _has_values(entry: object) -> bool:
    return bool(entry.numel()) if isinstance(entry, Tensor) else entry is not None


def _numbers(name: str, value: object) -> Iterator[tuple[str, Tensor]]:
    """Yield an entry's tensors and numbers. Extra state may nest them."""
    if isinstance(value, Tensor):
        yield name, value
    elif isinstance(value, int | float) or value is None:
        yield name, torch.tensor([] if value is None else [float(value)], device="cpu")
    elif isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _numbers(f"{name}.{key}", item)


def _sample(tensors: Mapping[str, Tensor]) -> HostCopy:
    real = {name: one for name, one in tensors.items() if not one.is_complex() and has_memory(local(one))}
    samples = {name: sample(one, SAMPLE_VALUES) for name, one in real.items()}
    return HostCopy({name: one if one.dtype in FLOATS else one.float() for name, one in samples.items()})


def _finite(samples: HostCopy) -> dict[str, Tensor]:
    return {name: one.float().nan_to_num(0, 0, 0) for name, one in samples.tensors().items()}


def _is_rounded(first: Tensor, found: Tensor) -> bool:
    return any(first.to(dtype).float().equal(found) for dtype in (torch.bfloat16, torch.float16))


def _is_near(first: Tensor, found: Tensor, dtype: torch.dtype) -> bool:
    share = max(DRIFT_MIN, DRIFT_ROUNDINGS * torch.finfo(dtype).eps)
    return found.shape == first.shape and bool((found - first).abs().mean() <= share * first.abs().max())
