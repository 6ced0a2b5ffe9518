"""Save each rank's optimizer state and buffers by tensor name, and reassemble them for any other set of ranks.

A shard file holds a list of entries:

    "groups", optimizer number, "", "", its state_dict without per-parameter state, with names for parameter numbers
    "state",  optimizer number, parameter name, key, the value, in which a DTensor is its local part and box
    "buffer", 0, buffer name, "", the tensor
    "local",  0, name of a local parameter or an average, "", its values, stored as a value of its state is

`torch.distributed.checkpoint` also reshards, but does not fit here. It pickles its metadata and every value that is no
tensor, so reading a checkpoint could run code. Its save and load are collectives on a registered process group, with
their own commit file, whereas these files belong to the leader's checkpoint: its index holds their digests and replaces
them atomically with the sync state. It also loads only into state that exists, which a new optimizer does not have.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import KEEP_LEDGER, ConfigError
from isles.workers.learner.checkpoint import Checkpoint
from isles.workers.learner.optimizers.adapter import parameters_of
from isles.workers.learner.optimizers.declared_settings import DECLARED, DeclaredSettings
from isles.workers.learner.optimizers.inner import InnerOptimizers
from isles.workers.learner.optimizers.state import KIND, pack
from isles.workers.learner.tensors.dtensors import box_of, box_shape, box_size, cut, is_dtensor, local, whole_box
from isles.workers.learner.tensors.inspection import ModelTensors, has_memory
from isles.workers.learner.tensors.local_tensors import check_saved, restore_parameters
from isles.workers.learner.tensors.names import named_tensors

SHARD: Final = "shard"
Entry = tuple[str, int, str, str, Any]


def shard_entries(
    tensors: ModelTensors,
    optimizers: Sequence[Optimizer],
    declared: Sequence[DeclaredSettings],
    owned: Container[str],
    file_bytes: int,
) -> Iterator[list[Entry]]:
    """Yield the entries of one file after another, so that about `file_bytes` are copied at a time.

    Raises ConfigError for state that could not be given to other ranks.
    """
    names, num_bytes = _names(tensors), 0
    buffers = ((name, slot.saved()) for name, slot in tensors.buffers.items() if name in owned)
    entries: list[Entry] = [("buffer", 0, name, "", saved) for name, saved in buffers if saved is not None]
    for name, values in tensors.local_parameters.items():
        if name in owned:
            entries.append(("local", 0, name, "", _pack_part(values, values, name)))
    of_others = {name for name in tensors.names if name not in owned}
    for name, average in tensors.averages.items():
        if name.partition(":")[2] not in of_others:
            entries.append(("local", 0, name, "", _pack_part(average, average, name)))
    for number, optimizer in enumerate(optimizers):
        saved, parameters = optimizer.state_dict(), parameters_of(optimizer)
        states = dict(saved["state"])
        for index, parameter in enumerate(parameters):
            name, state = names[id(parameter)], states.pop(index, {})
            for key, value in state.items() if name in owned else ():
                size = local(value).numel() * value.element_size() if isinstance(value, Tensor) else 0
                if num_bytes and num_bytes + size > file_bytes:
                    yield entries
                    entries.clear()
                    num_bytes = 0
                entries.append(("state", number, name, key, _pack_part(value, parameter, f"{name}.{key}")))
                num_bytes += size
        groups = [
            group | {"params": [names[id(parameters[index])] for index in group["params"]]}
            for group in saved["param_groups"]
        ]
        rest = pack(saved | {"state": states, "param_groups": groups}, type(optimizer).__name__)
        entries.append(("groups", number, "", "", rest | {DECLARED: declared[number].groups}))
    yield entries


def for_this_rank(checkpoint: Checkpoint, tensors: ModelTensors, optimizers: Sequence[Optimizer]) -> Checkpoint:
    """Return the checkpoint with the optimizer state and buffers that this process needs, whichever ranks wrote it.

    Raises ConfigError if they do not fit.
    """
    if checkpoint.shards:
        names = _names(tensors)
        states = [_by_name(checkpoint.shards, number, one, names) for number, one in enumerate(optimizers)]
        buffers = {name: value for kind, _, name, _, value in checkpoint.shards if kind == "buffer"}
        local_parts = defaultdict(list)
        for kind, _, name, _, value in checkpoint.shards:
            if kind == "local":
                local_parts[name].append(value)
    else:
        saved = [checkpoint.optimizer_state] if len(optimizers) == 1 else checkpoint.optimizer_state["optimizers"]
        states, buffers = list(map(_by_number, saved, optimizers, strict=True)), dict(checkpoint.buffers)
        local_parts = defaultdict(list, {name: [value] for name, value in buffers.items()})
    for name, parameter in (*tensors.local_parameters.items(), *tensors.averages.items()):
        if name in local_parts:
            buffers[name] = _assemble(local_parts[name], parameter, f"values of {name}")
    state = states[0] if len(states) == 1 else {"optimizers": states}
    return replace(checkpoint, optimizer_state=state, buffers=buffers)


def restore_local_state(
    checkpoint: Checkpoint, tensors: ModelTensors, optimizers: InnerOptimizers, merged: Container[str]
) -> list[str]:
    """Restore all but the fragments, and return what `InnerOptimizers.load` does. `merged` names their tensors."""
    saved = checkpoint.buffers
    check_saved(tensors.local_parameters, saved)
    differences = optimizers.load(checkpoint.optimizer_state, checkpoint.shadows)
    restore_parameters(tensors.local_parameters, saved)
    if all(name in saved and saved[name].shape == one.shape for name, one in tensors.averages.items()):
        restore_parameters(tensors.averages, saved)  # otherwise the checkpoint has no average, or another
    for name, buffer in tensors.buffers.items():
        if name in saved and not is_dtensor(buffer.tensor):
            buffer.put(saved[name], is_merged=name in merged)
    return differences


def whole_buffers(checkpoint: Checkpoint) -> dict[str, Tensor]:
    """Return a checkpoint's buffers and local parameters, whichever ranks wrote them."""
    parts = defaultdict(list)
    for kind, _, name, _, value in checkpoint.shards:
        if kind in ("buffer", "local"):
            parts[name].append(value)
    whole = {name: _assemble(values, torch.empty(0), name).contiguous() for name, values in parts.items()}
    return checkpoint.buffers | whole


