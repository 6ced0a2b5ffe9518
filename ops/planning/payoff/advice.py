"""Name what limits a fleet's speed-up, and find the change that raises it most, by estimating each."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from isles.ops.format import brief, counted, percent
from isles.ops.planning.capacity.forecast import round_seconds
from isles.ops.planning.capacity.model import merge_seconds
from isles.ops.planning.payoff.estimate import Estimate, estimate
from isles.ops.planning.payoff.fleet import LOOPBACK, Fleet, Link
from isles.ops.planning.payoff.worth import LONG_STEPS, WORKERS_MAX, worth
from isles.outer.rounds.load import CORES_PER_MERGE

FACTOR: Final = 4
"""How much better a suggested link or outer is."""
GAIN_MIN: Final = 1.1
"""A change must gain this factor to be worth naming."""


class Change(NamedTuple):
    text: str
    result: Estimate


def limit_text(fleet: Fleet, found: Estimate) -> str:
    """Describe the largest of the factors by which the speed-up falls short of the number of workers."""
    members, steps, count = fleet.members, found.settings.run_steps, found.num_workers
    slowed = sum(one.alone_rate for one in members) / sum(one.rate for one in members)
    ideal = count if fleet.has_private_data else worth(count, steps, 1).middle
    actual = count if fleet.has_private_data else found.worth.middle
    slowest = min(members, key=lambda one: one.rate)
    sharing = "the workers share this machine"
    if fleet.has_private_data:
        sharing = "the workers wait for the slowest site, or share this machine"

    short = f"the run is short for so many workers, with {counted(steps, 'step')} each"

    def costing(seconds: float) -> float:
        return 1 + seconds / found.training_seconds

    rest = found.seconds - found.training_seconds - found.overhead_seconds - found.rounds.waiting_seconds
    rest -= found.upload_seconds
    factors = {
        f"the first worker takes {brief(found.upload_seconds)} to upload the model": costing(found.upload_seconds),
        f"{sharing}, which makes their steps {slowed:.1f} times as long": slowed,
        _slow_rounds_text(found): costing(found.rounds.waiting_seconds) * ideal / actual,
        f"the workers are unequal, and {slowest.name} adds least. Together they are as fast as {count:.1f}": (
            len(members) / count
        ),
        short if steps < LONG_STEPS else "averaged steps gain less than as many steps in a row": count / ideal,
        f"synchronising takes {percent(found.overhead_seconds / found.seconds)} of the time, since steps are quick": (
            costing(found.overhead_seconds)
        ),
        f"the run is so short that its start and end take {percent(rest / found.seconds)} of the time": costing(rest),
    }
    text = max(factors, key=factors.__getitem__)
    return text if factors[text] >= GAIN_MIN else "only the number of workers"


def _slow_rounds_text(found: Estimate) -> str:
    settings, rounds = found.settings, found.rounds
    near = settings.model_copy(update={"round_trip_seconds": 0.0})
    without_latency = round_seconds(near, found.choices.codec, is_whitened=rounds.is_whitened)
    merging = merge_seconds(settings, is_whitened=rounds.is_whitened)
    whole = round_seconds(settings, found.choices.codec, is_whitened=rounds.is_whitened)
    parts = {"round trips": whole - without_latency, "transfers": without_latency - merging, "merging": merging}
    steps = counted(round(rounds.round_seconds / settings.step_seconds), "step")
    return f"a round takes {brief(rounds.round_seconds)}, or {steps}, mostly for {max(parts, key=parts.__getitem__)}"


def best_change(fleet: Fleet, found: Estimate) -> Change | None:
    """Return the change that gains most. More machines come last, since they are the dearest."""

    def score(one: Estimate) -> float:
        return 1 / one.seconds if fleet.has_private_data else one.speed_up.middle / one.alone_seconds

    for candidates in (_changes(fleet), _growth(fleet)):
        changes = [Change(text, estimate(changed)) for text, changed in candidates]
        best = max(changes, key=lambda change: score(change.result), default=None)
        if best is not None and score(best.result) >= GAIN_MIN * score(found):
            return best
    return None


def _changes(fleet: Fleet) -> Iterator[tuple[str, Fleet]]:
    members, settings = fleet.members, fleet.settings
    if not fleet.has_private_data:
        yield from _fewer_workers(fleet)
    if sum(one.cpu_seconds is not None for one in members) > 1:
        apart = [replace(one, step_seconds=one.alone_seconds, cpu_seconds=None) for one in members]
        yield "a machine like this for each worker, nearby", replace(fleet, members=apart)
    if any(one.link != LOOPBACK for one in members):
        for text, (rate, latency) in {
            f"links with {FACTOR} times the bandwidth": (FACTOR, 1),
            f"a broker with 1/{FACTOR} of the round-trip time to the workers": (1, FACTOR),
        }.items():
            links = [Link(rate * up, rate * down, trip / latency) for up, down, trip in (one.link for one in members)]
            changed = [replace(one, link=link) for one, link in zip(members, links, strict=True)]
            yield text, replace(fleet, members=changed)
    cores = max(FACTOR * settings.cores_per_outer, CORES_PER_MERGE)
    larger = replace(fleet, settings=settings.model_copy(update={"cores_per_outer": cores}))
    if all(one.cpu_seconds is None for one in members):
        yield f"{cores} cores for the outer", larger


def _fewer_workers(fleet: Fleet) -> Iterator[tuple[str, Fleet]]:
    """Leave out the slowest workers, or the farthest. The remaining ones keep the speed of the trial."""
    members = fleet.members
    counts = {len(members) - 1, *(len(members) >> halvings for halvings in range(1, len(members).bit_length()))}
    by_speed = sorted(members, key=lambda one: -one.rate)
    by_bandwidth = sorted(by_speed, key=lambda one: -min(one.link.up_gbit, one.link.down_gbit))
    for order in (by_speed, by_bandwidth, sorted(by_speed, key=lambda one: one.link.round_trip_seconds)):
        for count in sorted(one for one in counts if one > 1):
            names = ", ".join(one.name for one in order[count:])
            is_alike = len({(one.link, one.cpu_seconds is None) for one in members}) == 1
            is_alike &= by_speed[0].rate < GAIN_MIN * by_speed[-1].rate
            yield f"{count} workers" + ("" if is_alike else f", without {names}"), replace(fleet, members=order[:count])


def _growth(fleet: Fleet) -> Iterator[tuple[str, Fleet]]:
    """Double the fleet, unless that would leave the measured sizes."""
    members = fleet.members
    if not fleet.has_private_data and 2 * len(members) <= WORKERS_MAX:
        more = [replace(one, name=f"{one.name}+", cpu_seconds=None) for one in members]
        yield f"{2 * len(members)} workers, on twice the machines", replace(fleet, members=[*members, *more])
