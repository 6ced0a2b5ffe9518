"""The operations that every rank, the leader too, performs on its own part of the model."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError
from torch import distributed as dist
from torch import nn
from torch.optim import Optimizer

from isles.proto.errors import ManifestError, StoreError
from isles.proto.run.manifest import Manifest, Role, TensorSlice
from isles.proto.run.record import SyncSettings
from isles.workers.learner.checkpoint import Checkpoint, read_verified, write_shard
from isles.workers.learner.checks.owner import Checks
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.connection import Tag
from isles.workers.learner.distributed.follower_thread import serve_leader
from isles.workers.learner.distributed.layout import RankReport
from isles.workers.learner.distributed.shard_files import for_this_rank, restore_local_state, shard_entries
from isles.workers.learner.distributed.topology import Topology, fsdp_modules, is_a
from isles.workers.learner.distributed.transfer import Tensors, Transfer
from isles.workers.learner.optimizers.inner import InnerOptimizers
from isles.workers.learner.sync.part_deltas import PartDeltas, work_device
from isles.workers.learner.tensors.dtensors import Part, box_of, box_size, cut, is_dtensor, local
from isles.workers.learner.tensors.inspection import BufferSlot, ModelTensors, check_optimizer, describe, values_digest
from isles.workers.learner.tensors.local_tensors import check_finite
from isles.workers.learner.tensors.names import named_tensors
from isles.workers.learner.tensors.samples import sample
from isles.workers.learner.tensors.slots import TensorSlot, operands, read_exact, subtract_exact, write_exact
from isles.workers.learner.tensors.swap import WeightSwap
from isles.workers.learner.tensors.windows import stripe_parts

FILE_BYTES_MIN: Final = 1 << 20
FILE_BYTES_MAX: Final = 256 << 20
"""Bounds of a shard file's size, which is otherwise half a fragment. A rank holds one file in memory at a time."""


class _LocalSlot(TensorSlot):
    @property
    def live(self) -> torch.Tensor:
        return local(super().live)


