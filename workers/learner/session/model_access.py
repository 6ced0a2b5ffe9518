"""Give the synchronisation code access to a model, whether it is in this process or spread over several ranks."""

import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

from torch.optim import Optimizer

from isles.proto.codec.torch_codec import HOST
from isles.proto.observability.logs import Logger
from isles.proto.run.manifest import Manifest, Role
from isles.workers.learner.checkpoint import Checkpoint
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.channel import Channel
from isles.workers.learner.distributed.group import RankGroup
from isles.workers.learner.distributed.parts import GroupParts
from isles.workers.learner.distributed.rank_model import RankModel
from isles.workers.learner.distributed.topology import Topology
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

    def describe(self, stored: Collection[str] = (), roles: Mapping[str, Role] = NO_ROLES) -> ModelTensors:
        """Describe the whole model. See `inspection.describe`."""

    def flatten(self, tensors: ModelTensors, manifest: Manifest) -> FlatModel:
        """Return a flat view, from which a new run's first version is read."""

    def bind(
        self,
        tensors: ModelTensors,
        manifest: Manifest,
        machine: SyncStateMachine,
        should_stop: Callable[[], bool],
        log: Logger,
    ) -> SyncExecutor:
        """Return the executor for training."""


class LocalAccess(ModelAccess):
    """Reads and writes a model that this process holds alone."""

    def __init__(self, options: Options) -> None:
        self._options = options

    def poll_stop(self) -> bool:
        return self._options.should_stop()

    def use_folder(self, folder: Path) -> None:
        """Do nothing: no other process needs it."""

    def describe(self, stored: Collection[str] = (), roles: Mapping[str, Role] = NO_ROLES) -> ModelTensors:
        options, privacy = self._options, self._options.privacy
        tensors = describe(options.model, stored, roles, local_tensors=options.local_tensors)
        tensors = replace(tensors, averages=options.averages)
        return tensors if privacy is None else privacy.withhold_buffers(tensors, roles)

    def flatten(self, tensors: ModelTensors, manifest: Manifest) -> FlatModel:
        return FlatModel(tensors, manifest)

    def bind(
        self,
        tensors: ModelTensors,
        manifest: Manifest,
        machine: SyncStateMachine,
        should_stop: Callable[[], bool],
        log: Logger,
    ) -> SyncExecutor:
        options, flat, parts = self._options, FlatModel(tensors, manifest), None
        slots = flat.slots()
        if (device := work_device(slots, is_async=options.has_async_copies)) != HOST:
            held = whole_parts(slot.place for slot in slots.values())
            parts = Parts(PartDeltas(manifest, machine.sync, slots, held, device), flat)
        return SyncExecutor(
            machine,
            flat,
            options.optimizers,
            tensors,
            check_model=options.checks.before_checkpoint,
            parts=parts,
            should_stop=should_stop,
            clock=options.clock,
            log=log,
        )


class GroupAccess(RankGroup, ModelAccess):
    """Reads and writes the parts that all ranks hold. The constructor connects the ranks."""

    def __init__(self, options: Options, topology: Topology) -> None:
        calls = Calls(Channel(topology.ranks, options.join_timeout_seconds), options.should_stop)
        model, optimizers, name = options.model, options.optimizers, options.hello.id
        rank = RankModel(
            model, optimizers, topology, name, calls, options.checks, options.local_tensors, options.averages
        )
        super().__init__(calls, rank)
        self._options = options

    def poll_stop(self) -> bool:
        return self.calls.poll_stop()

    def bind(
        self,
        tensors: ModelTensors,
        manifest: Manifest,
        machine: SyncStateMachine,
        should_stop: Callable[[], bool],
        log: Logger,
    ) -> SyncExecutor:
        options, flat = self._options, self.flatten(tensors, manifest)
        self.calls.ask(self.rank.open_deltas, machine.sync.model_dump_json(), options.has_async_copies)
        return GroupExecutor(
            self,
            machine,
            options.optimizers,
            check_model=self.check,
            parts=GroupParts(self.calls, self.rank, self.layout, flat),
            should_stop=should_stop,
            clock=options.clock,
            log=log,
        )


class GroupExecutor(SyncExecutor):
    """Passes on to all ranks what concerns their optimizers and buffers."""

    def __init__(
        self, group: RankGroup, machine: SyncStateMachine, optimizers: Sequence[Optimizer], **arguments: Any
    ) -> None:
        super().__init__(machine, group.flat, optimizers, group.rank.tensors, **arguments)
        self._group, self._ask, self._rank = group, group.calls.ask, group.rank
        self._optimizers = group.rank.inner

    def start(self) -> None:
        self._ask(self._optimizers.start)

    def adopt_copies(self, is_copy_by_key: Mapping[str, bool]) -> None:
        self._ask(self._optimizers.adopt, is_copy_by_key)

    def _apply(self, instruction: ApplyVersion) -> None:
        super()._apply(instruction)
        if self.flat.fragments[instruction.fragment].is_buffers:  # each rank's forward pass has moved its own
            self.flat.scatter(instruction.fragment, self.flat.gather(instruction.fragment))

    def _forget(self, fragment: int) -> None:
        self._ask(self._rank.forget, self._group.flat.names(fragment))

    def _check_local_parameters(self) -> None:
        if self._group.layout.local:
            self._ask(self._rank.check_local_parameters)

    @property
    def is_capture_blocking(self) -> bool:
        layout, tensors = self._group.layout, self._tensors
        is_plain = not any(map(is_dtensor, (*tensors.parameters.values(), *tensors.local_parameters.values())))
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
