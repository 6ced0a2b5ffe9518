"""Give the synchronisation code access to a model, whether it is in this process or spread over several ranks."""

import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from torch import nn
from torch.optim import Optimizer

from isles.proto.codec.torch_codec import HOST
from isles.proto.observability.logs import Logger
from isles.proto.run.manifest import Manifest, Role
from isles.workers.learner.checkpoint import Checkpoint
from isles.workers.learner.comm.join import Joined
from isles.workers.learner.distributed.group import RankGroup
from isles.workers.learner.distributed.parts import GroupParts
from isles.workers.learner.distributed.shard_files import for_this_rank
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.options import Options
from isles.workers.learner.sync.events import ApplyVersion
from isles.workers.learner.sync.part_deltas import PartDeltas, work_device
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.tensors.dtensors import is_dtensor
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import NO_ROLES, ModelTensors, describe
from isles.workers.learner.tensors.windows import whole_parts


class ModelAccess(Protocol):
    """The parts of joining a run that depend on where the model is."""

    def poll_stop(self) -> bool:
        """Return whether any process of this learner wants a wait to end."""

    def use_folder(self, folder: Path) -> None:
        """Set the checkpoint folder. Raises ConfigError if a process cannot use it."""

    def describe(
        self, model: nn.Module, stored: Collection[str] = (), roles: Mapping[str, Role] = NO_ROLES
    ) -> ModelTensors:
        """Describe the whole model. See `inspection.describe`."""

    def flatten(self, tensors: ModelTensors, manifest: Manifest) -> FlatModel:
        """Return a flat view, from which a new run's first version is read."""

    def bind(
        self, joined: Joined, machine: SyncStateMachine, should_stop: Callable[[], bool], log: Logger
    ) -> tuple[FlatModel, SyncExecutor]:
        """Return the flat view for training, and its executor."""

    def restore(self, executor: SyncExecutor, checkpoint: Checkpoint, tensors: ModelTensors) -> None:
        """Restore a checkpoint that any number of ranks has written."""


class LocalAccess(ModelAccess):
    """Reads and writes a model that this process holds alone."""

    def __init__(self, options: Options) -> None:
        self._options = options

    def poll_stop(self) -> bool:
        return self._options.should_stop()

    def use_folder(self, folder: Path) -> None:
        """Do nothing: no other process needs it."""

    def describe(
        self, model: nn.Module, stored: Collection[str] = (), roles: Mapping[str, Role] = NO_ROLES
    ) -> ModelTensors:
        tensors, privacy = (
            describe(model, stored, roles, local_tensors=self._options.local_tensors),
            self._options.privacy,
        )
        tensors = replace(tensors, averages=self._options.averages)
        return tensors if privacy is None else privacy.withhold_buffers(tensors, roles)

    def flatten(self, tensors: ModelTensors, manifest: Manifest) -> FlatModel:
        return FlatModel(tensors, manifest)

    def bind(
        self, joined: Joined, machine: SyncStateMachine, should_stop: Callable[[], bool], log: Logger
    ) -> tuple[FlatModel, SyncExecutor]:
        options, tensors = self._options, joined.tensors
        flat, parts = FlatModel(tensors, joined.manifest), None
        slots = flat.slots()
        if (device := work_device(slots, is_async=options.has_async_copies)) != HOST:
            held = whole_parts(slot.place for slot in slots.values())
            parts = Parts(PartDeltas(joined.manifest, machine.sync, slots, held, device), flat)
        executor = SyncExecutor(
            machine,
            flat,
            options.optimizers,
            tensors.buffers,
            local_parameters=tensors.local_parameters,
            averages=tensors.averages,
            check_model=options.checks.before_checkpoint,
            parts=parts,
            should_stop=should_stop,
            clock=options.clock,
            log=log,
        )
        return flat, executor

    def restore(self, executor: SyncExecutor, checkpoint: Checkpoint, tensors: ModelTensors) -> None:
        unshard = partial(for_this_rank, tensors=tensors, optimizers=self._options.optimizers)
        executor.restore(checkpoint, unshard if checkpoint.shards else None)


