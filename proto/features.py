"""The table of protocol features: the additions to protocol 3.0 that a released process would get wrong silently.

The broker refuses a process that lacks a feature which the run uses and its role needs. Each feature is declared once,
here. Add new ones at the end, because HELLO lists them in this order. `make docs` writes the manual's table from it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from isles.proto.run.local_tensors import recorded_patterns

LISTED_FEATURES_MAX: Final = 32
"""Longest `features` of a message or record that protocols 3.1 to 3.4 accept. Never raise it."""
MODEL_KIND: Final = "meta_model_kind"
"""The task setting that names the kind of model."""

_OUTERS: Final = ("outer",)
_READERS: Final = ("worker", "evaluator")
"""The roles that build the model and read the data."""


class RunStart(NamedTuple):
    """The properties of a new run that determine which features its record lists."""

    task: str
    task_settings: Mapping[str, object]
    has_token_budget: bool
    has_averaged_buffers: bool
    has_split_fragment: bool
    has_sources: bool
    has_private_data: bool


class Listing(NamedTuple):
    """Says that a new run's record lists the feature. All such names are taken, so later features are `derived`.

    An outer needs every listed feature, since it refuses a merge record with a name that it does not know.
    """

    place: int
    """Its place in the stored list, which digests cover."""
    condition: Callable[[RunStart], object] = lambda _: True
    protocol: tuple[int, int] = (3, 0)
    """The first protocol whose brokers keep what it needs. With an older broker, the run starts without it."""


@dataclass(frozen=True)
class Feature:
    """One row of the table."""

    name: str
    release: str
    effect: str
    used_by: str
    """The condition, in words."""
    roles: tuple[str, ...] = ()
    """The roles that must implement it. Empty means all, even operator commands."""
    listed: Listing | None = None
    derived: Callable[[Any], object] | None = None
    """Whether a run has it, if that follows from other fields of its `RunRecord`, whose module imports this one."""
    store_format: int = 6
    """The first store format whose brokers keep the fields that it adds."""
    fixed_by: tuple[str, ...] = ()
    """For a part of automatic synchronisation: the sync settings that switch it off."""
    requires: tuple[str, ...] = ()
    """For an addition to such parts: those parts. It is switched off with any of them."""


_rows: dict[str, Feature] = {}


def _declare(feature: Feature) -> str:
    _rows[feature.name] = feature
    return feature.name


def _data_version(number: int, release: str, place: int | None = None) -> Feature:
    """Return the row of a data version. Give `place` only for those that released records list."""

    def is_used(run: Any) -> bool:
        return bool(run.task) and run.task_settings.get("data_version") == number

    effect = f"The task reads its data by the rules of data version {number}."
    row = Feature(f"data-version-{number}", release, effect, f"`--data-version {number}`", _READERS)
    if place is None:
        return replace(row, derived=is_used)
    return replace(row, roles=(*_OUTERS, *_READERS), listed=Listing(place, is_used))


FIXED_ORDER_SUMS: Final = _declare(
    Feature(
        "fixed-order-sums",
        "0.2.0",
        "The outer's arithmetic does not depend on the processor.",
        used_by="Every new run",
        roles=_OUTERS,
        listed=Listing(0),
    )
)
ABSOLUTE_BUFFERS: Final = _declare(
    Feature(
        "absolute-buffers",
        "0.2.0",
        "Contributions carry the values of averaged buffers instead of their deltas.",
        used_by="New runs with averaged buffers",
        roles=("outer", "worker", "relay"),
        listed=Listing(1, lambda run: run.has_averaged_buffers),
    )
)
SIMULTANEOUS_FRAGMENTS: Final = _declare(
    Feature(
        "simultaneous-fragments",
        "0.2.0",
        "Learners submit all fragments at the same step.",
        used_by="A preset whose single fragment was split for its size. `sync.num_fragments = 1` avoids that",
        listed=Listing(2, lambda run: run.has_split_fragment),
    )
)
BOUNDED_INFLUENCE: Final = _declare(
    Feature(
        "bounded-influence",
        "0.3.0",
        "The sync settings have a field that older processes cannot read.",
        used_by="Runs that have or had `sync.bounded_influence`",  # `RunRecord.with_sync` lists it
        store_format=7,
    )
)
DATA_SOURCES: Final = _declare(
    Feature(
        "data-sources",
        "0.3.0",
        "Shards are leased in groups.",
        used_by="`--streaming`, several `--data`, or a script's `interleave_datasets`",
        roles=(*_OUTERS, *_READERS, "relay"),  # an older relay would drop the groups of SHARDS
        listed=Listing(13, lambda run: run.has_sources),
    )
)
LR_SCHEDULER: Final = _declare(
    Feature(
        "lr-scheduler",
        "0.3.0",
        "The task has a schedule that an older worker could ignore.",
        used_by="A schedule other than `cosine`",
        roles=("outer", "worker"),
        listed=Listing(14, lambda run: run.task and run.task_settings.get("lr_scheduler_type", "cosine") != "cosine"),
    )
)
DATA_VERSION_3: Final = _declare(_data_version(3, "0.4.0", place=15))
PRIVATE_SITES: Final = _declare(
    Feature(
        "private-sites",
        "0.4.0",
        "Each site has its own data and declares its size. Merge records may scale deltas.",
        used_by="New runs with private data",
        roles=("outer", "worker", "relay"),  # an older relay would drop the sizes in HELLO
        listed=Listing(22, lambda run: run.has_private_data, protocol=(3, 3)),
        store_format=8,
    )
)
TEXT_CLASSIFICATION: Final = _declare(
    Feature(
        "text-classification",
        "0.4.0",
        "The model is a text classifier, which an older worker could take for a language model.",
        used_by="Text classifiers",
        roles=(*_OUTERS, *_READERS),
        listed=Listing(24, lambda run: run.task_settings.get(MODEL_KIND) == "text-classification"),
    )
)
LOCAL_TENSORS: Final = _declare(
    Feature(
        "local-tensors",
        "0.4.0",
        "Each learner keeps some tensors to itself.",
        used_by="Runs with local tensors",
        roles=(*_OUTERS, *_READERS),
        derived=lambda record: recorded_patterns(record.task_settings),
    )
)
DATA_VERSION_4: Final = _declare(_data_version(4, "0.5.0", place=16))
PACED_SITES: Final = _declare(
    Feature(
        "paced-sites",
        "0.5.0",
        "A site that is too fast for its share of the steps waits, and retired sites affect no weight.",
        used_by="New runs with private data",
        roles=("outer", "worker", "relay"),  # an older relay would drop the pace in ALIVE
        listed=Listing(23, lambda run: run.has_private_data, protocol=(3, 4)),
    )
)
SEQ2SEQ: Final = _declare(
    Feature(
        "seq2seq",
        "0.5.0",
        "The model has an encoder and a decoder, and an older worker would take it for another kind.",
        used_by="Encoder-decoder models",
        roles=(*_OUTERS, *_READERS),
        listed=Listing(25, lambda run: run.task_settings.get(MODEL_KIND) == "seq2seq"),
    )
)
ROLLBACK: Final = _declare(
    Feature(
        "rollback",
        "0.5.0",
        "Processes drop their unmerged work, and leave the undone work out of the progress.",
        used_by="A rollback",
        derived=lambda record: record.rollbacks,
        store_format=9,
    )
)
RATE_CHANGES: Final = _declare(
    Feature(
        "rate-changes",
        "0.5.0",
        "The built-in trainer follows the operator's new learning rate.",
        used_by="A changed learning rate",
        roles=("worker", "relay"),  # an older relay would drop the rate in WELCOME and ALIVE
        derived=lambda record: record.rate_changes,
        store_format=9,
    )
)
AUTO_INTERVAL: Final = _declare(
    Feature(
        "auto-interval",
        "0.2.0",
        "The outer chooses the sync interval H, and learners read it from each version.",
        used_by="New runs with a budget in tokens or epochs",  # otherwise H decides how long the training is
        roles=_OUTERS,  # older workers follow through sync requests, and the outer enforces the cap
        listed=Listing(3, lambda run: run.has_token_budget),
        fixed_by=("preset", "interval_steps"),
    )
)
AUTO_OUTER_STEP: Final = _declare(
    Feature(
        "auto-outer-step",
        "0.2.0",
        "The outer chooses its merge rule, learning rate and momentum for each version.",
        used_by="New runs",
        roles=_OUTERS,
        listed=Listing(4),
        fixed_by=(  # the values of an outer step only work together
            "preset",
            "merge_rule",
            "outer_learning_rate",
            "outer_momentum",
            "outer_schedule",
            "outer_warmup_share",
            "outer_final_share",
            "has_fractional_steps",
            "apply_rule",
        ),
    )
)
AUTO_GRACE: Final = _declare(
    Feature(
        "auto-grace",
        "0.2.0",
        "The grace window covers the measured latency.",
        used_by="New runs",
        roles=_OUTERS,
        listed=Listing(5),
        fixed_by=("preset", "overlap_steps", "grace_share", "grace_max_seconds"),
    )
)
AUTO_CODEC: Final = _declare(
    Feature(
        "auto-codec",
        "0.3.0",
        "The outer chooses the codec of both directions, and learners read it from each version.",
        used_by="New runs",
        roles=_OUTERS,  # older workers keep sending the coarsest codec, and decode any
        listed=Listing(6, protocol=(3, 2)),
        store_format=7,
        fixed_by=("preset", "codec_up", "codec_down"),
        requires=(AUTO_INTERVAL,),
    )
)
ADAPTIVE_WHITENING: Final = _declare(
    Feature(
        "adaptive-whitening",
        "0.3.0",
        "The deltas, not the tensors' names, decide how far the outer whitens.",
        used_by="New runs",
        roles=_OUTERS,
        listed=Listing(7),
        requires=(AUTO_OUTER_STEP,),
    )
)
STEP_SCALING: Final = _declare(
    Feature(
        "step-scaling",
        "0.4.0",
        "Learners multiply a low inner learning rate by their number.",
        used_by="New runs, unless `sync.step_scaling` is off",
        roles=_OUTERS,  # an older worker trains without the factor
        listed=Listing(8),
        requires=(AUTO_OUTER_STEP,),
    )
)
WIDE_WHITENING: Final = _declare(
    Feature(
        "wide-whitening",
        "0.4.0",
        "Whitening levels a wide matrix's leading directions, and widens its tiles.",
        used_by="New runs",
        roles=_OUTERS,
        listed=Listing(9),
        requires=(AUTO_OUTER_STEP,),
    )
)
SHARED_SCALING: Final = _declare(
    Feature(
        "shared-scaling",
        "0.5.0",
        "The broker keeps the peak rate and counts learners by their work, and the outer allows for the factor.",
        used_by="New runs, unless `sync.step_scaling` is off",
        roles=_OUTERS,  # an older worker scales by its own peak and the number of learners
        listed=Listing(10, protocol=(3, 4)),
        requires=(AUTO_OUTER_STEP,),
    )
)
TIMELY_WHITENING: Final = _declare(
    Feature(
        "timely-whitening",
        "0.7.0",
        "The outer does not whiten if the run has too few rounds for it, or would have because of it.",
        used_by="New runs",
        roles=_OUTERS,
        listed=Listing(11),
        requires=(AUTO_OUTER_STEP,),
    )
)
EARLY_STOPPING: Final = _declare(
    Feature(
        "early-stopping",
        "0.6.0",
        "The broker may end the run short of its budget, after which an older worker would train on for ever.",
        used_by="`--early-stopping-patience`",  # a setting of the broker, which checks it at the join
        roles=("worker", "relay"),  # an older relay would drop the end in ALIVE
    )
)
DATA_VERSION_5: Final = _declare(_data_version(5, "0.6.0", place=17))
DATA_VERSION_6: Final = _declare(_data_version(6, "0.7.0", place=18))
DATA_VERSION_7: Final = _declare(_data_version(7, "0.9.0", place=19))
DATA_VERSION_8: Final = _declare(_data_version(8, "0.10.0", place=20))
BUDGET_CUTS: Final = _declare(
    Feature(
        "budget-cuts",
        "0.10.0",
        "Processes follow a lower budget, and compress the rest of their schedule.",
        used_by="A lowered budget or a cooldown",
        roles=(*_OUTERS, *_READERS, "relay"),
        derived=lambda record: record.budget_cuts,
        store_format=12,
    )
)
DATA_VERSION_9: Final = _declare(_data_version(9, "0.11.0", place=21))
HALF_RESIDUAL: Final = _declare(
    Feature(
        "half-residual",
        "0.11.0",
        "A whitened version applies only half of the downlink residual, if its merge record lists this feature.",
        used_by="New runs",
        roles=_OUTERS,
        listed=Listing(12),
        requires=(AUTO_OUTER_STEP, AUTO_INTERVAL, AUTO_CODEC),
    )
)
DATA_VERSION_10: Final = _declare(_data_version(10, "0.12.0"))
SEPARATE_DECAY: Final = _declare(
    Feature(
        "separate-decay",
        "0.12.0",
        "The outer takes the learners' weight decay out of their deltas, and applies it once.",
        used_by="New runs with `auto-outer-step`",
        roles=_OUTERS,  # the delta of an older worker or relay has no report, and is merged whole
        derived=lambda record: record.separates_decay,
        store_format=13,
    )
)

TABLE: Final[Mapping[str, Feature]] = MappingProxyType(_rows)
"""The features that this release implements. Protocol 3.0 has none."""
FEATURES: Final = tuple(TABLE)[:LISTED_FEATURES_MAX]
"""The feature names that fit in the `features` field of a message or record."""
MORE_FEATURES: Final = tuple(TABLE)[LISTED_FEATURES_MAX:]
"""The remaining feature names, which are sent only in `Hello.more_features`."""
LISTINGS: Final[Mapping[str, Listing]] = MappingProxyType(
    dict(sorted(((name, row.listed) for name, row in TABLE.items() if row.listed), key=lambda pair: pair[1].place))
)
"""The features that a new run's record may list, in the stored order."""


def listed_features(run: RunStart, broker_protocol: tuple[int, int]) -> list[str]:
    """Return what a new run's record lists, before its sync settings switch any automatic part off."""
    return [name for name, one in LISTINGS.items() if broker_protocol >= one.protocol and one.condition(run)]


def derived_features(record: object) -> list[str]:
    """Return the features that follow from the fields of a `RunRecord`."""
    return [name for name, row in TABLE.items() if row.derived and row.derived(record)]


def is_needed_by(feature: str, role: str) -> bool:
    """Return whether a process of this role must implement the feature. All need one that this release lacks."""
    return feature not in TABLE or role in (TABLE[feature].roles or (role,))


def store_format_for(features: Iterable[str]) -> int:
    """Return the oldest store format whose releases can keep a run with these features."""
    return max((TABLE[name].store_format for name in features if name in TABLE), default=Feature.store_format)
