"""Decide which learners are stragglers: so slow that the run ends sooner if its rounds do not wait for them. Pure.

A learner's delay is the time that a round waits for it: one step, an upload and a download. If rounds wait for a set of
learners, the run takes the longer of

    budget / their tokens per second        and        rounds x (their longest delay + the outer's time)

or their sum, if the learners would wait first. The set is the largest one that is about as quick as the best. In a long
run the first term decides, and the set has everyone.
"""

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from isles.proto.messages import SyncCosts
from isles.proto.rules.lead import WAIT_FIRST_RATIO, run_seconds

TOLERANCE: Final = 1.1
"""Factor by which full rounds may lengthen a run. They give the better model."""
SLOWER_FACTOR: Final = 2.0
STEP_NOISE_SECONDS: Final = 0.1
LINK_NOISE_SECONDS: Final = 0.5
"""Times within SLOWER_FACTOR and these margins of the quickest learner's count as equal, as on a busy host."""
RECOVERY_FACTOR: Final = 1.25
"""A straggler's times count this much longer, so that one at the threshold does not flap."""
CONFIRM_SECONDS: Final = 1.0
"""Time for which a learner must be too slow. Reports of equal learners arrive up to a heartbeat apart."""
RECOVERY_SECONDS: Final = 10.0
"""Time for which a straggler must keep up."""


class Delay(NamedTuple):
    """What a learner adds to the run, and to each round that waits for it."""

    tokens_per_second: float
    step_seconds: float
    link_seconds: float
    is_measured: bool = True
    """False until it has been through a round. Its times are lower bounds until then."""

    @property
    def seconds(self) -> float:
        return self.step_seconds + self.link_seconds

    def longer(self, factor: float) -> Delay:
        return self._replace(step_seconds=factor * self.step_seconds, link_seconds=factor * self.link_seconds)


class RunLength(NamedTuple):
    tokens: float
    rounds: Callable[[float], int]
    """The time of a round -> the rounds per fragment that the learners wait for."""
    outer_seconds: float = 0.0
    """The outer's part of a round."""
    may_wait_first: bool = False
    is_bounded: bool = False
    """Whether no learner's work counts for more than the median's."""


def link_delay(costs: SyncCosts) -> float:
    """Return the seconds of a learner's upload and download, or of its whole model in one direction if that is more.

    Time in a queue behind other fragments does not count. It shows that H is too short for the link, as it is when a
    far learner joins, and ends once H has followed.
    """
    round_trips = costs.round_trips * costs.round_trip_seconds
    transfers = costs.upload_seconds + costs.download_seconds
    if costs.link_seconds is not None:
        transfers = min(transfers, round_trips + costs.payload_seconds)
    return max(transfers, costs.link_seconds or 0.0, round_trips)


def find_stragglers(delays: Mapping[str, Delay], run: RunLength) -> dict[str, str]:
    """Return the learners that are not worth waiting for, each with the cause: `steps` or `link`."""
    order = sorted(delays, key=lambda name: (delays[name].seconds, name))
    quickest = next((delays[name] for name in order if delays[name].is_measured), None)
    if quickest is None:
        return {}
    causes = {name: cause for name in order if (cause := slower_by(delays[name], quickest, run.outer_seconds))}
    alike = [delays[name] for name in order if name not in causes]
    rates, longest = [one.tokens_per_second for one in alike], alike[-1].seconds
    is_alone = sum(rate > 0 for rate in rates) == 1
    seconds = [run.tokens / sum(rates) if is_alone else _run_seconds(run, rates, longest)]  # one learner never waits
    for name in causes:
        rates.append(delays[name].tokens_per_second)
        longest = max(longest, delays[name].seconds)
        seconds.append(_run_seconds(run, rates, longest))
    allowed = TOLERANCE * min(seconds)
    num_kept = max(count for count, one in enumerate(seconds) if one <= allowed)
    return dict(list(causes.items())[num_kept:])


def slower_by(own: Delay, quickest: Delay, outer_seconds: float = 0.0) -> str:
    """Return what makes a learner clearly slower than the quickest, or an empty string."""
    steps = own.step_seconds - SLOWER_FACTOR * quickest.step_seconds - STEP_NOISE_SECONDS
    link = own.link_seconds - SLOWER_FACTOR * quickest.link_seconds - LINK_NOISE_SECONDS - outer_seconds
    if max(steps, link) <= 0:
        return ""
    return "steps" if steps > link else "link"


def _run_seconds(run: RunLength, rates: Sequence[float], delay_seconds: float) -> float:
    if run.is_bounded:
        typical = statistics.median_low(filter(None, rates))
        rates = [min(rate, typical) for rate in rates]
    round_seconds = delay_seconds + run.outer_seconds
    training, rounds = run.tokens / sum(rates), run.rounds(round_seconds) * round_seconds
    return run_seconds(training, rounds, waits_first=run.may_wait_first and rounds > WAIT_FIRST_RATIO * training)


@dataclass
class StragglerWatch:
    """Applies `find_stragglers` with hysteresis. Nothing is stored: a restarted broker finds them again."""

    causes: dict[str, str] = field(default_factory=dict)
    """The present stragglers."""
    _differs_since: dict[str, float] = field(default_factory=dict)
    """Learner -> since when its measurements have contradicted `causes`."""

    def update(self, delays: Mapping[str, Delay], run: RunLength, now: float) -> None:
        self.causes = {name: cause for name, cause in self.causes.items() if name in delays}
        judged = {name: one.longer(RECOVERY_FACTOR) if name in self.causes else one for name, one in delays.items()}
        found = find_stragglers(judged, run)
        self._differs_since = {name: self._differs_since.get(name, now) for name in found.keys() ^ self.causes.keys()}
        self.causes = {name: found.get(name, cause) for name, cause in self.causes.items()}
        for name, since in sorted(self._differs_since.items()):
            if name in found and now - since >= CONFIRM_SECONDS:
                self.causes[name] = found[name]
                del self._differs_since[name]
            elif name not in found and now - since >= RECOVERY_SECONDS:
                del self.causes[name], self._differs_since[name]
        if not any(one.is_measured for name, one in delays.items() if name not in self.causes):
            self.causes, self._differs_since = found, {}  # the quicker learners have left, or are now the slower ones
