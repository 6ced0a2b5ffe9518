"""Choose the sampled rows that a stream can hold out with all their copies.

The rules decide what a stored run trains on, so changing them needs a new `data_version`.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import accumulate, groupby
from typing import Final

from isles.workers.trainer.data.groups import DISTINCT_MIN
from isles.workers.trainer.data.storage.store import HELD_OUT_SHARE

OTHER_ROWS_MAX: Final = 500
"""Rows of a part that are compared with the sample, if they had to be read for it."""
FILLING_RUNS_MAX: Final = 2
"""A piece with so few runs of equal rows may lie in runs of any length."""


def affordable_keys(pieces: Sequence[Sequence[int]], others: Iterable[int]) -> set[int] | None:
    """Return the keys of those sampled rows whose copies fill at most `HELD_OUT_SHARE` of the source; at least one.

    Return None if the source only repeats a few rows, of which it cannot spare any.

    Args:
        pieces: The keys of the sample's rows, in runs of neighbours. 0 stands for a record without a key.
        others: Those of further rows of the source.
    """
    sampled = Counter[int]()
    for piece in pieces:  # copies side by side do not suggest further ones elsewhere
        runs = [key for key, _ in groupby(piece)]
        sampled.update(filter(None, runs if len(runs) > FILLING_RUNS_MAX else piece))
    counts = sampled + Counter(filter(None, others))
    if len(counts) < min(DISTINCT_MIN, counts.total()):
        return None
    frequencies = Counter(counts.values())
    # The Good-Turing count of a row that was seen once. A single pair of copies may be chance.
    unseen = 2 * max(0, frequencies[2] - 1) / max(1, frequencies[1])
    costs = sorted((counts[key] - 1 or min(1, unseen), key) for key in sampled)
    totals = accumulate(cost for cost, _ in costs)
    count = sum(total <= max(1, HELD_OUT_SHARE * counts.total()) for total in totals)
    return {key for _, key in costs[: max(1, count)]}
