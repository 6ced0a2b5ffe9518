"""The learner metrics that describe a mixture of data sources, such as `data_share/1 web`."""

import re
from collections.abc import Sequence
from typing import Final

SHARE: Final = "data_share"
"""A source's share of the tokens that the learner's process has trained on."""
PASS: Final = "data_pass"
"""The pass over a source, from 1. Reported only once the source repeats."""
WAIT_METRIC: Final = "data_wait"
"""Share of the time since its first step that the learner's process has waited for data."""
SKIPPED_METRIC: Final = "data_skipped"
"""Share of a stream's rows that the learner's process could not use. Reported only if it is too high."""
SOURCE_METRIC: Final = re.compile(rf"({SHARE}|{PASS})/(\d{{1,3}}) (.*)")


def source_metrics(labels: Sequence[str], tokens: Sequence[int], passes: Sequence[int] = ()) -> dict[str, float]:
    """Return the metrics of sources, given each one's short label, tokens and pass."""
    names, total = [f"{number} {label}" for number, label in enumerate(labels, 1)], max(1, sum(tokens))
    shares = {f"{SHARE}/{name}": count / total for name, count in zip(names, tokens, strict=True)}
    return shares | {f"{PASS}/{name}": number for name, number in zip(names, passes, strict=False) if number > 1}
