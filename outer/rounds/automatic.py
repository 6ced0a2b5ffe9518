"""The rules of automatic synchronisation: the grace window, sync interval and codec of a round. No I/O.

All inputs come from one listing and the outer's load. The results go into the merge record, so replay never evaluates
these rules, and a later release may change them. `docs/reference/sync-rules.md` lists them.
"""

import math
import statistics
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from isles.outer.rounds.grace_window import fastest_step_seconds
from isles.outer.rounds.schedule import fragment_progress
from isles.outer.weights import median_of_known
from isles.proto.messages import Averages, Contribution, LearnerInfo, MergeRecord, SyncCosts, VersionInfo
from isles.proto.rules.automatic import (
    CODECS,
    COSTLY_INTERVAL_MAX,
    HEADROOM,
    INTERVAL_MIN,
    ROUNDS_MIN,
)
from isles.proto.rules.sizing import FRAGMENT_VALUES, UNSPLIT_FRAGMENTS, bits_of
from isles.proto.run.features import (
    AUTO_CODEC,
    AUTO_INTERVAL,
)
from isles.proto.run.record import INTERVAL_STEPS_MAX, Budget, SyncSettings

FREE_INTERVAL_MAX: Final = 48
"""H late in a long run, even if synchronising costs nothing."""
OVERHEAD_MAX: Final = 0.03
"""Fraction of a learner's time that synchronisation may take, on average over the run."""
AMPLE_ROUNDS: Final = 40
SHORT_RUN_OVERHEAD_MAX: Final = 0.1
"""A run may spend this fraction on its first AMPLE_ROUNDS. They lower the loss more than steps in that time would."""
WIDE_HEADROOM: Final = 2.0
"""Allowed time over measured time, for round trips, a single upload, a finer codec and a learner that catches up."""
CAP_HEADROOM: Final = 1.1
"""The same for the bandwidth cap, so that rounds rarely have to wait for it."""
SLOW_LINK_FACTOR: Final = 4.0
SLOW_LINK_SECONDS: Final = 10.0
"""A slow link counts with at most this multiple of the median, or this time if that is more."""
JITTER_SECONDS: Final = 0.1
"""Part of the grace window for thread scheduling and disk writes, which can outlast many very short steps."""
GRACE_INTERVAL_SHARE: Final = 0.25
"""Part of the fastest learners' interval for which a round may wait for slower ones."""
BITS_PER_STEP: Final = 0.29
"""Mean traffic per value, step and direction: 1/100 of fp32's, less a tenth for rounds that start early."""


def grace_seconds(
    learners: Sequence[LearnerInfo],
    averages: Averages,
    sync: SyncSettings,
    last: MergeRecord | None = None,
    *,
    follows_fastest: bool = False,
) -> float:
    """Return a window in which learners can finish a step and upload. A round ends earlier once all have.

    It counts the median learner's steps. Those of a slow majority can outlast H, and hold back the versions of the
    learners that do most of the work. With `follows_fastest`, it counts their steps instead, and waits for the median
    only within GRACE_INTERVAL_SHARE. `last` is the record of the previous round.
    """
    stepping = sync.overlap_steps * averages.step_seconds
    if follows_fastest and (step := fastest_step_seconds(learners, last.conduct.habits if last else ())):
        interval = (last.interval_steps or sync.interval_steps) if last else INTERVAL_MIN
        stepping = max(sync.overlap_steps * step, min(stepping, GRACE_INTERVAL_SHARE * interval * step))
    upload = _slowest(learners, lambda costs: costs.upload_seconds)  # its acceptance travels as far as a sync request
    return max(sync.grace_min_seconds, stepping + WIDE_HEADROOM * upload + JITTER_SECONDS)


def interval_seconds(
    learners: Sequence[LearnerInfo], budget: Budget, rounds: int, outer_seconds: float | None
) -> float:
    """Return the time in which learners that wait first get all versions, and train the tokens of one of `rounds`."""
    rate = rounds * sum(one.tokens_per_second for one in learners if one.is_live)
    return (outer_seconds or 0.0) + ((budget.tokens or 0) / rate if rate else 0.0)


