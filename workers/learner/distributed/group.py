"""The ranks of one learner, and the leader's operations on their whole model."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import NamedTemporaryFile

import torch

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import ConfigError, ManifestError
from isles.proto.run.manifest import Manifest, Role, TensorSpec
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.flat import GroupFlatModel
from isles.workers.learner.distributed.layout import Layout, RankReport
from isles.workers.learner.distributed.rank_model import RankModel
from isles.workers.learner.tensors.inspection import NO_ROLES, ModelTensors, values_digest


class RankGroup:
    """Exists on every rank. Its methods are for the leader, within a collective call."""

    def __init__(self, calls: Calls, rank: RankModel) -> None:
        self.calls, self.rank = calls, rank
        self.layout: Layout
        self.flat: GroupFlatModel
        self.folder: Path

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

    def flatten(self, tensors: ModelTensors, manifest: Manifest) -> GroupFlatModel:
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
