"""The run record: sync settings, budget and model description shared by all processes of a run.

The first INIT writes the record, and later clients receive it on joining. A client's explicit settings must match it
and the rest are adopted, so an additional worker needs only the broker's address.
"""

import json
import shlex
from collections.abc import Callable, Generator, Iterable, Mapping
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, Self

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    SerializationInfo,
    SerializerFunctionWrapHandler,
    StringConstraints,
    TypeAdapter,
    model_serializer,
    model_validator,
)

from isles.proto.config.traits import Flag
from isles.proto.errors import ConfigError
from isles.proto.rules.automatic import (
    AUTO,
    AUTO_SETTINGS,
    AUTOMATIC,
    automatic_keys,
    automatic_names,
    is_auto,
    without_fixed,
)
from isles.proto.run.budget_cuts import (
    BUDGET_CUTS_MAX,
    BudgetCut,
    BudgetCuts,
    active_cuts,
    budget_order,
    cooldown_position,
    schedule_position,
)
from isles.proto.run.codec_names import CodecName
from isles.proto.run.features import AUTO_INTERVAL, PRIVATE_SITES, STEP_SCALING
from isles.proto.run.ids import Digest, Name, Version
from isles.proto.run.migration import RENAMED_SYNC, migrate, migrate_unit
from isles.proto.run.presets import PRESETS, QUORUM_MAX, Preset
from isles.proto.runtime.advice import advised
from isles.proto.runtime.digests import digest_of

ApplyRule = Literal["rebase", "overwrite", "blend", "hybrid"]
Accounting = Literal["exact", "published"]
MergeRule = Literal["mean", "rda"]
OuterSchedule = Literal["constant", "linear", "cosine"]

Scalar = bool | int | float | Annotated[str, StringConstraints(max_length=4096)] | None
"""A setting's value on the wire. Nested settings use dotted keys."""

MANIFEST_CHARACTERS_MAX: Final = 6 << 20
"""Longest manifest text: a model of 50,000 tensors has about 5 MB."""

LABELS_CHARACTERS_MAX: Final = 1 << 16
"""Longest text of label names, which every WELCOME repeats. ImageNet's 1,000 take a third of it."""

INTERVAL_STEPS_MAX: Final = 1_000_000

MinRounds = Annotated[int, Field(ge=0, le=1_000_000)]

SETTINGS_EPOCHS_MAX: Final = 1000
"""Maximum settings changes per run. Each is made manually while the run is stopped."""

SETTINGS_ALWAYS_IN_DIGEST: Final = frozenset(
    {
        "preset",
        "interval_steps",
        "has_dynamic_interval",
        "num_fragments",
        "codec_up",
        "codec_down",
        "apply_rule",
        "blend_alpha",
        "accounting",
        "quorum",
        "overlap_steps",
        "grace_share",
        "grace_min_seconds",
        "grace_max_seconds",
        "sync_requests",
        "merge_rule",
        "staleness_exponent",
        "outer_learning_rate",
        "outer_schedule",
        "outer_warmup_share",
        "outer_final_share",
        "outer_momentum",
        "has_fractional_steps",
        "max_staleness",
        "is_deterministic",
    }
)
"""Settings that the digest covers even at their defaults. Never change this set: stored merge records depend on it.

Runs stored before any other setting existed are read with its default. That default must therefore preserve the earlier
behaviour, must never change, and must not be overridden by a preset.
"""

KEPT_ELSEWHERE: Final = ("bandwidth_mbit", "min_rounds", "step_scaling")
"""Sync settings that a run record holds outside `sync`, so that they do not enter its digest."""

STREAM_SOURCES: Final = "script_stream_sources"
"""The task setting that counts the streams that a script interleaves, if there are several."""


FEATURES_MAX: Final = 32

Features = Annotated[
    tuple[Annotated[str, StringConstraints(max_length=32)], ...], Field(max_length=FEATURES_MAX, fail_fast=True)
]
Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NotNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Share = Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)]


_FIXED_VALUES = sentinel("_FIXED_VALUES")
"""Serialisation context of `SyncSettings.fixed_values`."""


def _means_unset(name: str, value: Any) -> bool:
    return name in AUTO_SETTINGS and is_auto(value)


