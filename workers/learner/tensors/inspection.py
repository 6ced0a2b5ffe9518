"""Inspect a model and assign each tensor its synchronisation role.

    trainable parameter                  synchronised; by plain mean (role `embedding`) if an nn.Embedding holds it
    frozen parameter                     never sent; its values must be equal everywhere, which a digest proves
    second name of the same values       an alias of the first: sent once, changed once
    buffer of torch's BatchNorm          averaged, or a counter of which the largest advance counts
    other buffer of finite floats        merged as its behaviour requires: see `sync.changing_buffers`
    any other buffer                     copied bit for bit, or frozen if such buffers outweigh the trained parameters
    sparse or wrapped buffer             local to each learner
    any tensor in `local_tensors`        local to each learner, and not in the manifest

Non-persistent buffers are not in the manifest. A tensor that cannot be synchronised raises an error with
its name and a remedy.
"""

import math
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Final

import torch
from torch import nn
from torch.nn.parameter import UninitializedBuffer, UninitializedParameter
from torch.optim import Optimizer

from isles.proto.errors import ManifestError, ManifestMismatchError
from isles.proto.run.manifest import (
    FLOAT_DTYPES,
    INTEGER_DTYPES,
    NUM_WORDS,
    PARAMETER_ROLES,
    ROLE_DTYPES,
    VALUES_DIGEST_CHARACTERS,
    Manifest,
    Role,
    TensorSpec,
)
from isles.proto.runtime.digests import digest_of
from isles.workers.learner import private_names
from isles.workers.learner.tensors.dtensors import is_dtensor, local
from isles.workers.learner.tensors.local_tensors import check_ties, is_local
from isles.workers.learner.tensors.names import CHECKPOINT_WRAPPER, named_tensors, renamer
from isles.workers.learner.tensors.observers import size_observers
from isles.workers.learner.tensors.sketches import Read, matched_specs

HASH_THREADS: Final = 8
"""Threads that hash frozen tensors. Each handles 0.5 to 2 GB/s, and a frozen model may have tens of GB."""
COPIED_WORDS_MIN: Final = 1 << 22
"""Words of `buffer_bits` that even the smallest model may have: 16 MiB in each copy of the vector."""
NO_ROLES: Final[Mapping[str, Role]] = frozendict()
DECLARED_DIGEST: Final = "isles_digest"
_Place = tuple[str, int, int, tuple[int, ...], tuple[int, ...]]
"""Device, address, element size, shape, strides."""


@dataclass(frozen=True, slots=True)
class BufferSlot:
    """A reference to a buffer by module and key, since the module may replace the tensor at any step."""

    module: nn.Module
    key: str

    @property
    def tensor(self) -> torch.Tensor:
        """The current tensor."""
        found = getattr(self.module, self.key)
        if not isinstance(found, torch.Tensor):
            raise ManifestError(
                f"Buffer {self.key!r} of a {type(self.module).__name__} was removed. Keep it for the whole run."
            )
        return found

    def make_writable(self) -> torch.Tensor:
        """Return the current tensor, after replacing an expanded or inference tensor with a plain copy."""
        tensor = self.tensor
        if tensor.is_inference() or tensor.is_conj() or _covers_itself(local(tensor)):
            with torch.inference_mode(mode=False):
                setattr(self.module, self.key, tensor.resolve_conj().clone(memory_format=torch.contiguous_format))
        return self.tensor

    @torch.no_grad()
    def saved(self) -> torch.Tensor | None:
        """Return a serialisable host copy, with complex numbers as pairs, or None if that is impossible."""
        tensor = self.tensor
        if not has_memory(tensor):
            return None
        plain = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
        return plain.detach().to("cpu", copy=True).contiguous()

    @torch.no_grad()
    def put(self, values: torch.Tensor, *, is_merged: bool = False) -> None:
        """Restore the result of `saved`, in place if shape and dtype match. A merged buffer keeps the run's form."""
        old = self.tensor
        if old.is_complex():
            values = torch.view_as_complex(values)
        if (old.shape, old.dtype) == (values.shape, values.dtype):
            self.make_writable().copy_(values)
        elif not is_merged:
            setattr(self.module, self.key, values.to(old.device, copy=True))


