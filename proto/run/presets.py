"""Sync setting presets for published training methods.

A preset only changes defaults: explicit settings override it, and the run record stores the resolved values. No preset
sets the interval H or the codecs, which depend on run length and network links.

    decoupled    Decoupled DiLoCo, arXiv 2604.21428: rounds of the available learners, with this project's tuning
    diloco       DiLoCo, arXiv 2311.08105: the whole model at once, all learners in every round
    streaming    Streaming DiLoCo, arXiv 2501.18512: fragments in turn, all learners, equal local/global blend
    local-sgd    Local SGD, arXiv 1805.09767: plain average of all learners
    async        asynchronous local SGD, arXiv 2401.09135: one round per contribution
"""

from collections.abc import Mapping
from typing import Any, Final, Literal

Preset = Literal["decoupled", "diloco", "streaming", "local-sgd", "async"]

QUORUM_MAX: Final = 100_000
"""Quorum that means all learners: it exceeds any fleet, and a round waits only for live learners."""

_ALL_LEARNERS: Final[dict[str, Any]] = {"quorum": QUORUM_MAX, "sync_requests": True, "merge_rule": "mean"}

PRESETS: Final[Mapping[str, Mapping[str, Any]]] = frozendict(
    {
        "decoupled": {},
        "diloco": {
            **_ALL_LEARNERS,
            "num_fragments": 1,
            "apply_rule": "rebase",
            "accounting": "exact",
            "outer_learning_rate": 0.7,
            "outer_momentum": 0.9,
        },
        "streaming": {
            **_ALL_LEARNERS,
            "num_fragments": 4,
            "apply_rule": "blend",
            "blend_alpha": 0.5,
            "accounting": "published",
            "outer_learning_rate": 0.4,
            "outer_momentum": 0.9,
        },
        "local-sgd": {
            **_ALL_LEARNERS,
            "num_fragments": 1,
            "apply_rule": "rebase",
            "accounting": "exact",
            "outer_learning_rate": 1.0,
            "outer_momentum": 0.0,
        },
        "async": {
            "num_fragments": 1,
            "quorum": 1,
            "grace_max_seconds": 0.0,
            "sync_requests": False,
            "merge_rule": "mean",
            "apply_rule": "rebase",
            "accounting": "exact",
            "outer_learning_rate": 0.7,
            "outer_momentum": 0.9,
            "has_fractional_steps": True,
        },
    }
)
"""Settings that each preset changes. All others keep their defaults."""