class SyncSettings(BaseModel):
    """Synchronisation settings shared by all workers of a run.

    A new run chooses its interval, codec, outer step and grace window, unless you set them or name a preset.
    Such a setting is saved and shown as `"auto"`, which as input is the same as leaving it out. Its attribute holds the
    value that applies if that part is fixed.

    Two instances are equal if they have the same values and leave the same choices to isles, so
    `SyncSettings(interval_steps=48) != SyncSettings()`. To compare only the values, use `fixed_values`.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    preset: Annotated[Preset, Flag()] = Field(
        default="decoupled",
        description="Published method that provides fixed values for this section. Explicit settings override it. "
        "If unset, a new run synchronises automatically.",
    )
    interval_steps: Annotated[int, Field(ge=1, le=INTERVAL_STEPS_MAX)] = Field(
        default=48,
        description="Inner steps between a worker's contributions to the same fragment (H). Automatic if unset.",
    )
    bandwidth_mbit: NotNegative | None = Field(
        default=None,
        description="Cap on each worker's mean payload traffic, in Mbit/s per direction. Needs the automatic "
        "interval. 0 removes the cap.",
    )
    min_rounds: MinRounds | None = Field(
        default=None,
        description="Rounds per fragment that a run with several workers should get. A worker waits if its steps "
        "would leave fewer. 0 never waits. If unset, a new run gets 10, and up to 20 if they fit the slowest link "
        "and take two minutes at most, unless its workers wait first for whitened rounds. Needs the automatic "
        "interval, without a bandwidth cap.",
    )
    has_dynamic_interval: bool = Field(
        default=False,
        description="Scale each worker's interval by its speed, so that all contribute equally often.",
    )
    num_fragments: Annotated[int, Field(ge=1, le=4096)] = Field(
        default=4,
        description="Number of fragments (P): disjoint sets of tensors that are synchronised in turn. If unset, a new "
        "run has 4 to 16 by the model's size, and more from a billion parameters on. A preset keeps its count "
        "up to 268 million, and a budget in rounds always does.",
    )
    codec_up: CodecName = Field(
        default="step1.5", description="Codec for the deltas that workers send. Automatic if unset."
    )
    codec_down: CodecName = Field(
        default="step1.5", description="Codec for the updates that the outer publishes. Automatic if unset."
    )
    apply_rule: ApplyRule = Field(
        default="rebase", description="Rule by which a worker applies a new global version to its local parameters."
    )
    blend_alpha: Share = Field(
        default=0.5, description="Fraction of the local parameters kept by the blend and hybrid apply rules."
    )
    accounting: Accounting = Field(
        default="exact",
        description="Accounting of unmerged work: exact counts all work once; published follows the papers' rules.",
    )
    quorum: Annotated[int, Field(ge=1, le=QUORUM_MAX)] = Field(
        default=1,
        description="Number of distinct workers that a round waits for (K), capped at the number of live workers.",
    )
    overlap_steps: NotNegative = Field(
        default=4.0, description="Inner steps that a synchronisation may overlap with (tau)."
    )
    grace_share: Share = Field(
        default=0.9, description="Fraction of the spare overlap time that the grace window may use (gamma)."
    )
    grace_min_seconds: NotNegative = Field(default=0.0, description="Minimum grace window, in seconds.")
    grace_max_seconds: NotNegative = Field(
        default=10.0, description="Maximum grace window, in seconds. Automatic if unset."
    )
    sync_requests: bool = Field(
        default=True, description="Send sync requests: an open round prompts the remaining workers to contribute."
    )
    merge_rule: MergeRule = Field(
        default="rda",
        description="Rule for merging deltas into the outer gradient: mean, or rda (averages norms and directions "
        "separately). Automatic if unset.",
    )
    staleness_exponent: Annotated[float, Field(ge=0, le=4, allow_inf_nan=False)] = Field(
        default=0.0,
        description="Exponent a in the staleness weight (1 + versions behind)^-a. 0 disables down-weighting.",
    )
    bounded_influence: bool = Field(
        default=False,
        description="For workers that are not fully trusted: limit each one's weight and norm per tensor to the "
        "round's median, and wait for a majority. Merging pauses below three live workers.",
    )
    outer_learning_rate: Positive = Field(
        default=0.7, description="Peak learning rate of the outer optimizer. Automatic if unset."
    )
    outer_schedule: OuterSchedule = Field(default="constant", description="Decay schedule of the outer learning rate.")
    outer_warmup_share: Annotated[float, Field(ge=0, lt=1, allow_inf_nan=False)] = Field(
        default=0.0,
        description="Fraction of the run over which the outer learning rate warms up from a tenth of its peak.",
    )
    outer_final_share: Share = Field(
        default=0.1,
        description="Final outer learning rate of the linear and cosine schedules, as a fraction of the peak.",
    )
    outer_momentum: Annotated[float, Field(ge=0, lt=1, allow_inf_nan=False)] = Field(
        default=0.5, description="Nesterov momentum of the outer optimizer. 0 gives plain SGD. Automatic if unset."
    )
    step_scaling: bool | None = Field(
        default=None,
        description="Multiply a low inner learning rate by the effective number of workers. If unset, it is on "
        "wherever the outer step is automatic. Turning it off leaves the rest automatic.",
    )
    has_fractional_steps: bool = Field(
        default=True, description="Scale the outer step of a partial round by its participation fraction (f)."
    )
    max_staleness: Annotated[int, Field(ge=1, le=1_000_000)] = Field(
        default=64,
        description="Maximum staleness, in versions. A contribution whose base is further behind the head expires.",
    )
    is_deterministic: Annotated[bool, Flag("--deterministic")] = Field(
        default=False,
        description="Apply each version exactly overlap_steps after its contribution, blocking if necessary. For runs "
        "with one worker.",
    )

    @model_validator(mode="wrap")
    @classmethod
    def _read_in(cls, given: Any, handler: Callable[[Any], Self]) -> Self:
        """Accept `auto`, and fill unset values from the preset."""
        if not isinstance(given, Mapping):
            return handler(given)
        own = {name: one for name, one in given.items() if not _means_unset(name, one)}
        preset = own.get("preset")  # an invalid one is left to field validation
        settings = handler({**PRESETS[preset], **own} if isinstance(preset, str) and preset in PRESETS else own)
        if "num_fragments" not in own:
            settings.model_fields_set.discard("num_fragments")
        return settings

    @property
    def has_explicit_fragments(self) -> bool:
        """Whether `num_fragments` was given or stored. A default or preset value may be adapted to the model."""
        return "num_fragments" in self.model_fields_set

    def with_fallbacks(self, values: Mapping[str, Any]) -> Self:
        """Return a copy with other values for unset settings. They still count as unset, and so may be automatic."""
        copied = self.model_copy(update={name: values[name] for name in values.keys() - self.model_fields_set})
        copied.model_fields_set.intersection_update(self.model_fields_set)
        return copied

    def with_unset(self, names: Iterable[str]) -> Self:
        """Return a copy in which these settings count as unset. Their attributes keep their values."""
        copied = self.model_copy()
        copied.model_fields_set.difference_update(names)
        return copied

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy. Like the constructor, `update` takes `auto`, and an unknown name raises ValueError."""
        values = dict(update or {})
        if unknown := sorted(values.keys() - type(self).model_fields):
            raise ValueError(f"there is no setting sync.{unknown[0]}; sync has {', '.join(type(self).model_fields)}")
        unset = {name for name, one in values.items() if _means_unset(name, one)}
        if unset:
            defaults = type(self)(preset=AUTO if "preset" in unset else values.get("preset", self.preset))  # type: ignore[arg-type]
            values |= {name: getattr(defaults, name) for name in unset}
        copied = super().model_copy(update=values, deep=deep)
        copied.model_fields_set.difference_update(unset)
        return copied

    def fixed_values(self, mode: str = "python") -> dict[str, Any]:
        """Return the attribute values without `auto`, as messages, stores and digests hold them."""
        return self.model_dump(mode=mode, context=_FIXED_VALUES)

    def _automatic_features(self) -> tuple[str, ...]:
        """Return the automatic features that these settings leave switched on."""
        return without_fixed(AUTOMATIC, self.model_fields_set, is_deterministic=self.is_deterministic)

    def _automatic_values(self) -> dict[str, str]:
        """Return `auto` for each setting that isles chooses, or whose value would switch an automatic part off."""
        names = {"preset", "num_fragments", *automatic_names(self._automatic_features())}
        return dict.fromkeys(names - self.model_fields_set, AUTO)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, SyncSettings):
            return NotImplemented
        return (
            super().__eq__(other)
            and self.has_explicit_fragments == other.has_explicit_fragments
            and self._automatic_features() == other._automatic_features()
        )

    def __hash__(self) -> int:
        return hash(frozenset(self.__dict__.items()))

    @model_serializer(mode="wrap")
    def _write_out(self, handler: SerializerFunctionWrapHandler, info: SerializationInfo) -> dict[str, Any]:
        """Serialise all values even with `exclude_defaults`, since presets and other releases have other defaults."""
        values = {**{name: getattr(self, name) for name in type(self).model_fields}, **handler(self)}
        if self.bandwidth_mbit is None:
            del values["bandwidth_mbit"]
        if self.min_rounds is None:
            del values["min_rounds"]
        if self.step_scaling is None:
            del values["step_scaling"]
        if not self.bounded_influence:
            del values["bounded_influence"]
        return values if info.context is _FIXED_VALUES else values | self._automatic_values()

    def __iter__(self) -> Generator[tuple[str, Any]]:
        """Yield the settings as they are saved, so that `dict(settings)` loads again."""
        yield from (self.__dict__ | self._automatic_values()).items()

    def __repr_args__(self) -> Iterable[tuple[str | None, Any]]:
        return iter(self)

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.grace_min_seconds > self.grace_max_seconds:
            raise ValueError(
                f"sync.grace_min_seconds = {self.grace_min_seconds} is above sync.grace_max_seconds = "
                f"{self.grace_max_seconds}: raise the second or lower the first"
            )
        if self.is_deterministic and self.overlap_steps > self.interval_steps:
            raise ValueError(
                f"sync.overlap_steps = {self.overlap_steps} is above sync.interval_steps = {self.interval_steps}, but "
                "a deterministic run must apply each version before the next contribution: raise the second or lower "
                "the first"
            )
        if self.is_deterministic and self.has_dynamic_interval:
            raise ValueError(
                "sync.has_dynamic_interval depends on measured times and conflicts with sync.is_deterministic: switch "
                "one of them off"
            )
        return self

    @property
    def digest(self) -> str:
        """Digest of the settings' canonical JSON, which identifies them in merge records.

        Settings outside SETTINGS_ALWAYS_IN_DIGEST count only if they differ from their default, so adding a setting
        leaves the digests of stored runs unchanged.
        """
        return _digest(self)


