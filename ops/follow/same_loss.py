"""Find when runs first reached a loss that all of them did, and which of them that comparison favours."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from isles.ops.follow.summary import Summary

SCHEDULE_GAP_MIN: Final = 0.05
"""Runs that are closer than this in their schedules have about the same part of the decay behind them."""
VALIDATION_GAP_MAX: Final = 0.1
"""A time is imprecise if more than this part of it lies between the last two validations."""


class Arrival(NamedTuple):
    """A run's first validation at or below a loss."""

    loss: float
    training_seconds: float
    missed_seconds: float | None
    """The time of the validation before it. The run passed that loss somewhere between the two."""
    budget_share: float
    """The part of its budget that the run had used."""
    is_rate_constant: bool

    @property
    def decayed_share(self) -> float:
        """The part of its schedule that is behind it. At a constant rate, any point is the end of a shorter run."""
        return 1.0 if self.is_rate_constant else self.budget_share


class SameLoss(NamedTuple):
    loss: float
    arrivals: dict[str, Arrival]

    @property
    def undecayed(self) -> list[str]:
        """The runs that had clearly more of their rate's decay ahead than another run had."""
        furthest = max(one.decayed_share for one in self.arrivals.values())
        return [name for name, one in self.arrivals.items() if furthest - one.decayed_share > SCHEDULE_GAP_MIN]

    @property
    def seen_late(self) -> list[str]:
        """The runs that passed the loss at an unknown point of a long time without a validation."""
        return [
            name
            for name, one in self.arrivals.items()
            if one.loss < self.loss and (one.missed_seconds or 0.0) < (1 - VALIDATION_GAP_MAX) * one.training_seconds
        ]

    @property
    def favoured(self) -> list[str]:
        """The runs whose times have neither of those handicaps."""
        handicapped = {*self.undecayed, *self.seen_late}
        return [name for name in self.arrivals if name not in handicapped]


def same_loss(runs: Mapping[str, Summary]) -> SameLoss | None:
    """Time runs of one validation set to the worst of their best losses. Return None unless two have timed losses."""
    curves = {name: curve for name, summary in runs.items() if (curve := _timed_losses(summary))}
    if len(curves) < 2:
        return None
    loss = max(min(point.loss for point in curve) for curve in curves.values())
    return SameLoss(loss, {name: _arrival(runs[name], curve, loss) for name, curve in curves.items()})


class _Point(NamedTuple):
    tokens: float
    seconds: float
    loss: float


def _timed_losses(summary: Summary) -> list[_Point]:
    """Return the curve in the order of training, with the best loss, which the thinning may have dropped."""
    points = [(one.tokens, one.training_seconds, one.value) for one in summary.losses]
    if points and summary.best is not None:
        points.append((summary.best.tokens, summary.best_training_seconds, summary.best.loss))
    return sorted({_Point(tokens, seconds, loss) for tokens, seconds, loss in points if seconds is not None})


def _arrival(summary: Summary, curve: list[_Point], loss: float) -> Arrival:
    at, point = next((at, point) for at, point in enumerate(curve) if point.loss <= loss)
    share = min(1.0, point.tokens / max(1, summary.tokens_merged))
    return Arrival(
        loss=point.loss,
        training_seconds=point.seconds,
        missed_seconds=curve[at - 1].seconds if at else None,
        budget_share=summary.progress * share,
        is_rate_constant=summary.is_rate_constant,
    )