@dataclass(frozen=True)
class ModelTensors:
    """The inputs of a manifest, and the tensors that they describe."""

    specs: tuple[TensorSpec, ...]
    aliases: Mapping[str, str]
    """Second name of a tied tensor -> the name that owns it."""
    parameters: Mapping[str, nn.Parameter]
    """Owner's name -> synchronised parameter."""
    buffers: Mapping[str, BufferSlot]
    """Owner's name -> persistent buffer, merged or not."""
    model: nn.Module
    read_frozen: Read
    local_specs: tuple[TensorSpec, ...] = ()
    """The tensors that `local_tensors` matches. `specs` and `aliases` omit them, so that no manifest has them."""
    local_aliases: Mapping[str, str] = field(default_factory=dict)
    local_parameters: Mapping[str, nn.Parameter] = field(default_factory=dict)
    """Owner's name -> local parameter, trainable or frozen. Local buffers are in `buffers`."""
    averages: Mapping[str, torch.Tensor] = field(default_factory=dict)
    """The tensors of the script's `ema`, which checkpoints keep too. Each name has a prefix that ends with a colon."""
    withheld: frozenset[str] = frozenset()
    """The buffers that follow the run, but whose changes a privacy budget keeps at this site."""

    @property
    def names(self) -> list[str]:
        """The names of all tensors, local ones too. Aliases come before their owners."""
        return [*self.aliases, *self.local_aliases, *(spec.name for spec in (*self.specs, *self.local_specs))]


def describe(
    model: nn.Module,
    stored: Collection[str] = (),
    roles: Mapping[str, Role] = NO_ROLES,
    *,
    allow_meta: bool = False,
    local_tensors: Sequence[str] = (),
) -> ModelTensors:
    """Describe all tensors of a model's state, counting tied ones once.

    Names are those of the plain model, unless an existing run has `stored` them with wrapper prefixes. Buffers keep
    their `roles` in that run. `allow_meta` accepts a model on the meta device, for planning; its frozen tensors get no
    digest. `local_tensors` are the patterns of the tensors to leave out of the manifest.

    Hashing the frozen tensors takes about a second per 1 to 4 GB. Raises ManifestError, naming the tensor, if one
    cannot be synchronised or compared.
    """
    _check_unsharded(model)
    size_observers(model)
    rename = renamer(model, stored)
    named = dict(sorted({rename(path): one for path, one in model.named_parameters(remove_duplicate=False)}.items()))
    slots = dict(sorted(_named_slots(model, rename, stored).items()))
    for name, parameter in named.items():
        if not (allow_meta and parameter.is_meta):
            _check_parameter(name, parameter)
    for name, slot in slots.items():
        if isinstance(slot.tensor, UninitializedBuffer) or (slot.tensor.is_meta and not allow_meta):
            raise ManifestError(
                f"Buffer {name!r} has no values yet. Materialise the model before starting the Learner."
            )
    owners, aliases = _assign_roles(model, named, slots, roles)
    _check_overlaps(owners)
    check_ties(aliases, local_tensors)
    kept = {name for name in (*named, *slots) if is_local(name, local_tensors)}
    _freeze_largest(owners, exempt={*kept, *roles})
    values = {**named, **{name: slot.tensor for name, slot in slots.items()}}
    held = {one.name: values[one.name] for one in owners.values() if one.role == "frozen" and one.name not in kept}
    digests = _digests({name: one for name, one in held.items() if not one.is_meta})
    specs = [replace(spec, values_digest=digests.get(spec.name, "")) for spec in owners.values()]
    return ModelTensors(
        specs=tuple(spec for spec in specs if spec.name not in kept),
        aliases={alias: owner for alias, owner in aliases.items() if alias not in kept},
        parameters={spec.name: named[spec.name] for spec in specs if spec.is_synchronised and spec.name not in kept},
        buffers={name: slot for name, slot in slots.items() if name not in aliases},
        model=model,
        read_frozen=held.__getitem__,
        local_specs=tuple(spec for spec in specs if spec.name in kept),
        local_aliases={alias: owner for alias, owner in aliases.items() if alias in kept},
        local_parameters={name: named[name] for name in sorted(kept & named.keys() - aliases.keys())},
    )


