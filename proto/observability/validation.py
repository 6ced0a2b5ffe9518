"""Decide whether a run's validation loss shows a problem. Shared by the evaluator and the monitor. Performs no I/O."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from isles.proto.messages import LOSS_METRIC, EarlyStop, ReportInfo
from isles.proto.runtime.advice import advised
from isles.proto.runtime.quantities import counted

NAME_PREFIX: Final = "validation_"
"""Precedes the name of a metric in reports and curves."""
LOSS_NAME: Final = NAME_PREFIX + LOSS_METRIC
"""Name of the validation loss in reports."""
NOT_FINITE_NAME: Final = "validation_not_finite"
"""Reported with the value 1 instead of a loss that is NaN or infinite, which a message cannot carry."""
SITE_REPORT_NAME: Final = "site_validation"
"""Name of a worker's report, which holds all metrics of one validation."""
EVALUATOR: Final = ""
"""The site name in reports on shared data, which come from an evaluator or a script."""
EXAMPLES_METRIC: Final = "num_examples"
"""In the `metrics` of an evaluator's or a site's report: the number of examples that its values cover."""
DIGEST_METRIC: Final = "examples_digest"
"""In the `metrics` of an evaluator's report: the start of a digest of those examples, as a number."""
DIGEST_DIGITS: Final = 12
"""Hexadecimal digits of that digest. A float holds them exactly."""
RISE_FRACTION: Final = 0.25
"""A loss is far above the best one if it exceeds it by this fraction."""
GAIN_FRACTION: Final = 0.05
"""It must also give back this fraction of the gain since the first loss, because a loss near 0 varies widely."""


def values_in(report: ReportInfo) -> dict[str, float | None]:
    """Return what a report measures, by names such as `LOSS_NAME`. None stands for NaN."""
    if report.name == SITE_REPORT_NAME:
        return {NAME_PREFIX + name: value for name, value in report.metrics.items() if name != EXAMPLES_METRIC}
    return {LOSS_NAME: None} if report.name == NOT_FINITE_NAME else {report.name: report.value}


def losses_in(report: ReportInfo) -> dict[str, float | None]:
    """Return the site or `EVALUATOR` with its validation loss, if the report has one. None stands for NaN."""
    values = values_in(report)
    return {report.site: values[LOSS_NAME]} if LOSS_NAME in values else {}


def examples_of(report: ReportInfo) -> int | None:
    """Return the number of examples that a reported value covers, if it is known."""
    return max(0, int(report.metrics.get(EXAMPLES_METRIC) or 0)) or None


def examples_digest_of(report: ReportInfo) -> str | None:
    """Return the digest of the examples that a reported value covers, if it is known."""
    value = report.metrics.get(DIGEST_METRIC)
    return None if value is None else f"{int(value):0{DIGEST_DIGITS}x}"


def coverage_text(num_examples: int | None) -> str:
    """Return the words that follow a metric, such as " on 256 examples"."""
    return f" on {counted(num_examples, 'example')}" if num_examples else ""


def early_stop_text(stop: EarlyStop) -> str:
    """Say why a run has ended early, as a clause."""
    waited = counted(stop.patience, stop.stretch or "validation") + (
        " of the budget" if stop.stretch == "tenth" else ""
    )
    return f"the validation loss did not improve in {waited} (early stopping)"


class Problem(NamedTuple):
    """An alert about the newest validation loss."""

    name: str
    text: str
    remedy: str


@dataclass
class LossTrend:
    """The first, best and newest validation losses of a run."""

    first: float | None = None
    best: float | None = None
    best_tokens: float = 0.0
    newest: float | None = None
    """None if there is none yet, or if it is not finite."""
    is_not_finite: bool = False
    best_point: int | None = None
    """The round of the last rollback point before the best loss, if the broker has named it."""
    is_of_script: bool = False
    """A script sets its own rate, and isles keeps no best model of it."""
    token_unit: str = "tokens"

    def take(self, reports: Iterable[ReportInfo]) -> None:
        """Add reports in their order, ignoring other metrics, sites and undone results."""
        for report in reports:
            if EVALUATOR in (losses := losses_in(report)) and not report.is_undone:
                self.is_of_script = report.name == SITE_REPORT_NAME
                self.add(losses[EVALUATOR], report.tokens)

    def add(self, loss: float | None, tokens: float) -> None:
        """Add the newest loss. None stands for one that is not finite."""
        self.newest, self.is_not_finite = loss, loss is None
        if self.first is None:
            self.first = loss
        if loss is not None and (self.best is None or loss < self.best):
            self.best, self.best_tokens = loss, tokens

    @property
    def problem(self) -> Problem | None:
        """The alert that the newest loss raises, if any."""
        where = "" if self.best_point is None else f" to round {self.best_point}"
        command = advised("rollback") if self.best_point is None else advised("rollback", "RUN", "--to", "best")
        how = "in your script" if self.is_of_script else advised("change", "--learning-rate")
        go_back = f"back{where} with " + command + " and lower the learning rate (" + how + ")"
        if self.is_not_finite:
            remedy = "Go " + go_back + ", or check the validation data and the precision."
            return Problem("validation.not_finite", "The validation loss is NaN or infinite.", remedy)
        if self.first is None or self.best is None or self.newest is None:
            return None
        if self.newest - self.best <= max(RISE_FRACTION * abs(self.best), GAIN_FRACTION * (self.first - self.best)):
            return None
        text = (
            f"The validation loss is {self.newest:.4g}, far above its best of {self.best:.4g} at "
            f"{self.best_tokens:,.0f} {self.token_unit}."
        )
        best = advised("export", "--best") + " gives the best one."
        if self.is_of_script:
            best = "go back in the same way, and use " + advised("export") + "."
        remedy = "If the training loss jumped up or down, go " + go_back + ". If not, the model overfits: " + best
        return Problem("validation.rising", text, remedy)
