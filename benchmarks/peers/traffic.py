"""Measure one learner's socket traffic per full model synchronisation."""

import argparse
import statistics
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.peers.plan import WIDTHS, num_parameters
from benchmarks.peers.processes import UnavailableError
from benchmarks.peers.systems import FLOWER, HIVEMIND, System, isles, plan_of, run, syncs_of_isles, torchft, window

RATIOS_MAX: Final = {"torchft": 1 / 8, "hivemind": 1 / 2.5, "flwr": 1 / 16}
"""Maximum traffic of isles, as a fraction of each peer's."""
PACE_SECONDS: Final = {"1.06 M": 0.1, "9.46 M": 0.4, "100 M": 2.0}


@dataclass(frozen=True, slots=True)
class Traffic:
    """TCP payload bytes per learner and full model synchronisation."""

    sent: float
    received: float

    @property
    def both(self) -> float:
        return self.sent + self.received


def compare_traffic(arguments: argparse.Namespace, scratch: Path) -> bool:
    """Print the table and return whether the last codec meets the targets against every available peer."""
    print("\nBytes of one learner for one synchronisation of the whole model")
    print(f"2 learners, H = {arguments.interval}, mean of {arguments.syncs} synchronisations of both, TCP payload")
    print(f"{'parameters':<12}{'':<28}{'sent':>13}{'received':>13}{'both':>13}{'bits each':>11}   ratio to each peer")
    is_reached = True
    for size in arguments.sizes:
        peers: dict[str, Traffic] = {}
        for system in [] if arguments.short else [torchft("whole"), HIVEMIND, FLOWER]:
            head = f"{size if system.role == 'torchft' else '':<12}{system.name:<28}"
            try:
                peers[system.distribution] = found = measure(system, size, arguments, scratch)
                print(_line(head, found, size), flush=True)
            except UnavailableError as reason:
                print(f"{head} not measured: {reason}", flush=True)
        for codec in arguments.codecs:
            own = measure(isles(codec), size, arguments, scratch)
            ratios = {name: own.both / peer.both for name, peer in peers.items()}
            text = ", ".join(f"{ratio:.3f} of {name}" for name, ratio in ratios.items())
            head = f"{'':<12}{isles(codec).name:<28}"
            print(f"{_line(head, own, size)}   {text}", flush=True)
            is_reached_here = all(ratio <= RATIOS_MAX[name] for name, ratio in ratios.items())
            is_reached &= is_reached_here or codec != arguments.codecs[-1]
    print(f"target: at most {', '.join(f'{ratio:.4g} of {name}' for name, ratio in RATIOS_MAX.items())}")
    return is_reached


def measure(system: System, size: str, arguments: argparse.Namespace, scratch: Path) -> Traffic:
    """One run."""
    plan = plan_of(arguments, size, PACE_SECONDS[size], counts_bytes=True)
    name = system.name.replace("/", "-").replace(" ", "")
    records = run(system, plan, scratch / f"traffic-{WIDTHS[size]}-{name}")
    rate = 1.0 if system.distribution else syncs_of_isles(system, records, plan, arguments.warmup)
    ends = [(rows[0], rows[-1]) for rows in (window(rows, plan, arguments.warmup) for rows in records)]
    syncs = arguments.syncs * rate
    return Traffic(
        statistics.mean(last.sent - first.sent for first, last in ends) / syncs,
        statistics.mean(last.received - first.received for first, last in ends) / syncs,
    )


def _line(head: str, traffic: Traffic, size: str) -> str:
    bits = 8 * traffic.both / num_parameters(WIDTHS[size])
    return f"{head}{traffic.sent:>13,.0f}{traffic.received:>13,.0f}{traffic.both:>13,.0f}{bits:>11.2f}"
