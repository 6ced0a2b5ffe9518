"""Work out each data source's share of the tokens from the learners' metrics. Performs no I/O."""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from isles.ops.monitor.view import LearnerView, Series, SourceView
from isles.proto.observability.data_metrics import SHARE, SOURCE_METRIC


def data_sources(learners: Iterable[LearnerView], curves: Mapping[str, Series]) -> tuple[SourceView, ...]:
    """Weight each learner's shares by its tokens. The curves stand in if no learner has a report."""
    reports = [(one.tokens, one.metrics) for one in learners if any(map(SOURCE_METRIC.fullmatch, one.metrics))]
    last = {name: series[-1].value for name, series in curves.items() if series}
    names: dict[int, str] = {}
    tokens: dict[int, float] = defaultdict(float)
    passes: dict[int, int] = defaultdict(lambda: 1)
    for weight, metrics in [(0 if reports else 1, last), *((max(1, count), one) for count, one in reports)]:
        for match in filter(None, map(SOURCE_METRIC.fullmatch, metrics)):
            number, value = int(match[2]), metrics[match[0]]
            names[number] = match[3]
            if match[1] == SHARE:
                tokens[number] += weight * max(0.0, value)
            else:
                passes[number] = max(passes[number], int(value))
    total = sum(tokens.values()) or 1.0
    return tuple(SourceView(names[number], tokens[number] / total, passes[number]) for number in sorted(names))