def capped_period_seconds(learners: Sequence[LearnerInfo], bandwidth_mbit: float | None) -> float:
    """Return the shortest time between two versions of a fragment that the bandwidth cap allows; 0 without a cap."""
    if not bandwidth_mbit:
        return 0.0
    sizes = _cycle_bytes(learners)
    largest = min(max(sizes), SLOW_LINK_FACTOR * statistics.median_low(sizes)) if sizes else 0
    return 8e-6 * largest / bandwidth_mbit


def delta_rms(norms: Iterable[float | None], num_values: int) -> float:
    """Return the root mean square of the median delta from the deltas' L2 norms, or infinity if there is none."""
    known = [norm for norm in norms if norm is not None]
    return statistics.median(known) / math.sqrt(num_values) if known else math.inf


@dataclass(frozen=True)
class RunMeasurements:
    """The state of the run when a round of a trained fragment closes, and what several rules derive from it."""

    sync: SyncSettings
    budget: Budget
    head: VersionInfo
    contributions: Sequence[Contribution]
    learners: Sequence[LearnerInfo]
    bandwidth_mbit: float | None = None
    delta_rms: float = math.inf
    """Root mean square of the median contribution; infinite if unmeasured."""
    num_model_values: int = 1
    """Values of all fragments."""
    outer_seconds: float | None = None
    """Time in which this outer merges and commits each of its fragments once; None if unmeasured."""
    largest_share: float = 1.0
    """The fraction of the model that its largest fragment holds."""
    rounds_wanted: int = 0
    """Rounds per fragment that the learners wait for; 0 if they never wait."""
    stragglers: Collection[str] = ()
    """They do not count as learners, so the outer step is the same in the rounds that have their work."""
    waits_first: bool = False
    """Whether they take their steps only after the versions have arrived."""
    versions_undone: int = 0
    """Versions that `head` leaves out because of rollbacks. The contributions' bases include them."""

    @cached_property
    def active(self) -> set[str]:
        """Learners that are live or in this round, except any that is still loading its model."""
        training = {one.learner for one in self.learners if one.is_live and one.steps}
        active = training | {one.id.learner for one in self.contributions}
        return active.difference(self.stragglers) or active

    @property
    def progress(self) -> float:
        return fragment_progress(self.head, self.budget, self.sync.num_fragments)

    @property
    def run_steps(self) -> float:
        """The fastest learner's steps in the whole run, or so far if a loop has trained past it."""
        if self.budget.rounds:
            return self.budget.rounds / self.sync.num_fragments * self.sync.interval_steps
        return max(self.budget.tokens or 0, self.head.tokens_total) / self._tokens_per_fastest_step

    @cached_property
    def _tokens_per_fastest_step(self) -> float:
        """The tokens of all learners in one step of the fastest. Absent ones count, so the choices do not alternate."""
        listed = [one for one in self.learners if one.learner in self.active and one.steps]
        batches = {one.learner: one.tokens_per_step for one in listed}
        batches.update((one.id.learner, one.tokens / one.steps) for one in self.contributions if one.steps)
        typical = max(1.0, median_of_known(batches.values()))
        timed = {name: (batches.get(name) or typical) * rate for name, rate in self.step_rates.items()}
        untimed = median_of_known(timed.values()) or typical  # without its speed, a large batch would count too often
        return math.fsum(timed.get(name, untimed) for name in self.active)

    @cached_property
    def step_rates(self) -> dict[str, float]:
        """Each learner's step rate over the fastest one's. A learner without an entry counts as 1."""
        timed = [one for one in self.learners if one.learner in self.active and one.step_seconds]
        if not timed or self.sync.has_dynamic_interval or self.sync.bounded_influence:
            return {}
        quickest = min(one.step_seconds for one in timed)
        return {one.learner: quickest / one.step_seconds for one in timed}

    @property
    def step_seconds(self) -> float:
        """Step time of the learner that opens the rounds; infinite if unknown, so that no time counts."""
        times = [one.step_seconds for one in self.learners if one.is_live and not one.is_draining and one.step_seconds]
        times = times or [one.seconds / one.steps for one in self.contributions if one.steps and one.seconds]
        if not times:
            return math.inf
        return max(1e-6, statistics.median(times) if self.sync.has_dynamic_interval else min(times))


