"""Automatic synchronisation: which parts of it a run uses, and the constants that its rules share.

Each part is a feature of the run record, added when the run is created. The record's `sync` section holds the fixed
values that apply without it.
"""

import statistics
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from isles.proto.run.features import AUTO_CODEC, AUTO_GRACE, AUTO_INTERVAL, AUTO_OUTER_STEP, STEP_SCALING

FIXED_BY: Final[Mapping[str, frozenset[str]]] = frozendict(
    {
        AUTO_INTERVAL: frozenset({"preset", "interval_steps"}),
        AUTO_OUTER_STEP: frozenset(  # the values of an outer step only work together
            {
                "preset",
                "merge_rule",
                "outer_learning_rate",
                "outer_momentum",
                "outer_schedule",
                "outer_warmup_share",
                "outer_final_share",
                "has_fractional_steps",
                "apply_rule",
            }
        ),
        AUTO_GRACE: frozenset({"preset", "overlap_steps", "grace_share", "grace_max_seconds"}),
        AUTO_CODEC: frozenset({"preset", "codec_up", "codec_down"}),
    }
)
"""Feature -> the sync settings that switch it off."""
REQUIRES: Final[Mapping[str, str]] = frozendict({AUTO_CODEC: AUTO_INTERVAL, STEP_SCALING: AUTO_OUTER_STEP})
"""Feature -> the feature with which it is switched off."""
AUTOMATIC: Final = (*FIXED_BY, STEP_SCALING)
"""The features of a new run that has a budget in tokens, and no sync settings."""

AUTO: Final = "auto"
"""The value of a setting that is left to isles. Giving it is the same as giving none."""
AUTO_SETTINGS: Final = frozenset({"num_fragments"}.union(*FIXED_BY.values()))
"""The sync settings for which being unset differs from having the default value."""

CHOSEN_KEYS: Final = frozenset(
    {
        "sync.interval_steps",
        "sync.merge_rule",
        "sync.outer_learning_rate",
        "sync.outer_momentum",
        "sync.grace_max_seconds",
        "sync.codec_up",
        "sync.codec_down",
    }
)
"""The settings whose stored value does not apply while their feature is on."""

INTERVAL_MIN: Final = 5
"""H at the start of a run. With the coarsest of CODECS, this sends under 1/100 of the bytes of fp32 data parallel."""
COSTLY_INTERVAL_MAX: Final = 500
"""Largest H that measured times can cause. DiLoCo was published with this value."""
RECENT_CHOICES: Final = 4
"""Learners use the longest H of this many newest versions. Several, since each outer knows only its own load."""
ROUNDS_MIN: Final = 10
"""Rounds per fragment that a short run should get, so that learners build on each other's work."""
HEADROOM: Final = 1.25
"""Allowed time over measured time for the link or the outer that limits H, which is then 80 % busy."""
CODECS: Final = ("step1.5", "step1.2", "step1", "step0.9", "step0.7", "step0.5")
"""The automatic codecs, from 1.4 to 3 bits per value. The first is the one in the settings of such a run."""

SCALE_METRIC: Final = "lr_scale"
"""The metric in which a learner reports the factor of `step-scaling`, once that has been above 1."""

WHITENED: Final = "whitened"
"""The merge rule of an automatic outer step: `rda`, followed by whitening."""
WHITENING_COST: Final = 3.0
"""An outer's time with whitening, relative to that without. This is the upper end, so the choice does not alternate."""


def is_auto(value: object) -> bool:
    """Return whether a setting's value is `auto`, in any case."""
    return isinstance(value, str) and value.strip().lower() == AUTO


def effective_learners(throughputs: Collection[float]) -> float:
    """Return the number of equal learners that these throughputs amount to, which is at least 1.

    A delta's length and its weight both grow with the throughput r, so the sum of the deltas is (sum of r)^2 / (sum of
    r^2) times their weighted mean. That is Kish's effective sample size. Rounding hides the noise of the measurements.
    A throughput of 0 is unknown, and counts as the median.
    """
    known = [throughput for throughput in throughputs if throughput > 0] or [1.0]
    typical, fastest = statistics.median(known), max(known)
    shares = [(throughput or typical) / fastest for throughput in throughputs] or [1.0]
    return round(sum(shares) ** 2 / sum(share**2 for share in shares), 1)


def without_fixed(
    features: Iterable[str], explicit: Collection[str], *, is_deterministic: bool = False
) -> tuple[str, ...]:
    """Return the features that remain if the sync settings named in `explicit` are given."""
    timed = (AUTO_INTERVAL, AUTO_GRACE) if is_deterministic else ()
    kept = [one for one in features if one not in timed and FIXED_BY.get(one, frozenset()).isdisjoint(explicit)]
    return tuple(one for one in kept if REQUIRES.get(one, one) in kept)


def automatic_names(features: Iterable[str]) -> set[str]:
    """Return the sync settings that must stay unset for a run to keep these features."""
    return {name for feature in features for name in FIXED_BY.get(feature, ())}


def automatic_keys(features: Iterable[str]) -> set[str]:
    """Return `automatic_names` as dotted keys."""
    return {f"sync.{name}" for name in automatic_names(features)}