def check_frozen(model: nn.Module, manifest: Manifest, sketches: str = "") -> None:
    """Compare the frozen tensors' digests with the run's. Versions omit them, so nothing else detects a mismatch.

    Raises ManifestMismatchError, naming the tensor.
    """
    frozen = {spec.name: spec.values_digest for spec in manifest.tensors if spec.role == "frozen"}
    own = {name: one for name, one in named_tensors(model, manifest.names).items() if name in frozen}
    specs = [replace(_spec(name, own[name], "frozen"), values_digest=digest) for name, digest in _digests(own).items()]
    digests = {spec.name: spec.values_digest for spec in matched_specs(specs, own.__getitem__, manifest, sketches)}
    for name, digest in frozen.items():
        if digests.get(name) != digest:
            raise ManifestMismatchError(
                f"The frozen tensor {name!r} has different values than in the run. Frozen values are never sent, so "
                "every process must load or build the same ones."
            )


def check_optimizer(model: nn.Module, *optimizers: Optimizer) -> None:
    """Raise ManifestError if an optimizer trains a tensor outside the model.

    torch steps any tensor that is given a gradient. One that requires none is therefore taken for a master copy if some
    trainable parameter is in no optimizer.
    """
    own = {id(one): one for one in model.parameters()}
    held = {id(one): one for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]}
    is_covered = all(key in held for key, one in own.items() if one.requires_grad)
    for tensor in (one for key, one in held.items() if key not in own):
        has_state = any(getattr(one, "state", {}).get(tensor) for one in optimizers)
        if tensor.requires_grad or tensor.grad is not None or has_state or not is_covered:
            raise ManifestError(
                f"The optimizer trains a parameter of shape {tuple(tensor.shape)} that is not in the model and cannot "
                "be synchronised. Add it to the model, or create the optimizer after the last change to the model "
                "(such as .to(...) of a new copy, or a parametrisation). Master or offloaded copies in param_groups "
                "are not supported: optimize the model's own parameters. To keep one of those at this site, name it "
                "in local_tensors."
            )


def allows_threads(device: torch.device) -> bool:
    """Return whether background threads may use the device. torch's MPS backend is not thread-safe."""
    return device.type != "mps"


def _check_unsharded(model: nn.Module) -> None:
    is_wrapped = any(hasattr(module, "_fsdp_wrapped_module") for module in model.modules())
    if is_wrapped or any(getattr(one, "_fsdp_flattened", False) for one in model.parameters()):
        raise ManifestError(
            "The model uses FullyShardedDataParallel (FSDP1), whose flat shards cannot be synchronised. Build the "
            "model without it."
        )