class GroupAccess(ModelAccess):
    """Reads and writes the parts that all ranks hold. Use it only on the leader, within a collective call."""

    def __init__(self, options: Options, group: RankGroup) -> None:
        self._options = options
        self._group = group

    def poll_stop(self) -> bool:
        return self._group.calls.poll_stop()

    def use_folder(self, folder: Path) -> None:
        self._group.use_folder(folder)

    def describe(
        self, model: nn.Module, stored: Collection[str] = (), roles: Mapping[str, Role] = NO_ROLES
    ) -> ModelTensors:
        return self._group.describe(model, stored, roles)

    def flatten(self, tensors: ModelTensors, manifest: Manifest) -> FlatModel:
        return self._group.flatten(manifest)

    def bind(
        self, joined: Joined, machine: SyncStateMachine, should_stop: Callable[[], bool], log: Logger
    ) -> tuple[FlatModel, SyncExecutor]:
        options, group, flat = self._options, self._group, self._group.flatten(joined.manifest)
        group.calls.ask(group.rank.open_deltas, machine.sync.model_dump_json(), options.has_async_copies)
        executor = GroupExecutor(
            self._group,
            machine,
            options.optimizers,
            check_model=self._group.check,
            parts=GroupParts(group.calls, group.rank, group.layout, flat),
            should_stop=should_stop,
            clock=options.clock,
            log=log,
        )
        return flat, executor

    def restore(self, executor: SyncExecutor, checkpoint: Checkpoint, tensors: ModelTensors) -> None:
        executor.restore(checkpoint)


class GroupExecutor(SyncExecutor):
    """Passes on to all ranks what concerns their optimizers and buffers."""

    def __init__(
        self, group: RankGroup, machine: SyncStateMachine, optimizers: Sequence[Optimizer], **arguments: Any
    ) -> None:
        tensors = group.rank.tensors
        super().__init__(
            machine,
            group.flat,
            optimizers,
            tensors.buffers,
            local_parameters=tensors.local_parameters,
            averages=tensors.averages,
            **arguments,
        )
        self._group, self._ask, self._rank = group, group.calls.ask, group.rank
        self._optimizers = group.rank.inner

    def start(self) -> None:
        self._ask(self._rank.start)

    def adopt_copies(self, is_copy_by_key: Mapping[str, bool]) -> None:
        self._ask(self._rank.adopt_copies, is_copy_by_key)

    def _apply(self, instruction: ApplyVersion) -> None:
        super()._apply(instruction)
        if self._flat.fragments[instruction.fragment].is_buffers:  # each rank's forward pass has moved its own
            self._flat.scatter(instruction.fragment, self._flat.gather(instruction.fragment))

    def _forget(self, fragment: int) -> None:
        self._ask(self._rank.forget, self._group.flat.names(fragment))

    def _check_local_parameters(self) -> None:
        if self._group.layout.local:
            self._ask(self._rank.check_local_parameters)

    @property
    def is_capture_blocking(self) -> bool:
        layout = self._group.layout
        is_plain = not any(map(is_dtensor, (*self._rank.tensors.parameters.values(), *self._local_parameters.values())))
        return not is_plain or layout.replicated != layout.specs.keys()

    def _save_local_state(self) -> dict[str, Any]:
        self._group.check_optimizer_state()
        if not self.is_capture_blocking:  # the leader has it all, and writes in the background
            return super()._save_local_state()
        prefix = self._group.folder / f"checkpoint-{self._machine.num_steps}-{secrets.token_hex(4)}"
        written = self._ask(self._rank.save, str(prefix))
        return {
            "buffers": {},
            "optimizer_state": {},
            "shard_files": [name for files, _ in written for name in files],
            "shard_error": "; ".join(error for _, error in written if error),
        }

    def _restore_model(self, checkpoint: Checkpoint) -> list[str]:
        differences = self._ask(self._rank.restore, str(self._group.folder), checkpoint.stamp)
        return [text for texts in differences for text in texts]
