"""Find the part of a tensor that this rank holds. A plain tensor is its own, only part."""

import math
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeGuard

import torch
lazy from torch.distributed.tensor import DTensor

from isles.proto.errors import ManifestError
from isles.workers.learner.private_names import local_tensor_of

Box = Sequence[Sequence[int]]
"""A rectangular part of a tensor: start and stop for each dimension."""


class Part(NamedTuple):
    """One rank's part of a tensor."""

    box: Box
    is_owned: bool
    """Whether it is read from this rank: the first one that holds it. It is written to all of them."""


def is_dtensor(value: object) -> TypeGuard[DTensor]:
    """Return whether `value` is a DTensor, without importing that package, which takes a second."""
    return isinstance(value, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's values, sharing their memory. Do not keep the result: FSDP2 may replace it."""
    return local_tensor_of(tensor) if is_dtensor(tensor) else tensor  # to_local() goes through autograd


def overwrite(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Copy into this rank's values, even expanded ones. A backward pass that checks the version does not notice."""
    target, values = local(tensor.data), local(values)
    if target.layout == torch.strided and 0 in target.stride():
        index = tuple(slice(None if step else 1) for step in target.stride())
        target, values = target[index], values[index]
    target.copy_(values)


def whole_box(shape: Sequence[int]) -> Box:
    return [[0, size] for size in shape]


def box_shape(box: Box) -> tuple[int, ...]:
    return tuple(stop - start for start, stop in box)


def box_size(box: Box) -> int:
    return math.prod(box_shape(box))


def cut(tensor: torch.Tensor, box: Box, within: Box | None = None) -> torch.Tensor:
    """Return a view of the part `box`. `tensor` is whole, or is itself the part `within`."""
    pairs = zip(box, within or whole_box(tensor.shape), strict=True)
    return tensor[tuple(slice(start - origin, stop - origin) for (start, stop), (origin, _) in pairs)]


def box_of(name: str, tensor: torch.Tensor) -> Box:
    """Return where this rank's values lie in the whole tensor. Raises ManifestError for an unknown sharding."""
    if not is_dtensor(tensor):
        return whole_box(tensor.shape)
    mesh, held = tensor.device_mesh, local(tensor)
    coordinate = mesh.get_coordinate()
    box = None if coordinate is None else shard_box(tensor.shape, tensor.placements, mesh.shape, coordinate)
    if box is None or (box_shape(box) != held.shape and (box_size(box) or held.numel())):
        raise ManifestError(
            f"Tensor {name!r} of shape {tuple(tensor.shape)} has an unsupported sharding: {tensor.placements} with "
            f"local shape {tuple(held.shape)}. Use Shard and Replicate, as fully_shard and parallelize_module do."
        )
    return box


def shard_box(
    shape: Sequence[int], placements: Sequence[Any], mesh_shape: Sequence[int], coordinate: Sequence[int]
) -> Box | None:
    """Return the part at a mesh coordinate, or None if the placements do not describe one box.

    Each mesh dimension splits as `torch.chunk` does, from left to right. FSDP2 splits what tensor parallelism has
    split before, although its mesh dimension comes first, and marks this with a strided shard.
    """
    splits = [(axis, one) for axis, one in enumerate(placements) if not one.is_replicate()]
    plain = [(axis, one) for axis, one in splits if type(one).__name__ == "Shard"]
    strided = [(axis, one) for axis, one in splits if type(one).__name__ == "_StridedShard"]
    if len(plain) + len(strided) != len(splits):
        return None
    for axis, one in strided:
        if one.split_factor != math.prod(mesh_shape[at] for at, other in splits if at > axis and other.dim == one.dim):
            return None
    box = [[0, size] for size in shape]
    for axis, one in (*plain, *reversed(strided)):
        start, stop = box[one.dim]
        chunk = math.ceil((stop - start) / mesh_shape[axis])
        first = min(stop, start + chunk * coordinate[axis])
        box[one.dim] = [first, min(stop, first + chunk)]
    return box
