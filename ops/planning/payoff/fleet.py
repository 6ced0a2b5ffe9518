"""The workers and the budget of a planned run, from a trial or from flags. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from isles.brokers.core.pacing import plan_paces
from isles.ops.planning.capacity.settings import PlanSettings
from isles.proto.errors import UsageError
from isles.proto.run.features import PRIVATE_SITES
from isles.workers.learner.session.trial_report import TrialReport


class Link(NamedTuple):
    """A worker's link to the broker. The fields are those of `PlanSettings`."""

    up_gbit: float
    down_gbit: float
    round_trip_seconds: float


LOOPBACK: Final = Link(10.0, 10.0, 0.001)
"""The round trip is the time of a message through two processes."""


class Measurement(NamedTuple):
    """One worker of a trial."""

    name: str
    site: str
    report: TrialReport
    alone_seconds: float
    """Its step time if it has its machine to itself."""
    link: Link | None = None
    """None on the broker's machine."""


@dataclass(frozen=True)
class Member:
    """One worker of a planned run."""

    name: str
    step_seconds: float
    alone_seconds: float
    tokens_per_step: float
    link: Link
    cpu_seconds: float | None = None
    """What a step takes of the cores of the broker's machine; None on another machine."""

    @property
    def rate(self) -> float:
        """Tokens per second."""
        return self.tokens_per_step / self.step_seconds

    @property
    def alone_rate(self) -> float:
        return self.tokens_per_step / self.alone_seconds


@dataclass(frozen=True)
class Fleet:
    """A planned run."""

    settings: PlanSettings
    """The model and the outers. Its sites, step time, links and days do not apply."""
    members: Sequence[Member]
    tokens: float
    unit: str = "steps"
    num_cores: int = 1
    """Those of the broker's machine."""

    @property
    def has_private_data(self) -> bool:
        return PRIVATE_SITES in self.settings.features


def fleet_of_flags(settings: PlanSettings) -> Fleet:
    """Describe equal sites that each train for `settings.days`."""
    members = _sites(settings, settings.step_seconds, 1.0)
    return Fleet(settings, members, settings.sites * settings.run_steps)


def fleet_of_trial(settings: PlanSettings, found: Sequence[Measurement], num_cores: int, slowdown_max: float) -> Fleet:
    """Describe the workers of a trial. Links that `settings` was given win, and its sites are copies of the first.

    Args:
        settings: The result of `with_trial`.
        found: The trial's workers.
        num_cores: The cores of this machine.
        slowdown_max: The broker's `max_site_slowdown`.
    """
    report, given = found[0].report, settings.model_fields_set
    if idle := [one.name for one in found if not one.report.tokens_per_step]:
        raise UsageError(f"The steps of {idle[0]} counted no tokens, as when its loss is not finite. Check the script.")
    stated = settings.model_dump(include=given & {*Link._fields})
    members = [
        Member(
            one.name,
            one.report.step_seconds,
            one.alone_seconds,
            one.report.tokens_per_step,
            (one.link or LOOPBACK)._replace(**stated),
            None if one.link else one.report.cpu_seconds,
        )
        for one in found
    ]
    site_tokens = sum({one.site: one.report.tokens_per_epoch for one in found}.values())
    if "sites" in given:
        members, site_tokens = (
            _sites(settings, found[0].alone_seconds, report.tokens_per_step),
            settings.sites * site_tokens,
        )
    elif PRIVATE_SITES in report.features:
        members = _paced(members, found, slowdown_max)
    if report.budget.rounds:
        steps = report.budget.rounds / report.sync.num_fragments * report.sync.interval_steps
        tokens = steps * min(one.step_seconds for one in members) * sum(one.rate for one in members)
    else:
        tokens = report.epochs * site_tokens or report.budget.amount
    return Fleet(settings, members, tokens, report.unit, num_cores)


def with_trial(settings: PlanSettings, report: TrialReport) -> PlanSettings:
    """Fill in the model and the sync settings of the run that a worker would have started."""
    rates = settings.rates.on_cpu if report.is_on_cpu else settings.rates
    if report.pause_seconds is not None:  # which includes the cost of each fragment
        rates = rates.model_copy(update={"blocking": report.pause_seconds * 1e9, "submit": 0.0})
    sync = {name: value for name, value in vars(report.sync).items() if name in PlanSettings.model_fields}
    same = report.model_dump(
        include={"num_fragments", "learning_rate", "rate_limit", "features", "min_rounds", "bandwidth_mbit"}
    )
    sizes = {"parameters": report.num_values, "largest_fragment": report.largest_values}
    return settings.model_copy(update=sync | same | sizes | {"rates": rates})


def _sites(settings: PlanSettings, step_seconds: float, tokens_per_step: float) -> list[Member]:
    link = Link(settings.up_gbit, settings.down_gbit, settings.round_trip_seconds)
    names = (f"site {number + 1}" for number in range(settings.sites))
    return [Member(name, step_seconds, step_seconds, tokens_per_step, link) for name in names]


def _paced(members: Sequence[Member], found: Sequence[Measurement], slowdown_max: float) -> list[Member]:
    """Slow the sites with private data that would take more than their share of the steps."""
    weights = {one.site: float(one.report.num_examples or 1) for one in found}
    times = {site: {one.name: one.report.step_seconds for one in found if one.site == site} for site in weights}
    paces = plan_paces(times, weights, slowdown_max)
    return [replace(one, step_seconds=paces[one.name].step_seconds) if one.name in paces else one for one in members]
