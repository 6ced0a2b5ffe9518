"""A model that several ranks train together. The leader operates on all their parts, within collective calls."""

import secrets
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

import torch

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import ConfigError, ManifestError
from isles.proto.observability.logs import Logger
from isles.proto.run.manifest import Manifest, Role, TensorSpec
from isles.workers.learner.checkpoint import Checkpoint
from isles.workers.learner.checks.owner import REFUSALS
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.channel import Channel
from isles.workers.learner.distributed.flat import GroupFlatModel
from isles.workers.learner.distributed.layout import Layout, RankReport
from isles.workers.learner.distributed.parts import GroupParts
from isles.workers.learner.distributed.rank_model import RankModel
from isles.workers.learner.distributed.topology import Topology
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.model_access import Lead, ModelAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.sync.events import ApplyVersion
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.tensors.dtensors import is_dtensor
from isles.workers.learner.tensors.inspection import NO_ROLES, ModelTensors, values_digest


class GroupAccess(ModelAccess):
    """Reads and writes the parts that all ranks hold. The constructor connects the ranks."""

    has_ranks = True

    def __init__(self, options: Options, topology: Topology) -> None:
        super().__init__(options)
        self.calls = calls = Calls(Channel(topology.ranks, options.join_timeout_seconds), options.should_stop)
        model, optimizers, name = options.model, options.optimizers, options.hello.id
        self.rank = RankModel(
            model, optimizers, topology, name, calls, options.checks, options.local_tensors, options.averages
        )
        self.layout: Layout
        self.flat: GroupFlatModel
        self.folder: Path
        self._has_drained = False

    @property
    def tensors(self) -> ModelTensors:
        return self.rank.tensors

    @property
    def data_place(self) -> tuple[int, int] | None:
        return self.rank.data_place

    @property
    def stop_requested(self) -> bool:
        return self.calls.stop_requested

    def call(self, name: str, lead: Lead, prepare: Callable[[], Any]) -> Any:
        try:
            return self.calls.call(name, prepare, lead, is_step=name == "step")
        except REFUSALS as refusal:  # perhaps of another rank
            self._options.checks.remember(refusal)
            raise

    def share_verdict(self, judge: Callable[[], bool]) -> bool:
        return self.calls.channel.share_verdict(judge)

    def swap_back(self) -> None:
        self.rank.swap_back()

    def end_training(self) -> None:
        self._has_drained = True
        self.rank.close()

    def close(self) -> None:
        if not self._has_drained:  # the other ranks, and threads of this one, may be waiting
            self.calls.channel.close()
        self.rank.swap.discard()
        self.rank.close()

    def poll_stop(self) -> bool:
        return self.calls.poll_stop()

    def count_tokens(self, tokens: list[int]) -> int:
        return self.layout.count_tokens(tokens)

    def describe(self, stored: Collection[str] = (), roles: Mapping[str, Role] = NO_ROLES) -> ModelTensors:
        """Describe the whole model, as a single process would. The tensors themselves stay with the ranks."""
        reports = self.calls.ask(self.rank.report, list(stored), dict(roles))
        self.layout = layout = Layout([RankReport.model_validate_json(one) for one in reports])
        self.calls.ask(self.rank.assign, layout.parts, layout.data_ranks, layout.data_world_size)
        return ModelTensors(
            specs=tuple(
                self._with_whole_digest(spec) for name, spec in layout.specs.items() if name not in layout.local
            ),
            aliases={alias: owner for alias, owner in layout.aliases.items() if owner not in layout.local},
            parameters={},
            buffers={},
            model=self.rank.tensors.model,
            read_frozen=self._read_frozen,
            local_specs=tuple(spec for name, spec in layout.specs.items() if name in layout.local),
            local_aliases={alias: owner for alias, owner in layout.aliases.items() if owner in layout.local},
        )

    def flatten(self, manifest: Manifest) -> GroupFlatModel:
        """Return the flat view of the model that was last described. Raises ManifestError if its ranks differ."""
        copied = (one.name for one in manifest.tensors if one.role == "buffer_bits")
        if unequal := [name for name in copied if name in self.layout.unequal_buffers]:
            raise ManifestError(
                f"Buffer {unequal[0]!r} differs between the ranks, which would all get the first one's. Build them "
                "from the same seed or file. If each rank needs its own, register it with persistent=False."
            )
        self.flat = GroupFlatModel(self.calls, self.rank, self.layout, manifest)
        return self.flat

    def use_folder(self, folder: Path) -> None:
        """Set the checkpoint folder. Raises ConfigError unless all ranks share it."""
        self.folder = folder.resolve()
        with NamedTemporaryFile(dir=self.folder, prefix=".probe") as probe:
            seen = self.calls.ask(self.rank.sees, probe.name)
        if blind := [rank for rank, sees in zip(self.calls.channel.ranks, seen, strict=True) if not sees]:
            raise ConfigError(
                f"Ranks {blind} cannot see the checkpoint folder {self.folder}. Use a file system that all ranks "
                "share, or one worker per machine."
            )

    def bind(self, manifest: Manifest, machine: SyncStateMachine, log: Logger) -> SyncExecutor:
        options, flat = self._options, self.flatten(manifest)
        self.calls.ask(self.rank.open_deltas, machine.sync.model_dump_json(), options.has_async_copies)
        return GroupExecutor(self, options, machine, GroupParts(self.calls, self.rank, self.layout, flat), log)

    def check(self) -> None:
        """Check the model on all ranks, and make them agree on which optimizer state holds parameter copies.

        A small or empty shard cannot tell. The first rank that can has the largest shards.
        """
        verdicts = self.calls.ask(self.rank.check)
        agreed = {key: is_copy for one in reversed(verdicts) for key, is_copy in one.items()}
        if any(one != agreed for one in verdicts):
            self.calls.ask(self.rank.inner.adopt, agreed)

    def check_optimizer_state(self) -> None:
        """Raise ConfigError if replicas differ in their optimizer state keys. Only the first one's is saved."""
        firsts: dict[str, tuple[int, list[str]]] = {}
        for rank, keys_by_name in zip(self.calls.channel.ranks, self.calls.ask(self.rank.state_keys), strict=True):
            for name, keys in keys_by_name.items():
                first, expected = firsts.setdefault(name, (rank, keys))
                if keys != expected:
                    raise ConfigError(
                        f"The optimizer state of {name!r} is {expected} on rank {first}, but {keys} on rank {rank}, so "
                        "it cannot be checkpointed. Use an optimizer with the same state on all ranks, or start this "
                        "worker without a checkpoint folder."
                    )

    def _with_whole_digest(self, spec: TensorSpec) -> TensorSpec:
        if spec.role != "frozen" or spec.name in self.layout.replicated:
            return spec
        return replace(spec, values_digest=values_digest(self._read_frozen(spec.name)))

    def _read_frozen(self, name: str) -> torch.Tensor:
        spec = self.layout.specs[name]
        whole = torch.empty(spec.shape, dtype=getattr(torch, spec.dtype), device=HOST)
        self.calls.run(self.rank.read, "frozen", [spec.name], spec.dtype, wholes={spec.name: whole})
        return whole


class GroupExecutor(SyncExecutor):
    """Passes on to all ranks what concerns their optimizers and buffers."""

    def __init__(
        self, group: GroupAccess, options: Options, machine: SyncStateMachine, parts: Parts, log: Logger
    ) -> None:
        super().__init__(options, machine, group.flat, group.tensors, parts, group.poll_stop, log)
        self._group, self._ask, self._rank = group, group.calls.ask, group.rank
        self._optimizers, self._check_model = group.rank.inner, group.check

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
        prefix = self._group.folder / f"checkpoint-{self.machine.num_steps}-{secrets.token_hex(4)}"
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