class RankModel:
    """This rank's tensors and optimizers. Keyword-only arguments are passed on the leader alone."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        topology: Topology,
        learner: str,
        calls: Calls,
        checks: Checks,
        local_tensors: Sequence[str],
        averages: Mapping[str, torch.Tensor],
    ) -> None:
        self._model = model
        self._optimizers = optimizers
        self._local_tensors = local_tensors
        self._topology = topology
        self._learner = learner
        self._channel = calls.channel
        self._fsdp_modules = fsdp_modules(model)
        self.inner = InnerOptimizers(optimizers)
        self.places: dict[str, TensorSlice] = {}
        """The synchronised tensors and stripes, by the names that the operations take."""
        self.slots: dict[str, TensorSlot] = {}
        """The tensors and stripes that this rank holds, whole or in part."""
        self._checks = checks
        self.tensors: ModelTensors
        self._averages = averages
        self.data_place: tuple[int, int] | None = None
        """The data rank and the number of data ranks."""
        self.deltas: PartDeltas
        self.swap = WeightSwap()
        self._calls = calls
        calls.register(self.report, self.assign, self.bind, self.open_deltas, self.inner.start, self.inner.adopt)
        calls.register(self.check, self.read, self.write, self.swap_in, self.follow, self.load, self.read_residual)
        calls.register(self.is_finite, self.check_local_parameters, self.forget)
        calls.register(self.sees, self.state_keys, self.save, self.restore)

    # --------------------------------------------------------------------------------------------------------- starting

    def report(self, stored: Sequence[str], roles: Mapping[str, Role]) -> str:
        """Inspect the model, and return a `RankReport` as JSON. See `describe` for the arguments."""
        if any(is_a(one, "ZeroRedundancyOptimizer") for one in self._optimizers):
            raise ManifestError("ZeroRedundancyOptimizer is not supported. Shard with fully_shard (FSDP2) instead.")
        self._reshard()
        tensors = describe(self._model, stored, roles, local_tensors=self._local_tensors)
        self.tensors = replace(tensors, averages=self._averages)
        check_optimizer(self._model, *self._optimizers)
        named = named_tensors(self._model, stored)
        self._frozen = {spec.name: named[spec.name] for spec in tensors.specs if spec.role == "frozen"}
        # Plain tensors of one name that differ are shards that isles cannot see, or renumbered pipeline layers.
        plain = {name: values_digest(sample(one)) for name, one in self._plain_parameters().items()}
        specs = [*tensors.specs, *tensors.local_specs]
        return RankReport(
            rank=dist.get_rank(),
            learner=self._learner,
            specs=specs,
            aliases={**tensors.aliases, **tensors.local_aliases},
            local=[spec.name for spec in tensors.local_specs],
            boxes={spec.name: list(map(list, box_of(spec.name, named[spec.name]))) for spec in specs},
            fingerprints=plain | {spec.name: spec.values_digest for spec in tensors.specs if spec.role == "frozen"},
            buffer_digests={
                spec.name: values_digest(named[spec.name]) for spec in tensors.specs if spec.role == "buffer_bits"
            },
            linked=self._topology.linked,
            data_index=self._topology.data_index,
            num_data_ranks=len(self._topology.data_ranks),
        ).model_dump_json()

    def assign(self, parts: Sequence[Mapping[str, Any]], data_ranks: Sequence[int], data_world_size: int) -> None:
        """Adopt the leader's layout."""
        own = self._channel.index
        needed = range(len(parts)) if self._channel.is_leader else [own]
        by_rank = {index: {name: Part(*part) for name, part in parts[index].items()} for index in needed}
        self._parts_by_rank = by_rank
        self._parts, self._transfer = by_rank[own], Transfer(self._channel, by_rank)
        self.data_place = data_ranks[own], data_world_size

    def bind(self, manifest_text: str) -> None:
        """Adopt the run's fragments."""
        self._manifest = manifest = Manifest.from_text(manifest_text)
        for spec in (one for one in manifest.tensors if one.role == "buffer_bits"):
            for parts in (one for one in self._parts_by_rank.values() if spec.name in one):
                box = parts[spec.name].box[: len(spec.shape)]
                parts[spec.name] = parts[spec.name]._replace(box=[*box, [0, spec.vector_shape[-1]]])
        fragments = range(len(manifest.fragments))
        self.places = {one.name: one for fragment in fragments for one in manifest.slices(fragment)}
        for parts in self._parts_by_rank.values():
            parts.update(stripe_parts(self.places.values(), parts))
        sources: dict[str, nn.Parameter | BufferSlot] = {**self.tensors.parameters, **self.tensors.buffers}
        dtypes = {spec.name: getattr(torch, spec.dtype) for spec in manifest.tensors}
        self.slots = {}
        for name, place in self.places.items():
            if name in self._parts and box_size(self._parts[name].box):
                tensor = place.tensor_name
                first_row = self._parts[tensor].box[0][0] if place.stripe else 0
                self.slots[name] = _LocalSlot(place, sources[tensor], dtypes[tensor], first_row)

    def open_deltas(self, sync_text: str, is_async: bool) -> None:
        """Set up this rank's part of the pending deltas, after the last `bind`."""
        slots = {name: slot for name, slot in self.slots.items() if not slot.place.is_buffers}
        sync, device = SyncSettings.model_validate_json(sync_text), work_device(slots, is_async=is_async)
        self.deltas = deltas = PartDeltas(self._manifest, sync, slots, self._parts, device)
        self._calls.register(deltas.submit, deltas.drop, deltas.place)
        if not self._channel.is_leader:
            lane = self._channel.lane(Tag.PAYLOADS)
            self._channel.connection.start_thread("payloads", lambda: serve_leader(lane, deltas))

    def close(self) -> None:
        """Remove the hooks, and free the deltas. Idempotent."""
        self.inner.close()
        if hasattr(self, "deltas"):
            self.deltas.close()

    # ---------------------------------------------------------------------------------------------------------- syncing

    def check(self) -> dict[str, bool]:
        """Prepare for reads and writes, and return which optimizer state seems to hold parameter copies here."""
        self._reshard()
        self._checks.find_suspects()
        self._checks.before_checkpoint()
        self.inner.inspect()
        return self.inner.is_copy_by_key

    @torch.no_grad()
    def read(self, what: str, names: Sequence[str], dtype: str, *, wholes: Tensors | None = None) -> None:
        """Gather the `exact`, `live`, `residual` or `frozen` values of these tensors on the leader."""
        self._transfer.gather(names, getattr(torch, dtype), lambda *part: self.read_part(what, *part), wholes or {})

    @torch.no_grad()
    def read_part(self, what: str, name: str, out: torch.Tensor) -> None:
        if what == "frozen":
            out.copy_(local(self._frozen[name]))
        elif what == "exact":
            read_exact(operands([(self.slots[name], out)], is_writing=False))
        elif what == "live":
            out.copy_(self.slots[name].live)
        elif (residual := self.slots[name].rounding_residual) is not None:
            out.copy_(residual)
        else:
            out.zero_()

    @torch.no_grad()
    def write(
        self,
        names: Sequence[str],
        is_correction: bool,
        is_replicated: bool,
        *,
        values: torch.Tensor | None = None,
        wholes: Tensors | None = None,
    ) -> None:
        """Set these tensors, or subtract a correction. `wholes` are views of the flat `values`."""
        if is_replicated and self._topology.group is not None:
            device = self._group_device(names[0])
            parts = self._transfer.broadcast(names, values, self._topology.group, device)
        else:
            parts = self._transfer.scatter(names, wholes or {})
        with self.inner.following(self._parameters(names)):
            change = subtract_exact if is_correction else write_exact
            change(operands([(self.slots[name], part) for name, part in parts.items()], is_writing=True))

    def swap_in(self, names: Sequence[str], *, wholes: Tensors | None = None) -> None:
        """Make this rank compute with other values of these tensors, until `swap_back`."""
        self.swap.put((self.slots[name], part) for name, part in self._transfer.scatter(names, wholes or {}).items())

    def swap_back(self) -> None:
        """Restore this rank's own values. Needs no other rank, so it works after an error too."""
        self._reshard()
        self.swap.restore()

    def follow(self, fragment: int, updates: Sequence[int], own: int | None, is_own: bool) -> None:
        """See `PartDeltas.follow`."""
        with self.inner.following(self._parameters(self._names(fragment))):
            self.deltas.follow(fragment, updates, own, is_own)

    def load(
        self, fragment: int, is_anchor_wanted: bool, has_residual: bool, *, wholes: Sequence[Tensors] = ()
    ) -> None:
        """Take this rank's part of the leader's anchor and residual, `wholes`. Followers may not want the anchor."""
        names, (anchor, residual) = self._names(fragment), [*wholes, {}, {}][:2]
        if is_anchor_wanted:
            anchor = self._transfer.scatter(names, anchor)
        self.deltas.load(fragment, anchor, self._transfer.scatter(names, residual) if has_residual else None)

    def read_residual(self, fragment: int, *, wholes: Tensors | None = None) -> None:
        """Gather a fragment's residual on the leader."""
        for name in self._names(fragment):
            self._transfer.gather([name], torch.float32, partial(self.deltas.read_residual, fragment), wholes or {})

    @torch.no_grad()
    def is_finite(self, names: Sequence[str]) -> bool:
        return all(self.slots[name].is_finite() for name in names if name in self.slots)

    def check_local_parameters(self) -> None:
        check_finite(self.tensors.local_parameters)

    def forget(self, names: Sequence[str]) -> None:
        """Clear the optimizer state of these parameters."""
        self.inner.forget(self._parameters(names))

    def _names(self, fragment: int) -> list[str]:
        return [place.name for place in self._manifest.slices(fragment)]

    def _parameters(self, names: Sequence[str]) -> list[nn.Parameter]:
        wholes = (self.places[name].tensor_name for name in names)
        return [self.tensors.parameters[name] for name in wholes if name in self.tensors.parameters]

    def _plain_parameters(self) -> dict[str, nn.Parameter]:
        """Return the synchronised and the local parameters that are not sharded."""
        parameters = {**self.tensors.parameters, **self.tensors.local_parameters}
        return {name: parameter for name, parameter in parameters.items() if not is_dtensor(parameter)}

    def _group_device(self, name: str) -> torch.device:
        """Return a device on which the training's group can broadcast. NCCL has no host tensors."""
        device = self.slots[name].live.device
        needs_gpu = device.type == "cpu" and "cpu" not in dist.get_backend_config(self._topology.group)
        return torch.device("cuda", torch.cuda.current_device()) if needs_gpu else device

    def _reshard(self) -> None:
        """Drop the unsharded parameters that FSDP2 keeps after an evaluation. They would hide a new version."""
        for module in self._fsdp_modules:
            module.reshard()
            module.set_post_optim_event(None)  # the next all-gather must wait for our writes too

    # ------------------------------------------------------------------------------------------------------ checkpoints

    def sees(self, path: str) -> bool:
        return Path(path).exists()

    def state_keys(self) -> dict[str, list[str]]:
        """Return parameter name -> keys of its optimizer state, for the parameters that are not sharded."""
        return {
            name: sorted(str(key) for one in self._optimizers for key in one.state.get(parameter, ()))
            for name, parameter in self._plain_parameters().items()
        }

    def save(self, prefix: str) -> tuple[list[str], str]:
        """Write this rank's shard files. Return their names and the text of an error, if any."""
        owned = {name for name, part in self._parts.items() if part.is_owned}
        size = min(FILE_BYTES_MAX, max(FILE_BYTES_MIN, *(2 * one.num_values for one in self._manifest.fragments)))
        files: list[str] = []
        for entries in shard_entries(self.tensors, self._optimizers, self.inner.declared, owned, size):
            path = Path(f"{prefix}-rank{self._channel.index}-{len(files)}.safetensors")
            files.append(path.name)
            try:
                write_shard(path, entries)
            except (OSError, SafetensorError) as error:
                return files, f"rank {dist.get_rank()}: {error}"
        return files, ""

    @torch.no_grad()
    def restore(self, folder: str, stamp: str) -> list[str]:
        """Restore this rank's part of the checkpoint that the leader has verified, as `InnerOptimizers.load` does."""
        checkpoint = read_verified(Path(folder))
        if checkpoint is None or checkpoint.stamp != stamp:
            raise StoreError(f"The checkpoint in {folder} changed while the ranks read it. Restart this worker.")
        checkpoint = for_this_rank(checkpoint, self.tensors, self._optimizers)
        with self.inner.restoring():
            differences = restore_local_state(checkpoint, self.tensors, self.inner, self.slots)
            self._restore_fragments(checkpoint)
        return differences

    def _restore_fragments(self, checkpoint: Checkpoint) -> None:
        for fragment, theta in checkpoint.thetas.items():
            for one in (one for one in self._manifest.slices(fragment) if one.name in self.slots):
                slot, box = self.slots[one.name], self._parts[one.name].box
                write_exact(operands([(slot, cut(slot.view_in(theta), box))], is_writing=True))
                if one.name in checkpoint.lives:
                    residual = checkpoint.lags.get(one.name)
                    slot.restore(cut(checkpoint.lives[one.name], box), None if residual is None else cut(residual, box))
