"""Combine what each rank holds into one whole model, and check that the parts fit."""

from collections.abc import Sequence

from pydantic import BaseModel

from isles.proto.errors import ConfigError, ManifestError
from isles.proto.run.manifest import TensorSpec
from isles.workers.learner.tensors.dtensors import Part, box_size


class RankReport(BaseModel):
    """What one rank tells the leader at the start."""

    rank: int
    learner: str
    specs: list[TensorSpec]
    """With the shapes of the whole tensors."""
    aliases: dict[str, str]
    local: list[str] = []
    """The names of those `specs` that stay with the learner."""
    boxes: dict[str, list[list[int]]]
    fingerprints: dict[str, str]
    """Name -> digest of the values that must be equal on all ranks with the same box."""
    buffer_digests: dict[str, str] = {}
    """The same for the buffers that may be copied bit for bit."""
    linked: list[int]
    data_index: int
    num_data_ranks: int


class Layout:
    """The whole model, and its parts by rank. Raises ManifestError or ConfigError if the ranks disagree."""

    def __init__(self, reports: Sequence[RankReport]) -> None:
        if len({report.learner for report in reports}) > 1:
            names = {report.rank: report.learner for report in reports}
            raise ConfigError(
                f"The ranks of one model have different worker names: {names}. They form one worker, so give all "
                "the same name."
            )
        self.specs: dict[str, TensorSpec] = {}
        self.aliases = {alias: owner for report in reports for alias, owner in report.aliases.items()}
        self.local = {name for report in reports for name in report.local}
        self.parts: list[dict[str, Part]] = []
        self.unequal_buffers: set[str] = set()
        """Those of `buffer_digests` that differ between ranks."""
        self._owners: dict[str, dict[str, RankReport]] = {}
        for report in reports:
            self.parts.append({spec.name: self._add(report, spec) for spec in report.specs})
        for name, spec in self.specs.items():
            num_held = sum(box_size(owner.boxes[name]) for owner in self._owners[name].values())
            if num_held != spec.num_values or name in self.aliases:
                raise ManifestError(
                    f"The ranks' parts of {name!r} do not form one tensor: they hold {num_held} of {spec.num_values} "
                    "values. Shard and tie it alike on all ranks, and pass a process_group with all of them."
                )
        whole = (name for name, owners in self._owners.items() if len(owners) == 1)
        self.replicated = {name for name in whole if all(name in parts for parts in self.parts)}
        """The tensors that every rank holds whole."""
        self.data_ranks, self.data_world_size = _data_ranks(reports)

    def count_tokens(self, tokens: Sequence[int]) -> int:
        """Sum the ranks' tokens, counting a shared batch once. A stage that never sees the batch may report 0."""
        by_batch = [0] * self.data_world_size
        for data_rank, count in zip(self.data_ranks, tokens, strict=True):
            by_batch[data_rank] = max(by_batch[data_rank], count)
        return sum(by_batch)

    def _add(self, report: RankReport, spec: TensorSpec) -> Part:
        name, box = spec.name, report.boxes[spec.name]
        first = self.specs.setdefault(name, spec)
        owner = self._owners.setdefault(name, {}).setdefault(repr(box), report)
        remedy = (
            "Build replicas from the same seed or file, shard only with DTensor, and keep the whole model's names in "
            "pipeline stages."
        )
        found, expected = ((one.shape, one.dtype, one.role) for one in (spec, first))
        if found != expected:
            raise ManifestError(f"Tensor {name!r} is {found} on rank {report.rank}, but {expected} elsewhere. {remedy}")
        if report.fingerprints.get(name) != owner.fingerprints.get(name):
            raise ManifestError(f"Tensor {name!r} differs between ranks {owner.rank} and {report.rank}. {remedy}")
        if report.buffer_digests.get(name) != owner.buffer_digests.get(name):
            self.unequal_buffers.add(name)
        return Part(box, owner is report)


def _data_ranks(reports: Sequence[RankReport]) -> tuple[list[int], int]:
    """Return each rank's batch, and the number of batches in a step.

    Ranks with the same tensor names form a pipeline stage. Those in a stage that no wrapper or mesh links are replicas
    whose gradients the script averages.
    """
    stages: dict[frozenset[str], dict[tuple[int, ...], int]] = {}
    sizes: dict[frozenset[str], int] = {}
    data_ranks = []
    for report in reports:
        stage, linked = frozenset(report.boxes), tuple(report.linked)
        offsets = stages.setdefault(stage, {})
        if linked not in offsets:
            offsets[linked] = sizes.get(stage, 0)
            sizes[stage] = offsets[linked] + report.num_data_ranks
        data_ranks.append(offsets[linked] + report.data_index)
    if len(set(sizes.values())) > 1:
        raise ManifestError(
            f"The pipeline stages have {list(sizes.values())} data parallel ranks. Give each stage the same number."
        )
    return data_ranks, max(sizes.values())
