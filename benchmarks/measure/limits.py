"""Turn a study's results into its exit code."""

import math
from collections.abc import Iterable
from typing import NamedTuple


class Limit(NamedTuple):
    """A measured value, and the open interval in which it must lie."""

    name: str
    value: float
    above: float = -math.inf
    below: float = math.inf

    @property
    def holds(self) -> bool:
        return self.above < self.value < self.below

    def __str__(self) -> str:
        bounds = {"above": self.above, "below": self.below}
        required = " and ".join(f"{side} {bound:.4g}" for side, bound in bounds.items() if math.isfinite(bound))
        return f"{self.name} is {self.value:.4g}, and must be {required}"


def exit_code(limits: Iterable[Limit]) -> int:
    """Print the limits that are missed, and return 1 if there are any."""
    checked = list(limits)
    missed = [one for one in checked if not one.holds]
    summary = f"Limits met: {len(checked) - len(missed)} of {len(checked)}"
    print("", *(f"FAILED: {one}" for one in missed), summary if checked else "These runs have no limits.", sep="\n")
    return 1 if missed else 0
