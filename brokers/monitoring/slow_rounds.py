"""Sum up how long rounds take and what waiting for them costs, and say what would help. Pure."""

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from isles.proto.messages import Straggler, SyncCosts, Timing
from isles.proto.observability.alert import Alert
from isles.proto.rules.lead import is_one_machine_quicker

LARGE_FRACTION: Final = 0.25
"""Share of the learners' time spent waiting at which the alert fires."""
RESOLVED_FRACTION: Final = 0.15
"""Share below which it resolves. The gap prevents flapping."""
STORE_FRACTION: Final = 1 / 3
"""Share of a round from which the store's writes are named as its cause."""
WAITED_SECONDS_MIN: Final = 10.0
"""A shorter mean wait is not worth an alert, and may be just the outer's start."""


@dataclass(frozen=True)
class RoundTimes:
    """The rounds as the learners have seen them, each since its last start."""

    num_learners: int
    round_seconds: float
    """Median time from taking a delta to applying its version."""
    round_steps: float
    """The same in steps, had the learners not waited."""
    waited_seconds: float
    """Mean time for which a learner has waited for rounds."""
    waiting_fraction: float
    """The same as a share of its time."""

    @property
    def is_waiting_long(self) -> bool:
        return self.waiting_fraction >= LARGE_FRACTION and self.waited_seconds >= WAITED_SECONDS_MIN


def round_times(timings: Iterable[Timing | None]) -> RoundTimes | None:
    """Combine the learners' reports. Return None until one of them has measured a round."""
    stepped = [one for one in timings if one is not None and one.trained_seconds]
    measured = [one for one in stepped if one.round_seconds and one.step_seconds]
    if not measured:
        return None
    waited = sum(one.waited_seconds for one in stepped)
    return RoundTimes(
        num_learners=len(stepped),
        round_seconds=statistics.median(one.round_seconds for one in measured),
        round_steps=statistics.median(min(one.round_seconds / one.step_seconds, 1e9) for one in measured),
        waited_seconds=waited / len(stepped),
        waiting_fraction=waited / (waited + sum(one.trained_seconds for one in stepped)),
    )


def cause_text(cause: str, seconds: float) -> str:
    return f"slow steps, {seconds:.1f} s each" if cause == "steps" else f"a slow link, {seconds:.1f} s per round"


def straggler_text(learner: str, straggler: Straggler) -> str:
    text = f"Worker {learner} has {cause_text(straggler.cause, straggler.seconds)}."
    if straggler.needed_by:
        return f"{text} Rounds wait for it because of {straggler.needed_by}."
    return f"{text} Rounds go on without it, and its work is merged when it arrives."


def is_store_slow(write_seconds: float, costs: Sequence[SyncCosts], round_seconds: float) -> bool:
    """Return whether a round's two writes, of a delta and an update, outweigh the link and are much of the round."""
    link_seconds = _transfer_seconds(costs) - write_seconds  # an upload is timed until it is durable
    return 2 * write_seconds > max(link_seconds, STORE_FRACTION * round_seconds)


def interval_limit(limit: str, write_seconds: float, costs: Sequence[SyncCosts], times: RoundTimes | None) -> str:
    """Return `store` for a limit that the outer took for the link's or its own, since both times include writes."""
    if times is None or limit not in ("link", "outer"):
        return limit
    return "store" if is_store_slow(write_seconds, costs, times.round_seconds if limit == "outer" else 0.0) else limit


def _transfer_seconds(costs: Sequence[SyncCosts]) -> float:
    return max((one.upload_seconds + one.download_seconds for one in costs), default=0.0)


def slowest_part(times: RoundTimes, costs: Sequence[SyncCosts], write_seconds: float) -> str:
    """Return what takes most of a round: `store`, `link` or `outer`."""
    if is_store_slow(write_seconds, costs, times.round_seconds):
        return "store"
    return "link" if 2 * _transfer_seconds(costs) > times.round_seconds else "outer"


def advice(
    times: RoundTimes, costs: Sequence[SyncCosts], stragglers: Mapping[str, Straggler], write_seconds: float
) -> Alert:
    """Explain a large share of waiting. `costs` are the transfer times of the learners that rounds wait for."""
    if needed := [name for name, one in stragglers.items() if one.needed_by]:
        slowest = max(needed, key=lambda name: stragglers[name].seconds)
        waiting = f"Workers wait for rounds {100 * times.waiting_fraction:.0f} % of the time."
        return Alert(waiting, straggler_text(slowest, stragglers[slowest]))
    if (part := slowest_part(times, costs, write_seconds)) == "store":
        remedy = f"The broker's store takes {write_seconds:.2f} s to save a payload: use a faster disk or bucket."
    elif part == "link":
        remedy = "Transfers take most of a round: use a faster link, or train fewer values, as with --lora-rank."
    else:
        remedy = "To shorten the rounds, give the outer more cores, or train fewer values, as with --lora-rank."
    break_even = 1 / max(1 - times.waiting_fraction, 1e-3)
    verdict = f"To finish sooner than one machine, they must be worth {break_even:.1f} machines per step."
    if is_one_machine_quicker(break_even, times.num_learners):
        verdict += " One machine alone is probably quicker."
    return Alert(
        f"Workers wait for rounds {100 * times.waiting_fraction:.0f} % of the time: a round takes "
        f"{times.round_steps:.0f} steps ({times.round_seconds:.1f} s), and the run would otherwise get too few.",
        f"{verdict} {remedy} A lower sync.min_rounds saves time, but may give a worse model.",
    )
