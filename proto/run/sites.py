"""Sites: the groups of workers that train on the same private data, and the operator's choice of their weights."""

import math
from typing import Final

from isles.proto.run.ids import is_name

BY_EXAMPLES: Final = "examples"
EQUAL: Final = "equal"
WEIGHT_MAX: Final = 1e15
"""Largest given weight, so that the sum over all sites stays finite."""
STEP_EXPONENT: Final = 0.75
"""A delta's length grows with about this power of its steps: 1 while they agree, and less as the site fits its data.
With 1, a fast site was under-served, and with 0.5 a slow one.
"""
NO_REGION: Final = "local"
"""The region of a worker that states none."""
REVOKED: Final = "revoked"
AWAY: Final = "away"
"""The reasons for which a site is retired."""


class InferredSize(int):
    """A number of examples that a callback read from a loader, as opposed to one that the user declared."""


def site_name(learner: str, key_name: str, region: str) -> str:
    """Return a learner's site: its key's name, which no other site can use. Without keys, its region or its ID."""
    return key_name or (learner if region == NO_REGION else region)


def parse_site_weights(text: str) -> dict[str, float]:
    """Return the weights in `north=2,south=1`, or none for `examples` and `equal`. Raises ValueError otherwise."""
    if text in (BY_EXAMPLES, EQUAL):
        return {}
    weights: dict[str, float] = {}
    for entry in filter(str.strip, text.split(",")):
        site, _, number = (part.strip() for part in entry.partition("="))
        try:
            weight = float(number)
        except ValueError:
            weight = math.nan
        if not is_name(site) or not 0 < weight <= WEIGHT_MAX:
            raise ValueError(
                f"{entry.strip()!r:.80} is not a site with a positive weight. Use {BY_EXAMPLES}, {EQUAL}, or a list "
                "such as north=2,south=1"
            )
        if site in weights:
            raise ValueError(f"the site {site} has two weights")
        weights[site] = weight
    if not weights:
        raise ValueError(f"no weights are given. Use {BY_EXAMPLES}, {EQUAL}, or a list such as north=2,south=1")
    return weights