def complete(recipe: MergeRecord, run: RunMeasurements) -> MergeRecord:
    """Add the interval and the codec, if they are automatic features of `recipe`."""
    interval = run.sync.interval_steps
    if AUTO_INTERVAL in recipe.features:
        interval, limit = IntervalRule(run).choose()
        recipe = recipe.changed(interval_steps=interval, interval_limit=limit)
    if AUTO_CODEC in recipe.features:
        recipe = recipe.changed(codec=CodecRule(run).choose(interval))
    return recipe


@dataclass(frozen=True)
class IntervalRule:
    """Chooses the sync interval H from the limits that the run's costs and budget set."""

    run: RunMeasurements

    def choose(self) -> tuple[int, str]:
        """Return H, and the name of the limit that decided it."""
        if self.run.waits_first:  # every further round would be waited for in full
            return min(self.budget_limit(), INTERVAL_STEPS_MAX), "budget"
        bounds = self.bounds()
        limit = max(bounds, key=bounds.__getitem__)
        interval, limit = min((min(bounds[limit], COSTLY_INTERVAL_MAX), limit), (self.budget_limit(), "budget"))
        interval, limit = max((interval, limit), (self.cap_limit(), "cap"))
        return math.ceil(min(interval, INTERVAL_STEPS_MAX)), limit

    def bounds(self) -> dict[str, float]:
        """Return the smallest H that each limit allows."""
        return {
            "schedule": self._schedule_limit(),
            "overhead": self._overhead_limit(),
            "link": self._link_limit(),
            "outer": self._outer_limit(),
        }

    def bounds_without_payloads(self) -> dict[str, float]:
        """Return `bounds` as they would be if only round trips took time."""
        return self.bounds() | {"link": WIDE_HEADROOM * self._round_trips_seconds / self.run.step_seconds}

    def _schedule_limit(self) -> float:
        """H is at least half the square root of a learner's steps so far."""
        steps_so_far = self.run.progress * self.run.run_steps
        return min(FREE_INTERVAL_MAX, max(INTERVAL_MIN, math.sqrt(steps_so_far) / 2))

    def _overhead_limit(self) -> float:
        """Synchronising takes at most 6 % of the median learner's time at the start, and 2 % at the end.

        It may take up to 10 % if the run would otherwise have few rounds.
        """
        seconds = median_of_known(one.costs.cycle_seconds for one in self.run.learners if one.is_live and one.costs)
        steps = seconds / self.run.step_seconds
        usual = (0.5 + self.run.progress) * steps / OVERHEAD_MAX
        return min(usual, max(self.run.run_steps / AMPLE_ROUNDS, steps / SHORT_RUN_OVERHEAD_MAX))

    def _link_limit(self) -> float:
        """An interval outlasts the payloads of all fragments, and the transfers of an average fragment's round.

        A larger fragment, such as an embedding, misses its turn while its contribution is open.
        """
        round_trips, busiest = self._round_trips_seconds, self.busiest_link_seconds
        average = round_trips + 3 * busiest / self.run.sync.num_fragments
        latency = min(_slowest(self.run.learners, _latency_seconds), average)
        headroom = WIDE_HEADROOM if self._is_one_catching_up else HEADROOM
        return max(WIDE_HEADROOM * round_trips, headroom * max(latency, busiest)) / self.run.step_seconds

    def _outer_limit(self) -> float:
        """An interval outlasts the outer's work. Until that is measured, the previous outer's limit holds."""
        if self.run.outer_seconds is not None:
            return HEADROOM * self.run.outer_seconds / self.run.step_seconds
        recipe = self.run.head.recipe
        return recipe.interval_steps if recipe and recipe.interval_limit == "outer" else 0

    def budget_limit(self) -> int:
        """H is short enough to leave the run its rounds."""
        return max(1, int(self.run.run_steps / (self.run.rounds_wanted or ROUNDS_MIN)))

    def cap_limit(self) -> float:
        """An interval is long enough for the bandwidth cap, whatever the budget."""
        return CAP_HEADROOM * capped_period_seconds(self.run.learners, self.run.bandwidth_mbit) / self.run.step_seconds

    @property
    def _is_one_catching_up(self) -> bool:
        """Whether a learner still loads the model, or trains several versions behind."""
        is_loading = any(one.is_live and not one.step_seconds for one in self.run.learners)
        newest = self.run.head.version + self.run.versions_undone
        return is_loading or any(newest - one.base_version > 1 for one in self.run.contributions)

    @property
    def _round_trips_seconds(self) -> float:
        return _slowest(self.run.learners, _latency_seconds) - _slowest(
            self.run.learners, lambda costs: costs.payload_seconds
        )

    @property
    def busiest_link_seconds(self) -> float:
        """Time for which one payload of each fragment occupies the slowest learner's slower direction."""
        num_parts = min(1 / self.run.largest_share, max(UNSPLIT_FRAGMENTS, self.run.num_model_values / FRAGMENT_VALUES))
        tolerated = num_parts * SLOW_LINK_SECONDS  # a finer split excuses no slower link
        return _slowest(self.run.learners, lambda costs: costs.link_seconds or 0.0, tolerated)


