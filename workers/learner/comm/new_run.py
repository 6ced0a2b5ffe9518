"""Build the manifest and the run record of a new run. The fault simulator uses this too, without torch."""

from dataclasses import dataclass, field, replace

from isles.proto.config.credentials import secret_settings
from isles.proto.rules.automatic import AUTO, AUTOMATIC, without_fixed
from isles.proto.rules.sizing import choose_num_fragments, split_model
from isles.proto.run.features import ABSOLUTE_BUFFERS, AUTO_INTERVAL, PRIVATE_SITES, SIMULTANEOUS_FRAGMENTS
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, RunRecord, Scalar, SyncSettings, TokenUnit
from isles.proto.run.strictness import NEWEST_CHECKS
from isles.workers.learner.task_names import BUILT_IN_TASKS
lazy from isles.workers.learner.tensors.inspection import ModelTensors
lazy from isles.workers.learner.tensors.sketches import frozen_sketches


@dataclass(frozen=True)
class NewRun:
    """The settings with which to start a run."""

    run: str
    sync: SyncSettings
    budget: Budget
    seed: int = 1
    task: str = ""
    task_settings: dict[str, Scalar] = field(default_factory=dict)
    corpus_digest: str = ""
    private_data: bool = False
    epochs: float | None = None
    tokens_per_epoch: int = 0
    labels: str = ""
    stretch_tokens: int = 0
    fingerprints: dict[str, str] = field(default_factory=dict)
    frozen_sketches: str = ""
    token_unit: TokenUnit = "tokens"
    refusal: str = ""
    """Why this worker may only join a run, and not start one."""

    def with_sketches(self, tensors: ModelTensors, manifest: Manifest) -> NewRun:
        """Admit the frozen weights in other types too. The built-in tasks load them in one type everywhere."""
        if self.task in BUILT_IN_TASKS:
            return self
        return replace(self, frozen_sketches=frozen_sketches(manifest, tensors.read_frozen))

    def manifest(self, tensors: ModelTensors) -> Manifest:
        """Split a model into fragments. Raises ManifestError if an explicit count is impossible."""
        if not self.budget.rounds:
            return split_model(tensors.specs, tensors.aliases, self.sync)
        # This budget is a sum over the fragments, so more of them would shorten the training.
        sizes = [spec.num_values for spec in tensors.specs if spec.is_synchronised]
        count = min(choose_num_fragments(sizes, self.sync), self.sync.num_fragments)
        return Manifest.build(tensors.specs, tensors.aliases, count)

    def record(self, manifest: Manifest) -> RunRecord:
        """Build the run record for a model with this manifest. Raises ConfigError for conflicting settings."""
        has_averages = any(spec.is_merged_buffer and spec.role == "buffer_average" for spec in manifest.tensors)
        count = manifest.num_parameter_fragments
        chosen = {
            **dict.fromkeys(AUTOMATIC, True),
            AUTO_INTERVAL: self.budget.rounds is None,  # otherwise H decides how long the training is
            PRIVATE_SITES: self.private_data,
            SIMULTANEOUS_FRAGMENTS: self.sync.num_fragments == 1 < count,
            ABSOLUTE_BUFFERS: has_averages,
        }
        listed = [feature for feature, is_used in chosen.items() if is_used]
        used = without_fixed(listed, self.sync.model_fields_set, is_deterministic=self.sync.is_deterministic)
        return RunRecord(
            run=self.run,
            seed=self.seed,
            sync=self.sync,
            budget=self.budget,
            manifest_digest=manifest.digest,
            manifest=manifest.to_text(),
            task=self.task,
            task_settings={**self.task_settings, **secret_settings(self.task_settings)},
            corpus_digest=self.corpus_digest,
            min_rounds=AUTO,
            epochs=self.epochs,
            tokens_per_epoch=self.tokens_per_epoch,
            stretch_tokens=self.stretch_tokens,
            labels="" if self.task in BUILT_IN_TASKS else self.labels,
            fingerprints=self.fingerprints,
            frozen_sketches=self.frozen_sketches,
            token_unit=self.token_unit,
            has_random_validation=bool(self.task) and self.task not in BUILT_IN_TASKS,
            strictness=NEWEST_CHECKS,
            features=used,
        ).with_sync(self.sync.model_copy(update={"num_fragments": count}))