def _assign_roles(
    model: nn.Module, parameters: Mapping[str, nn.Parameter], slots: Mapping[str, BufferSlot], roles: Mapping[str, Role]
) -> tuple[dict[_Place, TensorSpec], dict[str, str]]:
    """Return the spec of each distinct tensor under its first name, and each further name -> that one."""
    owners: dict[_Place, TensorSpec] = {}
    aliases: dict[str, str] = {}
    embeddings = (module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
    embedded = {_place("", parameter) for module in embeddings for parameter in module.parameters()}
    for name, tensor in (*parameters.items(), *((name, slot.tensor) for name, slot in slots.items())):
        if (owner := owners.get(place := _place(name, tensor))) is not None:
            if name in parameters:
                _check_tie(name, parameters[name], owner)
            aliases[name] = owner.name
        elif name in slots:
            owners[place] = _spec(name, tensor, _buffer_role(slots[name], roles.get(name)))
        else:
            trained: Role = "embedding" if place in embedded else "parameter"
            owners[place] = _spec(name, tensor, trained if tensor.requires_grad else "frozen")
    return owners, aliases


# ---------------------------------------------------------------------------------------------------------- parameters


def _check_parameter(name: str, parameter: nn.Parameter) -> None:
    if isinstance(parameter, UninitializedParameter) or parameter.device.type == "meta":
        raise ManifestError(f"Parameter {name!r} has no values yet. Materialise the model before starting the Learner.")
    if parameter.layout != torch.strided:
        raise ManifestError(
            f"Parameter {name!r} is sparse ({parameter.layout}). Make it dense; sparse gradients, as from "
            "nn.Embedding(sparse=True), are supported."
        )
    if parameter.is_quantized:
        raise ManifestError(
            f"Parameter {name!r} is a quantised tensor. Dequantise it, or store its codes and scales as frozen "
            "parameters of plain dtypes."
        )
    if not has_memory(local(parameter)):
        raise ManifestError(
            f"Parameter {name!r} has unsupported type {type(local(parameter).data).__name__}. Wrapper tensors other "
            "than DTensor are not supported. Pass a model with plain tensors."
        )
    if not parameter.requires_grad:
        return
    if _type(parameter) not in FLOAT_DTYPES:
        hint = "keep real and imaginary parts as floats (torch.view_as_real)" if parameter.is_complex() else "freeze it"
        raise ManifestError(
            f"Parameter {name!r} is {_type(parameter)}, only {', '.join(sorted(FLOAT_DTYPES))} can be merged: {hint}"
        )
    if _covers_itself(local(parameter)):
        raise ManifestError(
            f"Parameter {name!r} overlaps itself in memory (an expanded view). Store it in its unexpanded shape and "
            "expand it in forward()."
        )


def _check_tie(name: str, parameter: nn.Parameter, owner: TensorSpec) -> None:
    if parameter.requires_grad != (owner.role in PARAMETER_ROLES):
        raise ManifestError(
            f"Parameters {name!r} and {owner.name!r} share their values, but only one of them is trainable. Freeze "
            "both, or give each its own storage."
        )


# ------------------------------------------------------------------------------------------------------------- buffers


def _named_slots(model: nn.Module, rename: Callable[[str], str], stored: Collection[str]) -> dict[str, BufferSlot]:
    """Return the persistent buffers, under each of their names."""
    slots = dict(_slots(model))
    kept = set(map(rename, model.state_dict(keep_vars=True)))
    wrapped = {rename(path) for path in slots if CHECKPOINT_WRAPPER in path}
    if stored and wrapped.isdisjoint(stored):  # earlier releases left these buffers out of a run
        kept -= wrapped
    return {name: slot for path, slot in slots.items() if (name := rename(path)) in kept}


def _slots(model: nn.Module) -> Iterator[tuple[str, BufferSlot]]:
    for path, module in model.named_modules(remove_duplicate=False):
        for key, _ in module.named_buffers(recurse=False):
            yield f"{path}.{key}" if path else key, BufferSlot(module, key)


def _buffer_role(slot: BufferSlot, stored: Role | None) -> Role:
    """Return a buffer's role. That in an existing run, `stored`, applies if it can: the values may differ from then."""
    tensor = local(slot.tensor)
    if not (tensor.is_meta or has_memory(tensor)) or _type(tensor) not in NUM_WORDS:
        return "buffer_skip"
    is_float = _type(tensor) in FLOAT_DTYPES and not _covers_itself(tensor)
    # The mean is right for BatchNorm, even from a learner that takes too few steps to show that.
    is_norm = isinstance(slot.module, private_names.BatchNorm)
    own: Role = "buffer_bits"
    if is_float and (tensor.is_meta or bool(torch.isfinite(tensor).all())):
        own = "buffer_average" if is_norm else "buffer_value"
    elif is_norm and _type(tensor) in INTEGER_DTYPES and not tensor.dim():
        own = "buffer_maximum"
    if stored is None or stored in PARAMETER_ROLES or _type(tensor) not in ROLE_DTYPES[stored]:
        return own
    is_withheld = stored == "buffer_skip" and own != "buffer_bits" and tensor.numel()  # by a privacy budget
    return own if is_withheld else stored


def _freeze_largest(owners: dict[_Place, TensorSpec], exempt: Container[str]) -> None:
    """Keep buffers such as the codes of a quantised base model out of the vectors, which are held many times over."""
    room = max(COPIED_WORDS_MIN, sum(spec.num_values for spec in owners.values() if spec.is_synchronised))
    copied = [(place, spec) for place, spec in owners.items() if spec.role == "buffer_bits" and spec.name not in exempt]
    for place, spec in sorted(copied, key=lambda item: (math.prod(item[1].vector_shape), item[1].name)):
        room -= math.prod(spec.vector_shape)
        if room < 0:
            owners[place] = replace(spec, role="frozen")


# -------------------------------------------------------------------------------------------------------------- memory


def _type(tensor: torch.Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _spec(name: str, tensor: torch.Tensor, role: Role) -> TensorSpec:
    return TensorSpec(name, tuple(tensor.shape), _type(tensor), role)


def has_memory(tensor: torch.Tensor) -> bool:
    """Return whether the tensor has dense storage. Wrapper tensors do not."""
    if tensor.layout != torch.strided or tensor.is_quantized:
        return False
    try:
        return tensor.numel() == 0 or tensor.data_ptr() != 0
    except RuntimeError, NotImplementedError:
        return False


def _place(name: str, tensor: torch.Tensor) -> _Place:
    """Return a key that is equal for identical views of one storage. A tensor without data gets a unique key."""
    if is_dtensor(tensor) or tensor.is_meta:  # a shard may be empty, so only identity gives the same ties on all ranks
        return ("", id(tensor), 0, (), ())
    if not has_memory(tensor) or not tensor.numel():
        return (name, 0, 0, (), ())
    return (str(tensor.device), tensor.data_ptr(), tensor.element_size(), tuple(tensor.shape), tensor.stride())


def _covers_itself(tensor: torch.Tensor) -> bool:
    """Return whether the tensor is expanded, or has more elements than its memory span can hold."""
    spans = [(size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True) if size > 1]
    return bool(tensor.numel()) and (0 in spans or tensor.numel() > 1 + sum(spans))


def _check_overlaps(owners: Mapping[_Place, TensorSpec]) -> None:
    """Reject partly overlapping tensors: an update would apply twice, or would modify a frozen tensor."""
    spans = []
    for (device, start, item_bytes, shape, strides), spec in owners.items():
        if item_bytes and spec.role not in ("buffer_skip", "buffer_bits"):  # bits are set, not added to
            last = sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
            spans.append((device, start, start + item_bytes * last, spec.name, spec.role != "frozen"))
    furthest: dict[tuple[str, bool], tuple[int, str]] = {}
    for device, start, stop, name, is_changed in sorted(spans):
        for other_changed in (True, False):
            other_stop, other = furthest.get((device, other_changed), (-1, ""))
            if start <= other_stop and (is_changed or other_changed):
                raise ManifestError(
                    f"{other!r} and {name!r} overlap in memory without being the same tensor, so updates would apply "
                    "twice. Give each its own storage, or tie them as one nn.Parameter."
                )
        furthest[device, is_changed] = max(furthest.get((device, is_changed), (-1, "")), (stop, name))


def _digests(tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
    """Return name -> digest of the row-major bytes. Hashing releases the GIL, so it runs in parallel."""
    if not all(allows_threads(one.device) for one in tensors.values()):
        return {name: values_digest(one) for name, one in tensors.items()}
    with ThreadPoolExecutor(HASH_THREADS, "digest") as threads:
        return dict(zip(tensors, threads.map(values_digest, tensors.values()), strict=True))


def declare_digest(tensor: torch.Tensor, digest: str) -> None:
    """Identify a frozen tensor by `digest` instead of its bytes, if those may differ between machines."""
    vars(tensor)[DECLARED_DIGEST] = digest[:VALUES_DIGEST_CHARACTERS]


def values_digest(tensor: torch.Tensor) -> str:
    """Return the digest that the manifest records for a frozen tensor. Of a DTensor, hash this rank's part."""
    if declared := vars(tensor).get(DECLARED_DIGEST):
        return str(declared)
    flat = local(tensor).detach().cpu().resolve_conj().resolve_neg().contiguous().reshape(-1)
    return digest_of(flat.view(torch.uint8).numpy().data)[:VALUES_DIGEST_CHARACTERS]
