"""A run's history in bounded space. Pure.

The newest samples are kept as they are. Older neighbours are averaged, finest first, so that they cover a run of any
length about evenly.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from isles.proto.messages import LEARNING_RATE_METRIC, LOSS_METRIC, METRICS_MAX, Sample
from isles.proto.run.record import Rollback

SAMPLES_MAX: Final = 1000
"""About one per pixel of a wide chart."""
RECENT_SAMPLES: Final = 300
"""Samples that are never averaged: ten minutes by default."""


def add_sample(samples: list[Sample], sample: Sample, rollbacks: Sequence[Rollback] = ()) -> dict[int, Sample | None]:
    """Append a sample and downsample in place. Return the changes by `seq`, with None for a removal.

    The last sample before a rollback is not averaged into the next, which would carry an undone loss into the present.
    """
    samples.append(sample)
    changes: dict[int, Sample | None] = {sample.seq: sample}
    while len(samples) > SAMPLES_MAX:
        weights = [one.weight for one in samples[:-RECENT_SAMPLES]]
        last = {bisect_left(samples, one.at_round, key=lambda sample: sample.rounds) - 1 for one in rollbacks}
        places = [at for at in range(1, len(weights) - 1) if at not in last]  # the first one stays
        at = min(places, key=lambda at: weights[at] + weights[at + 1])
        older, newer = pair = samples[at : at + 2]
        merged = newer.changed(
            weight=older.weight + newer.weight,
            gauges=mean_metrics((one.gauges, one.weight) for one in pair),
            metrics=mean_metrics((one.metrics, one.weight) for one in pair),
        )
        samples[at : at + 2] = [merged]
        changes |= {older.seq: None, merged.seq: merged}
    return changes


def mean_metrics(weighted: Iterable[tuple[Mapping[str, float | None], int]]) -> dict[str, float]:
    """Average each metric where it has a value. Beyond the limit, keep the standard and the most common ones."""
    sums: dict[str, float] = defaultdict(float)
    weights: dict[str, int] = defaultdict(int)
    for metrics, weight in weighted:
        for name, value in metrics.items():
            if value is not None:
                sums[name] += value * weight
                weights[name] += weight
    names = sorted(sums, key=lambda name: (name not in (LOSS_METRIC, LEARNING_RATE_METRIC), -weights[name], name))
    return {name: sums[name] / weights[name] for name in names[:METRICS_MAX]}


def not_finite_names(reports: Sequence[Mapping[str, float | None]]) -> tuple[str, ...]:
    """Return the metrics that are reported, but nowhere with a finite value. Beyond the limit, keep the loss."""
    names = {name for metrics in reports for name in metrics}
    names -= {name for metrics in reports for name, value in metrics.items() if value is not None}
    return tuple(sorted(names, key=lambda name: (name != LOSS_METRIC, name))[:METRICS_MAX])
