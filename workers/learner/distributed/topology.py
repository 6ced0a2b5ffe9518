"""Find the ranks that train one model together, from the model alone and without communication."""

import gc
from dataclasses import dataclass
from typing import Any

from torch import distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from isles.proto.errors import ManifestError, UsageError
from isles.workers.learner.private_names import fsdp_groups_of, root_mesh_of
from isles.workers.learner.tensors.dtensors import is_dtensor


@dataclass(frozen=True)
class Topology:
    """One rank's view of its learner. All ranks are global."""

    ranks: list[int]
    """The learner's ranks, leader first."""
    linked: list[int]
    """The ranks that DDP or a device mesh connects with this one. Other pipeline stages are not among them."""
    data_ranks: list[int]
    """Linked ranks that read different batches, including this one."""
    group: dist.ProcessGroup | None
    """The training's process group of exactly `ranks`, if one is known."""

    @property
    def data_index(self) -> int:
        return self.data_ranks.index(dist.get_rank())


def find_topology(model: nn.Module, group: dist.ProcessGroup | None) -> Topology | None:
    """Return the topology, or None if this process is a learner by itself.

    Raises:
        ManifestError: If the model is sharded in an unsupported way.
        UsageError: If `group` lacks this rank or another one of the model, or is needed and missing.
    """
    if not (dist.is_available() and dist.is_initialized()):
        return None
    if group is not None and not isinstance(group, dist.ProcessGroup):
        raise UsageError(f"process_group = {group!r} is not a group of this rank. Pass the group that it trains in.")
    _check_sharding(model, has_group=group is not None)
    sharded = fsdp_modules(model)
    for module in sharded:
        module.reshard()
    meshes = list(dict.fromkeys(one.device_mesh for one in model.parameters() if is_dtensor(one)))
    ddp_groups = _ddp_groups(model)
    data_groups = [dist.get_process_group_ranks(one) for one in ddp_groups]
    fsdp_meshes = [mesh for module in sharded for mesh in _fsdp_meshes(module)]
    data_groups += map(_ranks_of, fsdp_meshes)
    data_ranks = max(data_groups or [_peers(mesh, "dp") for mesh in meshes], key=len, default=[dist.get_rank()])
    linked = sorted(set(data_ranks).union(*data_groups, *map(_ranks_of, meshes)))
    for mesh in fsdp_meshes or meshes:  # torch's caches may give a DTensor an equal mesh of another root
        _check_root_mesh(mesh, linked, data_ranks, has_group=group is not None)
    if group is None:
        group = next((one for one in ddp_groups if one.size() == len(linked)), None)
    ranks = linked if group is None else dist.get_process_group_ranks(group)
    if not set(linked) <= set(ranks):
        raise UsageError(
            f"process_group has ranks {ranks}, but the model is trained by ranks {linked}. Pass a group with all of "
            "them, or none."
        )
    return Topology(ranks, linked, data_ranks, group) if meshes or len(ranks) > 1 else None


def fsdp_modules(model: nn.Module) -> list[Any]:
    """Return the modules that `fully_shard` was applied to."""
    return [module for module in model.modules() if is_a(module, "FSDPModule")]


def is_a(value: object, class_name: str) -> bool:
    """Test for a class of `torch.distributed` by name, since their modules are slow to import and move often."""
    return any(one.__name__ == class_name and one.__module__.startswith("torch.") for one in type(value).__mro__)


def _check_sharding(model: nn.Module, *, has_group: bool) -> None:
    remedy = "Use DistributedDataParallel, fully_shard (FSDP2) or DTensor tensor parallelism."
    for module in model.modules():
        if is_a(module, "DDP") and not has_group:
            raise UsageError("The ranks of a model under replicate() cannot be detected. Pass process_group=.")
    marks = {
        "ds_shape": "DeepSpeed ZeRO",
        "tensor_model_parallel": "Megatron",
        "_st_info": "tensor parallelism inside DistributedDataParallel",
    }
    for name, parameter in model.named_parameters():
        for mark, system in marks.items():
            if vars(parameter).get(mark):
                raise ManifestError(f"Parameter {name!r} is sharded by {system}, which is not supported. {remedy}")


def _check_root_mesh(mesh: Any, linked: list[int], data_ranks: list[int], *, has_group: bool) -> None:
    """Refuse parallelism that shows only in the mesh from which `mesh` was sliced."""
    root = root_mesh_of(mesh) or mesh
    same_batch = _peers(root, "cp", "context")
    if any(rank in data_ranks or rank not in linked for rank in same_batch if rank != dist.get_rank()):
        raise ManifestError(
            f"The device mesh {root.mesh_dim_names} has context parallelism over ranks {same_batch}, which is not "
            "supported: they would read different batches. Use data or tensor parallelism instead."
        )
    if not has_group and not set(_ranks_of(root)) <= set(linked):
        raise UsageError(
            f"The model is on ranks {linked}, but its device mesh {root.mesh_dim_names} has ranks {_ranks_of(root)}, "
            "so it may be one pipeline stage. Pass process_group= with the ranks of all stages, or with only these "
            "ranks if they hold the whole model."
        )


def _ddp_groups(model: nn.Module) -> list[dist.ProcessGroup]:
    """Return the groups of the DDP wrappers in or around the model.

    Scripts often pass `ddp.module`, which has no reference to its wrapper. Missing the wrapper would let the replicas
    drift apart silently, so the heap is searched for it.
    """
    wrappers = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
    if not wrappers:
        own = {id(one) for one in model.parameters() if one.requires_grad}
        wrappers = [
            one
            for one in gc.get_referrers(*_with_subclasses(DistributedDataParallel))  # instances refer to their class
            if DistributedDataParallel in type(one).__mro__
            and "reducer" in vars(one)
            and not own.isdisjoint(map(id, one.parameters()))
        ]
    return [one.process_group for one in wrappers]


def _with_subclasses(base: type[nn.Module]) -> list[type]:
    return [base, *(one for subclass in base.__subclasses__() for one in _with_subclasses(subclass))]


def _fsdp_meshes(module: Any) -> list[Any]:
    """Return the meshes over which FSDP2 averages gradients. Placements do not tell them from tensor parallel ones."""
    return [group.mesh_info.mesh for group in fsdp_groups_of(module)]


def _peers(mesh: Any, *prefixes: str) -> list[int]:
    """Return this rank's peers along the mesh dimensions whose names have one of these prefixes, and itself."""
    coordinate = mesh.get_coordinate()
    if coordinate is None or not mesh.mesh_dim_names:
        return [dist.get_rank()]
    pairs = zip(mesh.mesh_dim_names, coordinate, strict=True)
    index = tuple(slice(None) if name.startswith(prefixes) else at for name, at in pairs)
    return list(mesh.mesh[index].flatten().tolist())


def _ranks_of(mesh: Any) -> list[int]:
    return list(mesh.mesh.flatten().tolist())
