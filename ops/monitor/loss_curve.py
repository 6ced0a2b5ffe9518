"""Validation loss curve in bounded memory. Performs no I/O.

Every n-th loss is kept. At the limit, every other point is dropped and n doubles, so a few hundred points cover a run
of any length evenly.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

from isles.proto.messages import METRICS_MAX, ReportInfo
from isles.proto.observability.validation import (
    LOSS_NAME,
    NAME_PREFIX,
    SITE_REPORT_NAME,
    examples_digest_of,
    examples_of,
    values_in,
)

ACCURACY_NAME: Final = "validation_accuracy"
POINTS_MAX: Final = 512
"""More than twice the points of a summary, so that enough remain after halving."""


class Point(NamedTuple):
    """A validation loss and the number of tokens merged at that time."""

    tokens: float
    value: float


@dataclass(frozen=True)
class Metric:
    """A script's validation metric. Whether higher or lower is better is unknown. None stands for NaN."""

    first: float | None
    last: float | None
    tokens: float
    """The merged tokens of the model that `last` describes."""


class LossCurve:
    """Evenly subsampled validation losses of a run."""

    def __init__(self) -> None:
        self.first: float | None = None
        """Validation loss of version 0 of every fragment."""
        self.last: float | None = None
        """Loss of the newest parameters. The last report wins if there are several."""
        self.is_not_finite = False
        """Whether the last reported loss was NaN or infinite."""
        self.num_examples: int | None = None
        """Examples that `last` covers, if known."""
        self.digest: str | None = None
        """Their digest, if known."""
        self.accuracy: float | None = None
        """Last reported accuracy, for classification tasks."""
        self.metrics: dict[str, Metric] = {}
        """A script's other metrics, by its names."""
        self._newest = -1
        """Sum of the fragment versions of the newest parameters."""
        self._kept: list[Point] = []
        self._end: Point | None = None
        """Last reported point."""
        self._num_taken = 0
        self._every = 1

    @classmethod
    def of(cls, reports: Iterable[ReportInfo]) -> Self:
        """Build a curve from reports."""
        curve = cls()
        curve.take(reports)
        return curve

    def take(self, reports: Iterable[ReportInfo]) -> None:
        """Add new reports, ignoring the sites and an evaluator's further metrics."""
        for report in sorted((one for one in reports if not one.site), key=lambda one: one.seq):
            values = values_in(report)
            if LOSS_NAME in values:
                self.is_not_finite = values.pop(LOSS_NAME) is None
                if not self.is_not_finite:
                    self._add(report)
            if report.name == ACCURACY_NAME:
                self.accuracy = report.value
            for name, value in values.items() if report.name == SITE_REPORT_NAME else ():
                self._add_metric(name.removeprefix(NAME_PREFIX), value, report.tokens)

    @property
    def points(self) -> list[Point]:
        """At most `POINTS_MAX` points in report order, including the first and the last."""
        if self._end is None or (self._num_taken - 1) % self._every == 0:
            return list(self._kept)
        return [*self._kept, self._end]

    def _add_metric(self, name: str, value: float | None, tokens: float) -> None:
        if (earlier := self.metrics.get(name)) or len(self.metrics) < METRICS_MAX:
            self.metrics[name] = Metric(earlier.first if earlier else value, value, tokens)

    def _add(self, report: ReportInfo) -> None:
        newest = sum(report.versions.values())
        if newest == 0 and self.first is None:
            self.first = report.value
        if newest >= self._newest:
            self._newest, self.last = newest, report.value
            self.num_examples, self.digest = examples_of(report), examples_digest_of(report)
        self._end = Point(report.tokens, report.value)
        if self._num_taken % self._every == 0:
            if len(self._kept) == POINTS_MAX - 1:
                del self._kept[1::2]
                self._every *= 2
            if self._num_taken % self._every == 0:
                self._kept.append(self._end)
        self._num_taken += 1