@lru_cache(maxsize=SETTINGS_EPOCHS_MAX)
def _digest(sync: SyncSettings) -> str:
    """Compute the digest, cached by value: every version needs it, and a modified copy must not inherit it."""
    fields = type(sync).model_fields
    first_names = {new: old for old, new in RENAMED_SYNC.items()}  # stored merge records hold digests of these
    covered = {
        first_names.get(name, name): value
        for name, value in sync.fixed_values("json").items()
        if name in SETTINGS_ALWAYS_IN_DIGEST or getattr(sync, name) != fields[name].get_default()
    }
    text = json.dumps(covered, sort_keys=True, separators=(",", ":"), allow_nan=False)
    return digest_of(text.encode())


BUDGET_MAX: Final = 2**53 - 1
"""Largest count that the wire protocol allows."""
PAST_BUDGETS_MAX: Final = 100
"""Earlier budgets in a run record: the first, which start scripts state, and the latest ones."""


class Budget(BaseModel):
    """Length of a run and of its learning-rate schedule. Set exactly one of `tokens` and `rounds`."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    tokens: Annotated[int, Field(ge=1, le=BUDGET_MAX)] | None = Field(
        default=None, description="Finish after this many merged tokens (mean over fragments)."
    )
    rounds: Annotated[int, Field(ge=1, le=BUDGET_MAX)] | None = Field(
        default=None, description="Finish after this many committed rounds (sum over fragments)."
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if (self.tokens is None) == (self.rounds is None):
            raise ValueError("a budget needs exactly one of tokens and rounds")
        return self

    def progress(self, *, tokens_merged: float, rounds_committed: int) -> float:
        """Return the completed fraction of the budget, in [0, 1]. It depends only on committed versions.

        Args:
            tokens_merged: Merged tokens, averaged over fragments.
            rounds_committed: Committed rounds, summed over fragments.
        """
        done = tokens_merged / self.tokens if self.tokens else rounds_committed / (self.rounds or 1)
        return min(1.0, done)

    @property
    def unit(self) -> Literal["tokens", "rounds"]:
        """The unit of the budget."""
        return "tokens" if self.tokens else "rounds"

    @property
    def amount(self) -> int:
        """The budget as a number of its `unit`."""
        return self.tokens or self.rounds or 0

    def exceeds(self, other: Budget) -> bool:
        """Return whether this budget is larger than another and has the same unit.

        Args:
            other: The budget to compare with.
        """
        return self.unit == other.unit and self.amount > other.amount


RATE_CHANGES_MAX: Final = 1000
"""Maximum changes of the learning rate per run. Every WELCOME repeats them."""


class RateChange(BaseModel):
    """A new peak for the learning-rate schedule of the built-in trainer."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    number: Annotated[int, Field(ge=1, le=RATE_CHANGES_MAX)]
    """Counts the run's changes from 1, since replies may arrive out of order."""
    learning_rate: Positive
    unix: NotNegative
    """When it was made."""