def _names(tensors: ModelTensors) -> Mapping[int, str]:
    """Return tensor ID -> name; empty for a tensor outside the model, which has no state."""
    named = named_tensors(tensors.model, [spec.name for spec in tensors.specs])
    return defaultdict(str, {id(named[name]): name for name in tensors.names if name in named})


def _pack_part(value: Any, parameter: Tensor, path: str) -> Any:
    if not is_dtensor(parameter):
        return pack(value, path)
    if type(value) in (list, tuple):
        return type(value)(_pack_part(one, parameter, path) for one in value)
    if is_dtensor(value) and has_memory(local(value)):
        return pack({KIND: SHARD, "shape": value.shape, "box": box_of(path, value), "values": local(value)}, path)
    if isinstance(value, dict) or (isinstance(value, Tensor) and value.dim() > 0):
        raise ConfigError(
            f"The optimizer state {path} of a sharded parameter is not a dense DTensor, so it cannot be checkpointed. "
            "Use another optimizer, or start this worker without a checkpoint folder."
        )
    return pack(value, path)


def _by_number(saved: dict[str, Any], optimizer: Optimizer) -> dict[str, Any]:
    """Shard the state that one process saved."""
    parameters = parameters_of(optimizer)
    if not any(map(is_dtensor, parameters)):
        return saved
    states = dict(saved["state"])
    for index, parameter in enumerate(parameters):
        if index in states:
            states[index] = {key: _assemble([value], parameter, key) for key, value in states[index].items()}
    return saved | {"state": states}


def _by_name(entries: Iterable[Entry], number: int, optimizer: Optimizer, names: Mapping[int, str]) -> dict[str, Any]:
    parts: dict[str, dict[str, list[Any]]] = defaultdict(lambda: defaultdict(list))
    rests = []
    for kind, _, name, key, value in (entry for entry in entries if entry[1] == number):
        if kind == "state":
            parts[name][key].append(value)
        elif kind == "groups":
            rests.append(value)
    states, groups, start = dict(rests[0]["state"]), [], 0
    declared = []
    for place, group in enumerate(optimizer.param_groups):
        holders = [rest for rest in rests if place < len(rest["param_groups"])]
        saved = [rest["param_groups"][place] for rest in holders]
        wanted = {names[id(one)] for one in group["params"]}
        if not saved or wanted.difference(*(one["params"] for one in saved)):
            raise _mismatch(f"group {place} has other parameters")
        holder = next((index for index, one in enumerate(saved) if not wanted.isdisjoint(one["params"])), 0)
        found = saved[holder]
        declared.append(dict(enumerate(holders[holder].get(DECLARED, ()))).get(place))
        indices = list(range(start, start := start + len(group["params"])))
        groups.append({key: value for key, value in found.items() if key != "param_names"} | {"params": indices})
    for index, parameter in enumerate(parameters_of(optimizer)):
        if state := parts.get(names[id(parameter)]):
            states[index] = {key: _assemble(values, parameter, key) for key, values in state.items()}
    return {**rests[0], "state": states, "param_groups": groups, DECLARED: declared}


def _assemble(values: Sequence[Any], parameter: Tensor, key: str) -> Any:
    """Build one value of a parameter's state from what each rank saved of it."""
    first = values[0]
    if type(first) in (list, tuple):
        return type(first)(_assemble(each, parameter, key) for each in zip(*values, strict=True))
    if isinstance(first, dict) and first.get(KIND) == SHARD:
        return _from_shards(values, parameter, key)
    if not is_dtensor(parameter) or key == "step":
        return first
    if isinstance(first, dict):
        raise _mismatch(f"its state {key!r} cannot be sharded")
    if isinstance(first, Tensor) and (first.dim() > 0 or parameter.dim() == 0):
        return _from_shards([{"shape": first.shape, "box": whole_box(first.shape), "values": first}], parameter, key)
    return first


def _from_shards(shards: Sequence[Mapping[str, Any]], parameter: Tensor, key: str) -> Tensor:
    shape, dtype = tuple(shards[0]["shape"]), shards[0]["values"].dtype
    if not is_dtensor(parameter):
        out = torch.empty(shape, dtype=dtype, device=HOST)
    elif shape == parameter.shape:
        out = torch.empty_like(parameter, dtype=dtype)
    else:
        out = parameter.new_zeros(shape, dtype=dtype)  # replicated, as factored moments are
    wanted, num_filled = box_of(key, out), 0
    for shard in {repr(one["box"]): one for one in shards}.values():
        common = [[max(a, c), max(a, c, min(b, d))] for (a, b), (c, d) in zip(wanted, shard["box"], strict=True)]
        if all(box_shape(common)):
            cut(local(out), common, wanted).copy_(cut(shard["values"], common, shard["box"]))
            num_filled += box_size(common)
    if num_filled != box_size(wanted):
        raise _mismatch(f"its state {key!r} is incomplete")
    return out


def _mismatch(reason: str) -> ConfigError:
    return ConfigError(
        f"The checkpoint's optimizer does not match this worker's ({reason}). Use the same optimizer and parameter "
        f"groups, or another checkpoint folder. {KEEP_LEDGER}"
    )