@dataclass(frozen=True)
class CodecRule:
    """Chooses the codec from the traffic and the time that the interval leaves for it."""

    run: RunMeasurements

    def choose(self, interval: int) -> str:
        """Return the finest codec that meets both limits, or the coarsest until the links are measured."""
        if not (sizes := _cycle_bytes(self.run.learners)):
            return CODECS[0]
        measured_bits = 8 * statistics.median(sizes) / self.run.num_model_values
        bits_max = min(self._bits_within_traffic(), self._bits_within_interval(interval, measured_bits))
        return max((one for one in CODECS if bits_of(one) <= bits_max), key=bits_of, default=CODECS[0])

    def _bits_within_traffic(self) -> float:
        """Return the bits per value with which the whole run sends BITS_PER_STEP."""
        limits = IntervalRule(self.run)
        bounds = limits.bounds_without_payloads() | {"schedule": _mean_scheduled(self.run.run_steps)}
        mean_interval = min(limits.budget_limit(), max(bounds.values()))
        return BITS_PER_STEP * mean_interval

    def _bits_within_interval(self, interval: int, measured_bits: float) -> float:
        """Return the bits per value that do not lengthen H.

        Measured times are divided by the measured bits, so the result does not depend on the previous codec.
        """
        limits = IntervalRule(self.run)
        available_steps = math.ceil(min(interval, max(limits.bounds_without_payloads().values())))
        link_seconds = max(
            _slowest(self.run.learners, lambda costs: costs.payload_seconds), limits.busiest_link_seconds
        )
        measured_steps = max(WIDE_HEADROOM * link_seconds / self.run.step_seconds, limits.cap_limit())
        return measured_bits * available_steps / measured_steps if measured_steps else math.inf


def _cycle_bytes(learners: Sequence[LearnerInfo]) -> list[int]:
    return [one.costs.cycle_bytes for one in learners if one.is_live and one.costs and one.costs.cycle_bytes]


def _mean_scheduled(run_steps: float) -> float:
    """Return the mean H of a run that the schedule alone limits. Early rounds need precision most, so they borrow."""
    growth_start, growth_end = (min(run_steps, (2 * interval) ** 2) for interval in (INTERVAL_MIN, FREE_INTERVAL_MAX))
    rounds_before = growth_start / INTERVAL_MIN
    rounds_during = 4 * (math.sqrt(growth_end) - math.sqrt(growth_start))  # the integral of 1 / H = 2 / sqrt(steps)
    rounds_after = (run_steps - growth_end) / FREE_INTERVAL_MAX
    rounds = rounds_before + rounds_during + rounds_after
    return run_steps / rounds if rounds else INTERVAL_MIN


def _latency_seconds(costs: SyncCosts) -> float:
    """Time on a free link from a round's first delta to its version: two uploads in turn, then a download."""
    measured = 2 * costs.upload_seconds + costs.download_seconds
    return min(measured, (1 + costs.round_trips) * costs.round_trip_seconds + costs.payload_seconds)


def _slowest(
    learners: Sequence[LearnerInfo], seconds: Callable[[SyncCosts], float], tolerated: float = SLOW_LINK_SECONDS
) -> float:
    """Return the longest time of the live learners. It is limited if fewer than half of them are far slower."""
    times = [max(0.0, seconds(one.costs)) for one in learners if one.is_live and one.costs] or [0.0]
    return min(max(times), max(tolerated, SLOW_LINK_FACTOR * statistics.median_high(times)))