def raise_budget_command(budget: Budget, broker: str = "ADDRESS") -> str:
    """Return the command that raises a run's budget to `budget`."""
    return advised("change", "--broker", shlex.quote(broker), f"--{budget.unit}", budget.amount)


ROLLBACKS_MAX: Final = 200
"""Maximum rollbacks per run. With the largest number of fragments, the record then still fits in a header."""


class Rollback(BaseModel):
    """One rollback, which published an earlier state as the next version of every fragment.

    Version numbers and token totals never decrease. A round is the sum of the versions of the trained fragments.
    """

    model_config = ConfigDict(frozen=True, extra="ignore", allow_inf_nan=False)

    versions: Annotated[tuple[Version, ...], Field(max_length=4096, fail_fast=True)]
    """The published version of every fragment, in order. Work on earlier versions is no longer merged."""
    at_round: Version
    """The round of `versions`."""
    to_round: Version
    """The round whose state they hold."""
    tokens_undone: Annotated[int, Field(ge=0, le=BUDGET_MAX)]
    """Merged tokens that no longer count as progress, including those of earlier rollbacks."""
    rounds_undone: Version
    """The same in rounds."""
    unix: NotNegative
    keeps_best: bool = False
    """Whether the saved best model keeps its name even if its round is undone, as after `--to best`."""


