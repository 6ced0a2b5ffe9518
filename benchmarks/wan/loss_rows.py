"""The methods of `loss.py`, and the text that reports their results."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple, Self

LABELS: Final = {
    "isles": "isles",
    "diloco": "synchronous DiLoCo",
    "alone": "one machine",
    "alone-half": "one machine, half the tokens",
    "data-parallel": "data parallel",
}
TORCHFT: Final = "torchft:"


class Streaming(NamedTuple):
    """A setting of torchft's Streaming DiLoCo."""

    interval_steps: int
    rate: float
    momentum: float
    alpha: float
    """Weight of the local parameters when a fragment's outer step arrives."""
    link_factor: float = 1.0
    """A link of four times the rate stands in for its 8-bit all-reduce, which needs a GPU."""

    @classmethod
    def parse(cls, method: str) -> Self:
        """Read `torchft:H,RATE,MOMENTUM,ALPHA[,LINK_FACTOR]`. Raises ValueError for other text."""
        interval, *others = method.removeprefix(TORCHFT).split(",")
        if not method.startswith(TORCHFT) or len(others) not in (3, 4):
            raise ValueError(method)
        return cls(int(interval), *map(float, others))


def label(method: str) -> str:
    """Return a method's name in tables. Raises ValueError if there is no such method."""
    if method in LABELS:
        return LABELS[method]
    one = Streaming.parse(method)
    link = f", {one.link_factor:g} x link" if one.link_factor != 1 else ""
    return f"torchft, H = {one.interval_steps}, outer {one.rate:g} / {one.momentum:g}, alpha {one.alpha:g}{link}"


def seconds_to(loss: float, curve: Sequence[Sequence[float]]) -> float:
    """Return the interpolated time from which a curve stays at or below `loss`. It must end there."""
    for (later, lower), (earlier, higher) in pairwise(reversed(curve)):
        if higher > loss:
            return earlier + (later - earlier) * (higher - loss) / (higher - lower)
    return curve[0][0]


def same_loss_table(results: dict[str, Any]) -> Iterator[str]:
    """Compare isles with each other method at the higher of their two final losses."""
    yield "| Against | Same loss | Its seconds | Seconds of isles | Ratio |\n" + "|---" * 5 + "|"
    for method, one in results.items():
        if method != "isles":
            curves = one["curve"], results["isles"]["curve"]
            loss = max(curve[-1][1] for curve in curves)
            theirs, ours = (seconds_to(loss, curve) for curve in curves)
            yield f"| {label(method)} | {loss:.3f} | {theirs:.0f} | {ours:.0f} | {theirs / ours:.1f} |"


def rounds_text(result: dict[str, Any]) -> str:
    """Describe the rounds of isles."""
    intervals, limits = zip(*result["intervals"], strict=True)
    shares = ", ".join(f"{name} {100 * count / len(limits):.0f} %" for name, count in Counter(limits).most_common())
    lasts = f"; a round lasts {result['round_seconds']:.2f} s" if result["round_seconds"] else ""
    return f"isles: H = {statistics.median_low(intervals)} ({min(intervals)}-{max(intervals)}), set by {shares}{lasts}"
