"""Compare the training-thread time of one full model synchronisation in isles and torchft.

Runs alternate. Both systems use the same number of fragments, so fixed costs per message or collective count equally.
"""

import argparse
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.peers.plan import NUM_LAYERS, WIDTHS, Plan
from benchmarks.peers.processes import Row, UnavailableError
from benchmarks.peers.systems import System, intervals, isles, plan_of, run, syncs_of_isles, torchft

COST_RATIO_MAX: Final = 0.1
"""Maximum synchronisation cost of isles, as a fraction of torchft's."""
FRAGMENTS: Final = {"whole": 1, "streaming": NUM_LAYERS}
"""torchft mode -> number of fragments."""
PACE_SECONDS: Final = {"1.06 M": 0.05, "9.46 M": 0.4, "100 M": 2.0}
"""Inner step durations that leave two slow cores enough time for the broker, the outer and both learners."""
MILLI: Final = 1e3


@dataclass(frozen=True, slots=True)
class Cost:
    """One learner's cost for one full model synchronisation, in seconds."""

    wall: float
    """Wall time of the training thread."""
    cpu: float
    """CPU time of the training thread."""
    others_cpu: float
    """Processor time of all other threads of the process between two synchronisations."""


def compare_costs(arguments: argparse.Namespace, scratch: Path) -> bool:
    """Print the table and return whether the target is met against every available peer."""
    print("\nTraining-thread time per synchronisation of the whole model")
    print(
        f"2 learners, H = {arguments.interval}, medians of {arguments.syncs} synchronisations a run and of "
        f"{arguments.repeats} runs, in alternation"
    )
    print(
        f"{'parameters':<12}{'':<32}{'wall ms':>9}{'CPU ms':>9}{'other threads ms':>18}   isles / peer (least-greatest)"
    )
    is_reached = True
    for size in arguments.sizes:
        pairs = [
            (isles(arguments.codecs[0], count), torchft(mode))
            for mode, count in FRAGMENTS.items()
            if count in arguments.fragments
        ]
        systems = [system for pair in pairs for system in (pair[:1] if arguments.short else pair)]
        costs, reasons = _measure_in_turns(systems, size, arguments, scratch)
        for number, pair in enumerate(pairs):
            is_reached &= _print_costs("" if number else size, pair, costs, reasons)
    print(f"target: at most {COST_RATIO_MAX} of torchft's wall time")
    return is_reached


def _measure_in_turns(
    systems: Sequence[System], size: str, arguments: argparse.Namespace, scratch: Path
) -> tuple[dict[str, list[Cost]], dict[str, str]]:
    """Return the costs per repeat and the reasons for missing measurements, both by system name."""
    costs: dict[str, list[Cost]] = {system.name: [] for system in systems}
    reasons: dict[str, str] = {}
    for number in range(arguments.repeats):
        for place, system in enumerate(systems):
            if system.name in reasons:
                continue
            try:
                costs[system.name].append(
                    _measure(system, size, arguments, scratch / f"cost-{WIDTHS[size]}-{number}-{place}")
                )
            except UnavailableError as reason:
                if not system.distribution:
                    raise
                reasons[system.name] = str(reason)
    return costs, reasons


def _measure(system: System, size: str, arguments: argparse.Namespace, folder: Path) -> Cost:
    """One run."""
    plan = plan_of(arguments, size, PACE_SECONDS[size])
    records = run(system, plan, folder)
    if system.distribution:
        return cost_of_peer(records, plan, arguments.warmup)
    return cost_of_isles(system, records, plan, arguments.warmup)


def cost_of_peer(records: Sequence[list[Row]], plan: Plan, skipped: int) -> Cost:
    """Compute the cost for learners that block on each other.

    Uses the shorter of the two times for each synchronisation, which excludes waiting for the slower learner.
    """
    each = [intervals(rows, plan, skipped) for rows in records]
    wall = [min(sum(row.wall for row in rows) for rows in pair) for pair in zip(*each, strict=True)]
    cpu = [sum(row.cpu for row in rows) for learner in each for rows in learner]
    return Cost(statistics.median(wall), statistics.median(cpu), _others_cpu(each))


def cost_of_isles(system: System, records: Sequence[list[Row]], plan: Plan, skipped: int) -> Cost:
    """Compute the cost for non-blocking learners: time in `step` divided by the number of synchronisations."""
    each = [intervals(rows, plan, skipped) for rows in records]
    syncs = syncs_of_isles(system, records, plan, skipped)
    wall = statistics.median(sum(row.wall for row in rows) for learner in each for rows in learner)
    cpu = statistics.median(sum(row.cpu for row in rows) for learner in each for rows in learner)
    return Cost(wall / syncs, cpu / syncs, _others_cpu(each) / syncs)


def _others_cpu(each: Sequence[list[list[Row]]]) -> float:
    """Return the mean CPU time of background threads per interval."""
    spent = [rows[-1].others_cpu - rows[0].others_cpu for learner in each for rows in learner]
    return statistics.mean(spent)


def _print_costs(size: str, pair: tuple[System, System], costs: dict[str, list[Cost]], reasons: dict[str, str]) -> bool:
    """Print the rows for isles and its peer, and return whether the target is met."""
    is_reached = True
    for system in pair:
        head = f"{size if system is pair[0] else '':<12}{system.name:<32}"
        if system.name in reasons:
            print(f"{head} not measured: {reasons[system.name]}")
            continue
        if not (measured := costs.get(system.name)):
            continue
        wall, cpu, others = (
            MILLI * statistics.median(values)
            for values in zip(*((one.wall, one.cpu, one.others_cpu) for one in measured), strict=True)
        )
        line = f"{head}{wall:>9.2f}{cpu:>9.2f}{others:>18.1f}"
        if system.distribution:
            ratios = [ours.wall / theirs.wall for ours, theirs in zip(costs[pair[0].name], measured, strict=True)]
            is_reached &= statistics.median(ratios) <= COST_RATIO_MAX
            line += f"   {statistics.median(ratios):.3f} ({min(ratios):.3f}-{max(ratios):.3f})"
        print(line, flush=True)
    return is_reached