def _fixed_values(sync: SyncSettings, info: SerializationInfo) -> dict[str, Any]:
    return sync.fixed_values(info.mode)


_RecordedSync = Annotated[SyncSettings, PlainSerializer(_fixed_values)]
"""Sync settings in a run record, which says with its features what is automatic."""


FINGERPRINTS_MAX: Final = 16
FINGERPRINT_CHARACTERS_MAX: Final = 128
"""Room for the fields of a data set's row, and for a digest with a few words."""
_FingerprintText = Annotated[str, Field(max_length=FINGERPRINT_CHARACTERS_MAX)]
Fingerprints = Annotated[dict[_FingerprintText, _FingerprintText], Field(max_length=FINGERPRINTS_MAX)]
"""Values by name that workers must share. Only names that both sides state are compared."""


TokenUnit = Annotated[Literal["tokens", "examples", "steps"], BeforeValidator(migrate_unit)]
"""The unit of a run's counts of tokens. It only chooses the word that people read."""


class RunRecord(BaseModel):  # noqa: PLW1641 - it holds a dict
    """Shared configuration of a run. Clients must match its digests to take part."""

    model_config = ConfigDict(frozen=True, extra="ignore", allow_inf_nan=False)

    run: Name
    seed: Annotated[int, Field(ge=0, lt=2**63)]
    sync: _RecordedSync
    budget: Budget
    manifest_digest: Digest
    manifest: Annotated[str, StringConstraints(max_length=MANIFEST_CHARACTERS_MAX)]
    """Canonical manifest text, identified by `manifest_digest`. Readers validate it with `isles.proto.run.manifest`."""
    task: Annotated[str, Field(max_length=256)] = ""
    task_settings: dict[Annotated[str, Field(max_length=128)], Scalar] = {}
    """Settings that all workers must share to build the same model and read the same corpus."""
    corpus_digest: Annotated[str, Field(max_length=64)] = ""
    past_sync: Annotated[tuple[_RecordedSync, ...], Field(max_length=SETTINGS_EPOCHS_MAX, fail_fast=True)] = ()
    """Earlier sync settings, oldest first. `sync` belongs to settings epoch `len(past_sync)`."""
    features: Features = ()
    """The automatic parts, and the other choices that the run began with."""
    bandwidth_mbit: Positive | None = None
    """The value of `sync.bandwidth_mbit`."""
    min_rounds: MinRounds | Literal["auto"] = 0
    """The value of `sync.min_rounds`."""
    past_budgets: Annotated[tuple[Budget, ...], Field(max_length=PAST_BUDGETS_MAX, fail_fast=True)] = ()
    """Budgets that the run had before, oldest first. A process that still states one of them may join."""
    epochs: Positive | None = None
    """With private data: the epochs from which the budget was derived, if it was."""
    tokens_per_epoch: Annotated[int, Field(ge=0, le=BUDGET_MAX)] = 0
    """With private data: the size of an epoch, or 0. The broker extends it to the sites that it awaits."""
    labels: Annotated[str, StringConstraints(max_length=LABELS_CHARACTERS_MAX)] = ""
    """The label names that the model of a script or a custom task states, one per line in the order of its outputs."""
    has_random_validation: bool = False
    """Whether a custom task validates on a random sample, instead of evenly spaced rows."""
    rate_changes: Annotated[tuple[RateChange, ...], Field(max_length=RATE_CHANGES_MAX, fail_fast=True)] = ()
    """Changes of the inner learning rate, oldest first. `task_settings` keeps the rate with which the run began."""
    rollbacks: Annotated[tuple[Rollback, ...], Field(max_length=ROLLBACKS_MAX, fail_fast=True)] = ()
    """The run's rollbacks, oldest first."""
    stretch_tokens: Annotated[int, Field(ge=0, le=BUDGET_MAX)] | None = None
    """The size of an epoch of shared data, or 0 if unknown. Patience counts stretches of at most this many tokens.
    None if patience counts validations instead.
    """
    fingerprints: Fingerprints = {}
    """The first worker's LoRA scale and token IDs, where it could see them, and a script's `Hello.fingerprints`."""
    budget_cuts: BudgetCuts = ()
    """The lowerings of the budget, oldest first. A new one drops those that no longer shape the schedule."""
    frozen_sketches: Annotated[str, StringConstraints(max_length=MANIFEST_CHARACTERS_MAX)] = ""
    """Identifies the frozen tensors in any floating-point type. Without it, they must be bit-equal."""
    token_unit: TokenUnit = "tokens"
    """The unit of the budget and of all other counts of tokens: `tokens`, `examples` or `steps`."""
    strictness: Annotated[int, Field(ge=0)] = 0
    """Which releases' refusals apply: see `isles.proto.run.strictness`."""

    @model_validator(mode="after")
    def _mark_automatic(self) -> Self:
        self.__dict__.update(sync=self._marked(self.sync), past_sync=tuple(map(self._marked, self.past_sync)))
        return self

    def _marked(self, sync: SyncSettings) -> SyncSettings:
        """Return a copy that is shown, saved and used for another run with this run's automatic parts."""
        marked = sync.model_copy()
        marked.model_fields_set.update(type(sync).model_fields)
        return marked.with_unset(automatic_names(self.features))

    def __eq__(self, other: object) -> bool:
        """Compare the records as they are stored, where only `features` says what is automatic."""
        if not isinstance(other, RunRecord):
            return NotImplemented
        return self.model_dump(warnings=False) == other.model_dump(warnings=False)

    def net_totals(self, *, tokens_merged: float, rounds_committed: int) -> tuple[float, int]:
        """Return the totals of any moment of the run, less the tokens and rounds that were undone by then."""
        for rollback in reversed(self.rollbacks):
            if rollback.at_round <= rounds_committed:
                return max(0.0, tokens_merged - rollback.tokens_undone), rounds_committed - rollback.rounds_undone
        return tokens_merged, rounds_committed

    def progress(self, *, tokens_merged: float, rounds_committed: int) -> float:
        """Return `Budget.progress` of the work that no rollback had undone at the moment of these totals."""
        tokens, rounds = self.net_totals(tokens_merged=tokens_merged, rounds_committed=rounds_committed)
        return self.budget.progress(tokens_merged=tokens, rounds_committed=rounds)

    @property
    def takes_constraints(self) -> bool:
        """Whether a worker may replace the final model by CONSTRAIN. Not if one must not decide for the others."""
        return not (self.task or self.has_private_data or self.sync.bounded_influence)

    def round_of(self, versions: Mapping[int, int]) -> int:
        """Return the committed rounds in these versions, which are given by fragment."""
        return sum(version for fragment, version in versions.items() if fragment < self.sync.num_fragments)

    def is_undone(self, rounds_committed: int) -> bool:
        """Return whether a rollback has abandoned this round, so that the present weights do not descend from it."""
        last = BUDGET_MAX
        for rollback in reversed(self.rollbacks):
            if rounds_committed < rollback.at_round <= last:
                last = rollback.to_round
        return rounds_committed > last

    @property
    def last_rollback(self) -> Rollback | None:
        """The newest rollback, if there is one."""
        return self.rollbacks[-1] if self.rollbacks else None

    def rollback_version(self, fragment: int) -> int:
        """Return the version of a fragment that the last rollback published, or 0 if there is none."""
        versions = self.rollbacks[-1].versions if self.rollbacks else ()
        return versions[fragment] if fragment < len(versions) else 0

    def with_budget(self, budget: Budget, cuts: BudgetCuts | None = None) -> Self:
        """Return a copy with this budget if it is newer, or else this record. `cuts` are by default the record's."""
        cuts = self.budget_cuts if cuts is None else cuts
        is_newer = budget_order(budget.amount, cuts) > budget_order(self.budget.amount, self.budget_cuts)
        if budget.unit != self.budget.unit or not is_newer:
            return self
        first, *later = (*self.past_budgets, self.budget)
        past = (first, *later[1 - PAST_BUDGETS_MAX :])
        return self.model_copy(update={"budget": budget, "past_budgets": past, "budget_cuts": cuts})

    def with_lower_budget(self, amount: int, start: int, *, is_cooldown: bool = False) -> Self:
        """Return a copy whose schedule is compressed from the work `start` on. Raises ConfigError if none remains."""
        present, unit = self.budget.amount, self.budget.unit
        if not start < amount <= present:
            raise ConfigError(
                f"The run {self.run} has done {start} of {present} {unit}, so its budget cannot be lowered to "
                f"{amount}. Give a number between the two, or end the run with " + advised("finish") + "."
            )
        active = active_cuts(present, self.budget_cuts)
        kept = [cut for cut in active if cut.start < start]  # the others are still ahead, as after a rollback
        if len(kept) >= BUDGET_CUTS_MAX:
            raise ConfigError(
                f"A budget can be lowered only {BUDGET_CUTS_MAX} times. End the run with " + advised("finish") + "."
            )
        position, cooldown_from = self.schedule_position(start / present), self.cooldown_from
        if is_cooldown and (cooldown_from is None or position < cooldown_from):
            cooldown_from = position
        cut = BudgetCut(
            number=self.budget_cuts[-1].number + 1 if self.budget_cuts else 1,
            before=max((cut.before for cut in active[len(kept) :]), default=present),
            after=amount,
            start=start,
            position=position,
            cooldown_from=cooldown_from,
        )
        return self.with_budget(Budget(**{unit: amount}), (*kept, cut))

    def schedule_position(self, fraction: float) -> float:
        """Return the position in the learning-rate schedule at a completed fraction of the budget."""
        return schedule_position(fraction, self.budget.amount, self.budget_cuts)

    @property
    def cooldown_from(self) -> float | None:
        """The position in the schedule from which the rate only falls, if the run ends with a cooldown."""
        return cooldown_position(self.budget.amount, self.budget_cuts)

    @property
    def budget_growth(self) -> float:
        """The budget for which the schedule was laid out before any compression, divided by the first one."""
        amount = self.budget.amount
        planned = max((cut.before for cut in active_cuts(amount, self.budget_cuts)), default=amount)
        return planned / (*self.past_budgets, self.budget)[0].amount

    def budget_fault(self, budget: Budget) -> str | None:
        """Return why the run cannot have this budget, or None if it is the present one or a larger one."""
        mine = f"the run {self.run} has a budget of {self.budget.amount} {self.budget.unit}"
        if budget.unit != self.budget.unit:
            return f"{mine}, and its unit cannot change. Give it with --{self.budget.unit}."
        if self.budget.exceeds(budget):
            return f"{mine}, which only " + advised("change", f"--{budget.unit}", budget.amount) + " can lower."
        return None

    @property
    def last_rate_change(self) -> RateChange | None:
        """The change of the learning rate that applies now, if there was any."""
        return self.rate_changes[-1] if self.rate_changes else None

    @property
    def learning_rate(self) -> Scalar:
        """The present peak rate of the built-in trainer. None if a script or the code of a custom task sets it."""
        return self.rate_changes[-1].learning_rate if self.rate_changes else self.task_settings.get("learning_rate")

    def with_learning_rate(self, rate: float, unix: float) -> Self:
        """Return a copy with this peak rate from the time `unix` on. Raises ConfigError if the run cannot have it."""
        if not self.task:
            raise ConfigError(
                f"The run {self.run} is trained by a script, which sets its own learning rate. Change it in the "
                "script, and restart the workers."
            )
        if rate == self.learning_rate:
            return self
        if len(self.rate_changes) >= RATE_CHANGES_MAX:
            raise ConfigError(
                f"The learning rate of the run {self.run} was changed {RATE_CHANGES_MAX} times, which is the limit. "
                "Start another run."
            )
        return self.with_rate_change(RateChange(number=len(self.rate_changes) + 1, learning_rate=rate, unix=unix))

    def with_rate_change(self, change: RateChange | None) -> Self:
        """Return a copy with this change if it is newer than the last one, or else this record."""
        if change is None or (self.rate_changes and change.number <= self.rate_changes[-1].number):
            return self
        return self.model_copy(update={"rate_changes": (*self.rate_changes, change)})

    def with_sync(self, sync: SyncSettings) -> Self:
        """Return a copy with these settings. Raises ConfigError for a setting that could have no effect."""
        if sync.bandwidth_mbit and AUTO_INTERVAL not in self.features:
            raise ConfigError(
                f"sync.bandwidth_mbit = {sync.bandwidth_mbit:g} needs an automatic interval: a run that was created "
                "with a budget in tokens or epochs, and has no sync.interval_steps, preset or sync.is_deterministic. "
                "Set the cap to 0, or leave those out."
            )
        if sync.min_rounds and (sync.bandwidth_mbit or AUTO_INTERVAL not in self.features):
            raise ConfigError(
                f"sync.min_rounds = {sync.min_rounds} needs an automatic interval without a cap: a run that was "
                "created with a budget in tokens or epochs, and has no sync.interval_steps, sync.bandwidth_mbit, "
                "preset or sync.is_deterministic. Set it to 0, or leave those out."
            )
        if sync.step_scaling and STEP_SCALING not in self.features:
            raise ConfigError(
                f"sync.step_scaling cannot be turned on in the run {self.run}. It needs an automatic outer step, and "
                "stays off once it is off. Leave it out, or start another run."
            )
        stored = self._marked(sync.model_copy(update=dict.fromkeys(KEPT_ELSEWHERE)))
        features = tuple(one for one in self.features if one != STEP_SCALING or sync.step_scaling is not False)
        return self.model_copy(
            update={
                "sync": stored,
                "features": features,
                "bandwidth_mbit": sync.bandwidth_mbit or None,
                "min_rounds": self.min_rounds if sync.min_rounds is None else sync.min_rounds,
            }
        )

    @property
    def has_private_data(self) -> bool:
        """Whether each site has its own data. A run from before 0.4.0 says so only in its task's settings."""
        return PRIVATE_SITES in self.features or bool(self.task_settings.get("private_data"))

    @property
    def shares_validation(self) -> bool:
        """Whether any worker's validation counts for the whole run. A run with a task has an evaluator for that."""
        return not self.task and not self.has_private_data

    @property
    def every_sync(self) -> tuple[SyncSettings, ...]:
        """Sync settings of all settings epochs, oldest first."""
        return (*self.past_sync, self.sync)

    def sync_of(self, digest: str) -> SyncSettings | None:
        """Return the sync settings with this digest, or None if the run never used them."""
        return next((sync for sync in reversed(self.every_sync) if sync.digest == digest), None)

    def settings_epoch_of(self, digest: str) -> int | None:
        """Return the latest zero-based settings epoch with this digest, or None if there is none."""
        digests = [sync.digest for sync in self.every_sync]
        return len(digests) - 1 - digests[::-1].index(digest) if digest in digests else None

    def first_difference(self, stated: dict[str, Any]) -> str | None:
        """Describe the first explicit setting that differs from the run's, or return None if all match.

        `stated` has dotted keys such as `sync.interval_steps`. An unknown key counts as a difference. A setting of an
        automatic part matches its stored value, so that a process which spells out the defaults can join. A budget
        or learning rate matches if the run has ever had it, so that changing it locks no process out.
        """
        mine = self.model_dump(mode="json")
        mine["sync"]["bandwidth_mbit"] = self.bandwidth_mbit or 0.0
        mine["sync"]["min_rounds"] = self.min_rounds
        mine["sync"]["bounded_influence"] = self.sync.bounded_influence
        mine["sync"]["step_scaling"] = STEP_SCALING in self.features
        past: list[tuple[str, float]] = [(f"budget.{budget.unit}", budget.amount) for budget in self.past_budgets]
        past += [("task_settings.learning_rate", change.learning_rate) for change in self.rate_changes]
        for key in sorted(key for key in stated if (key, stated[key]) not in past):
            if key.startswith("sync.") and _means_unset(key.removeprefix("sync."), stated[key]):
                continue
            node: Any = mine
            for part in key.split("."):
                if not isinstance(node, dict) or part not in node:
                    return f"this run has no setting {key}"
                node = node[part]
            if node != stated[key] and key in automatic_keys(self.features):
                return f"{key} = {stated[key]!r} would fix values that are automatic in this run: omit it"
            if node != stated[key] and key == "task_settings.learning_rate":
                return (
                    f"{key} is {self.learning_rate!r} in this run and {stated[key]!r} here: omit it, or change it for "
                    "all workers with " + advised("change", "--learning-rate")
                )
            if node != stated[key]:
                text = f"{key} is {node!r} in this run and {stated[key]!r} here: omit it or make them equal"
                return text + self._raising_remedy(key, stated[key])
        return None

    def _raising_remedy(self, key: str, amount: Any) -> str:
        if (
            key != f"budget.{self.budget.unit}"
            or type(amount) is not int
            or not self.budget.amount < amount <= BUDGET_MAX
        ):
            return ""
        return ". To extend the run, use " + raise_budget_command(Budget(**{self.budget.unit: amount}))


StoredRecord = Annotated[RunRecord, BeforeValidator(migrate)]
"""A run record in a store or file, which an earlier release may have written. Messages hold a plain `RunRecord`."""


def parse_stored_record(text: str | bytes) -> RunRecord:
    """Parse the JSON of a `StoredRecord`. Raises ValidationError."""
    return _stored_adapter().validate_json(text)


@lru_cache(maxsize=1)
def _stored_adapter() -> TypeAdapter[RunRecord]:
    return TypeAdapter(StoredRecord)
