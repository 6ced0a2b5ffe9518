"""Give a session access to its model. `ranks.GroupAccess` does the same for a model that has several ranks."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from isles.proto.observability.logs import Logger
from isles.proto.run.manifest import Manifest, Role
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.options import Options
from isles.workers.learner.sync.part_deltas import work_device
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import NO_ROLES, ModelTensors, describe
from isles.workers.learner.tensors.swap import WeightSwap

Lead = Callable[[list[Any]], Any]
"""The leader's part of a collective call. It receives the arguments of all ranks."""


class ModelAccess:
    """Reads and writes a model that this process holds alone."""

    has_ranks = False

    def __init__(self, options: Options) -> None:
        self._options = options
        self._tensors: ModelTensors
        self._swap = WeightSwap()
        self._stop_requested = False

    # ---------------------------------------------------------------------------------------------------- on every rank

    @property
    def tensors(self) -> ModelTensors:
        """The tensors that this process holds, by their names in the last `describe`."""
        return self._tensors

    @property
    def data_place(self) -> tuple[int, int] | None:
        """The data rank and the number of data ranks, once several ranks have agreed on them."""
        return None

    @property
    def stop_requested(self) -> bool:
        """See `Learner.stop_requested`."""
        self._stop_requested = self._stop_requested or self._options.should_stop()
        return self._stop_requested

    def call(self, name: str, lead: Lead, prepare: Callable[[], Any]) -> Any:
        """Call `lead` on the leader with each rank's value of `prepare`, and return its result on all ranks."""
        return lead([prepare()])

    def share_verdict(self, judge: Callable[[], bool]) -> bool:
        """Return the leader's result of `judge`. It may be the only rank that asks."""
        return judge()

    def swap_back(self) -> None:
        """Give the model its own parameters back after a validation."""
        self._swap.restore()

    def end_training(self) -> None:
        """Free what the other ranks hold for the rounds, after a drain."""

    def close(self) -> None:
        self._swap.discard()

    # ---------------------------------------------------------------------------------- on the leader, within a `call`

    def poll_stop(self) -> bool:
        """Return whether any process of this learner wants a wait to end."""
        return self._options.should_stop()

    def count_tokens(self, tokens: list[int]) -> int:
        """Sum the ranks' tokens of one step."""
        return sum(tokens)

    def use_folder(self, folder: Path) -> None:
        """Set the checkpoint folder. Raises ConfigError if another rank cannot use it."""

    def describe(self, stored: Collection[str] = (), roles: Mapping[str, Role] = NO_ROLES) -> ModelTensors:
        """Describe the whole model. See `inspection.describe`."""
        options, privacy = self._options, self._options.privacy
        tensors = describe(options.model, stored, roles, local_tensors=options.local_tensors)
        tensors = replace(tensors, averages=options.averages)
        self._tensors = tensors if privacy is None else privacy.withhold_buffers(tensors, roles)
        return self._tensors

    def flatten(self, manifest: Manifest) -> FlatModel:
        """Return a flat view of the model as it was last described."""
        return FlatModel(self._tensors, manifest)

    def bind(self, manifest: Manifest, machine: SyncStateMachine, log: Logger) -> SyncExecutor:
        """Return the executor for training."""
        options, flat = self._options, self.flatten(manifest)
        self._swap = flat.swap
        parts = Parts.alone(flat, machine.sync, work_device(flat.slots(), is_async=options.has_async_copies))
        return SyncExecutor(options, machine, flat, self._tensors, parts, self.poll_stop, log)
