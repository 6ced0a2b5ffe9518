"""Compare the fingerprints of copies of a script. A learner and its broker both warn of a difference. Pure.

The values hold only numbers, digests and fixed words. Runs store them, so their form is fixed.
"""

import math
import re
from collections.abc import Mapping
from typing import Final

from isles.proto.errors import printable
from isles.proto.observability.alert import Alert
from isles.proto.run.record import RunRecord

RATE: Final = "learning rate"
WARMUP: Final = "warm-up"
DECAY: Final = "rate in each half of the decay"
LENGTH: Final = "length"
ROPE: Final = "mean RoPE wavelength"
TEMPLATE: Final = "chat template"
REMEDIES: Final = {
    RATE: "use one learning rate",
    WARMUP: "give the warm-up as one fraction of all steps",
    DECAY: "use one schedule, sized by each script's own steps",
    LENGTH: "train for the same epochs, since max_steps depends on the batch size",
    ROPE: "load the model with the same rope_parameters",
    TEMPLATE: "use one chat template",
}
TOLERANCE: Final = 0.1
"""Smaller relative differences can come from rounding to whole steps, or to 16 bits."""
NUMBER: Final = re.compile(r"\d+(?:\.\d+)?(?:e[-+]\d+)?")


def script_alert(record: RunRecord, learner: str, own: Mapping[str, str]) -> Alert | None:
    """Describe how a learner's script differs from the one that started the run, if it does."""
    first = record.fingerprints
    keys = [key for key in differing(first, own) if key != LENGTH or not record.past_budgets]
    if not keys:
        return None
    values = printable("; ".join(f"its {key} is {own[key]}, not {first[key]}" for key in keys))
    return Alert(
        f"The script of worker {learner} differs from the one that started the run: {values}.",
        f"Unless that is meant, {', and '.join(REMEDIES[key] for key in keys)}.",
    )


def differing(one: Mapping[str, str], other: Mapping[str, str]) -> list[str]:
    """Return the keys for which both state a value, and the values disagree."""
    return [key for key in REMEDIES if key in one and key in other and not _agree(key, one[key], other[key])]


def _agree(key: str, *texts: str) -> bool:
    if key == TEMPLATE:
        return texts[0] == texts[1]
    one, other = (list(map(float, NUMBER.findall(text))) for text in texts)
    if key == WARMUP and len(one) == len(other) == 2:  # as fractions, each of which may be a step off
        (steps, total), (other_steps, other_total) = one, other
        return math.isclose(steps * other_total, other_steps * total, rel_tol=TOLERANCE, abs_tol=total + other_total)
    slack = TOLERANCE / 2 if key == DECAY else 0.0
    pairs = zip(one[:1] + one[-1:], other[:1] + other[-1:], strict=False)  # a range may be one number
    return all(math.isclose(*pair, rel_tol=TOLERANCE, abs_tol=slack) for pair in pairs)
