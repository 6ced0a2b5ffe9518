"""Measure relay traffic savings, contribution latency and control latency on slow links.

    .venv/bin/python -P benchmarks/regions/run.py [--only training|control] [--seed 1] [--json FILE] [--short]

Two regions have four workers each, behind links of 20 Mbit/s and 80 ms. The home broker and the outer are at a third
site. All are separate processes with keys, in network namespaces joined by one link emulator. `training.py` produces
the first table, for unlimited and slow links, with and without relays. `control.py` produces the second.

Exits with 0 if, with relays, each payload crosses the link once (at most 1.02 bytes per payload byte) and control
latency meets its target, otherwise 1. --short is a smoke test. Requires Linux and root; see `benchmarks/wan/links.py`.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce, commit
from benchmarks.wan.links import Shape, Sites, unsupported_reason

ROLES: Final = ("worker", "creator", "reporter", "load", "prober")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("training", "control"), help="run only one of the two experiments")
    parser.add_argument("--seed", type=int, default=1, help="seed for parameters, steps and payloads")
    parser.add_argument("--json", type=Path, help="write all results to this file")
    parser.add_argument("--megabits", type=float, default=20.0, help="regional link rate in Mbit/s, per direction")
    parser.add_argument("--milliseconds", type=float, default=80.0, help="round-trip time of a regional link")
    parser.add_argument("--percent-lost", type=float, default=0.0, help="packet loss in per cent")
    parser.add_argument("--congestion", default="reno", help="TCP congestion control algorithm")
    parser.add_argument("--preset", default="auto", help="sync preset; auto leaves the other settings automatic")
    parser.add_argument("--short", action="store_true", help="smoke test: small sizes, few steps")
    parser.add_argument("--workers-each", type=int, default=4, help="training: workers of each region")
    parser.add_argument("--values", type=int, default=8_000_000, help="training: parameters of the model")
    parser.add_argument("--fragments", type=int, default=2, help="training: fragments")
    parser.add_argument("--codec", default="", help="training: codec for both directions, instead of the preset's")
    parser.add_argument("--interval-steps", type=int, default=24, help="training: sync interval H")
    parser.add_argument("--pace-seconds", type=float, default=0.5, help="training: length of an inner step")
    parser.add_argument("--steps", type=int, default=144, help="training: inner steps that are measured")
    parser.add_argument("--quiet-seconds", type=float, default=12.0, help="training: idle time that ends a run")
    parser.add_argument("--connections", type=int, default=1, help="training: upstream connections per relay")
    parser.add_argument("--routes", choices=("both", "direct", "relay"), default="both", help="training: routes")
    parser.add_argument("--links", choices=("both", "unlimited", "slow"), default="both", help="training: link types")
    parser.add_argument(
        "--connections-each",
        type=int,
        nargs="+",
        default=[0, 1, 2, 4],
        help="control: upstream connections per relay; 0 = no relay",
    )
    parser.add_argument("--ramp-seconds", type=float, default=6.0, help="control: warm-up time under load")
    parser.add_argument("--idle-seconds", type=float, default=15.0, help="control: measurement time without load")
    parser.add_argument("--load-seconds", type=float, default=30.0, help="control: measurement time under load")
    parser.add_argument("--blobs", type=int, default=64, help="control: payloads to fetch, and fragments to offer for")
    parser.add_argument("--blob-bytes", type=int, default=2 << 20, help="control: size of each payload")
    parser.add_argument("--keep", type=Path, help="folder in which stores and logs are left")
    parser.add_argument("--role", choices=ROLES, help=argparse.SUPPRESS)
    for name in ("home", "relay", "region", "name", "key", "keys", "log"):
        parser.add_argument(f"--{name}", default="", help=argparse.SUPPRESS)
    parser.add_argument("--number", type=int, default=0, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.short and not arguments.role:
        arguments.workers_each, arguments.values, arguments.steps = 1, 800_000, 24
        arguments.interval_steps, arguments.pace_seconds, arguments.quiet_seconds = 8, 0.1, 1.0
        arguments.links, arguments.routes, arguments.connections_each = "slow", "relay", [1]
        arguments.ramp_seconds, arguments.idle_seconds, arguments.load_seconds = 1.0, 2.0, 4.0
        arguments.blobs, arguments.blob_bytes = 24, 1 << 20
    return arguments


def link_of(arguments: argparse.Namespace) -> Shape:
    """Return the properties of each region's slow link."""
    return Shape(1e6 * arguments.megabits, arguments.milliseconds / 1000, arguments.percent_lost / 100)


def run_role(arguments: argparse.Namespace) -> None:
    """Run as one child process of an experiment."""
    arguments.region = arguments.region or "local"
    if arguments.role == "worker":
        from benchmarks.regions.worker import serve

        serve(arguments)
        return
    from benchmarks.regions import probes

    roles = {
        "creator": probes.create_run,
        "reporter": probes.report,
        "load": probes.generate_load,
        "prober": probes.probe,
    }
    roles[arguments.role](arguments)


def train(arguments: argparse.Namespace, sites: Sites, scratch: Path) -> tuple[list[dict[str, Any]], bool]:
    from benchmarks.regions import training

    training.print_head(arguments)
    link = link_of(arguments)
    shapes = {"unlimited": [Shape()], "slow": [link], "both": [Shape(), link]}[arguments.links]
    routes = {"direct": [False], "relay": [True], "both": [False, True]}[arguments.routes]
    runs = []
    for number, shape in enumerate(shapes):
        for with_relays in routes:
            folder = scratch / f"training-{number}-{'relay' if with_relays else 'direct'}"
            runs.append(training.measure(sites, folder, shape, arguments, with_relays=with_relays))
            training.print_rows(runs[-1])
    return [run.as_json() for run in runs], all(run.is_reached for run in runs)


def load(arguments: argparse.Namespace, sites: Sites, scratch: Path) -> tuple[list[dict[str, Any]], bool]:
    from benchmarks.regions import control

    link = link_of(arguments)
    control.print_head(link, arguments.congestion)
    loads = []
    for connections in arguments.connections_each:
        loads.append(control.measure(sites, scratch / f"control-{connections}", link, arguments, connections))
        control.print_rows(loads[-1])
    is_reached = all(one.is_reached for found in loads for one in found.latencies.values())
    return [found.as_json() for found in loads], is_reached


def main() -> int:
    arguments = parse()
    if arguments.role:
        run_role(arguments)
        return 0
    announce()
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if arguments.short else 2
    metrics: dict[str, Any] = {"commit": commit(), "seed": arguments.seed, "arguments": sys.argv[1:]}
    is_reached = True
    with tempfile.TemporaryDirectory(prefix="isles-regions-") as folder, Sites(3, arguments.congestion) as sites:
        scratch = arguments.keep or Path(folder)
        for name, experiment in (("training", train), ("control", load)):
            if arguments.only in (None, name):
                metrics[name], is_met = experiment(arguments, sites, scratch)
                is_reached &= is_met
    if arguments.json is not None:
        arguments.json.write_text(json.dumps(metrics, indent=2) + "\n", encoding="utf-8")
    print("\nall targets are met" if is_reached else "\na target is missed", flush=True)
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
