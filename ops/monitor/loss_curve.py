"""The validation losses of a run, however long it is, in bounded memory. Pure.

Every n-th is kept. Once there are too many, every second of them is left out and n doubles. So what is kept shows the
whole course evenly: some hundred points, after a day as after a year.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple, Self

from isles.proto.messages import ReportInfo

LOSS_NAME: Final = "validation_loss"
"""As the evaluator reports it."""
ACCURACY_NAME: Final = "validation_accuracy"
POINTS_MAX: Final = 512
"""Twice as many as a summary has, so that half of them are enough for it."""


class Point(NamedTuple):
    """One loss, and the tokens that had been merged."""

    tokens: float
    value: float


class Curve:
    """What there is to show of all losses that were reported."""

    def __init__(self) -> None:
        self.first: float | None = None
        """That of version 0 of every fragment."""
        self.last: float | None = None
        """That of the newest parameters; of several about the same ones, the last."""
        self.accuracy: float | None = None
        """The last one that was reported, by a task that classifies."""
        self._newest = -1
        """The versions of the newest parameters, added up."""
        self._kept: list[Point] = []
        self._end: Point | None = None
        """The last that was reported."""
        self._num_taken = 0
        self._every = 1

    @classmethod
    def of(cls, reports: Iterable[ReportInfo]) -> Self:
        """The curve of these."""
        curve = cls()
        curve.take(reports)
        return curve

    def take(self, reports: Iterable[ReportInfo]) -> None:
        """Adds what was reported since the last call; other figures are left out."""
        for report in sorted(reports, key=lambda one: one.seq):
            if report.name == LOSS_NAME:
                self._add(report)
            elif report.name == ACCURACY_NAME:
                self.accuracy = report.value

    @property
    def points(self) -> list[Point]:
        """At most `POINTS_MAX`, in the order in which they were reported, the first and the last included."""
        if self._end is None or (self._num_taken - 1) % self._every == 0:
            return list(self._kept)
        return [*self._kept, self._end]

    def _add(self, report: ReportInfo) -> None:
        newest = sum(report.versions.values())
        if newest == 0 and self.first is None:
            self.first = report.value
        if newest >= self._newest:
            self._newest, self.last = newest, report.value
        self._end = Point(report.tokens, report.value)
        if self._num_taken % self._every == 0:
            if len(self._kept) == POINTS_MAX - 1:
                del self._kept[1::2]
                self._every *= 2
            if self._num_taken % self._every == 0:
                self._kept.append(self._end)
        self._num_taken += 1
