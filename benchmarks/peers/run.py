"""Compare isles with other systems on one machine: synchronisation time, traffic and the cost of failures.

    .venv/bin/python -P benchmarks/peers/run.py [--only cost|traffic|failures] [--codecs UP/DOWN ...] [--short]

cost       Training-thread time per full model synchronisation, against torchft's DiLoCo wrapper with one fragment and
           with four fragments reduced during training. isles uses the same number of fragments.
traffic    Bytes sent and received per learner and synchronisation, from the kernel's TCP counters, against torchft
           (fp32), hivemind (8 bit) and Flower (fp32).
failures   Work that a learner loses when the other learner or the coordinator is killed with SIGKILL.

Two learners train an MLP with 1.06, 9.46 or 100 M parameters, paced to leave spare CPU time. Peers are optional:
`pip install -e '.[train,bench]'`. A peer that is missing or cannot run is listed with the reason. Exits with 0 if every
measurable target is met, otherwise 1. --short is a smoke test that skips the peers.
"""

import argparse
import json
import os
import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce

if TYPE_CHECKING:
    from benchmarks.peers.commands import Commands
    from benchmarks.peers.plan import Plan


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("cost", "traffic", "failures"), help="run only one of the three comparisons")
    parser.add_argument("--preset", default="auto", help="sync preset; auto leaves the other settings automatic")
    parser.add_argument("--short", action="store_true", help="smoke test: isles alone, few steps")
    parser.add_argument("--seed", type=int, default=1, help="seed for the initial parameters and the data")
    parser.add_argument("--sizes", nargs="+", choices=("1.06 M", "9.46 M", "100 M"), default=["1.06 M", "9.46 M"])
    parser.add_argument("--fragments", nargs="+", type=int, choices=(1, 4), default=[1, 4], help="cost: values of P")
    parser.add_argument(
        "--codecs", nargs="+", default=[""], metavar="UP/DOWN", help="isles codecs; the traffic target is for the last"
    )
    parser.add_argument("--interval", type=int, default=20, help="H: inner steps between two synchronisations")
    parser.add_argument("--warmup", type=int, default=3, help="synchronisations before the measured ones")
    parser.add_argument("--syncs", type=int, default=8, help="measured synchronisations of a run")
    parser.add_argument("--repeats", type=int, default=3, help="cost: runs of each system")
    parser.add_argument("--pace", type=float, default=0.0, help="minimum seconds per inner step; 0 = by model size")
    parser.add_argument("--watch", type=float, default=20.0, help="failures: seconds that the survivor is watched")
    parser.add_argument("--down", type=float, default=5.0, help="failures: seconds until broker and outer come back")
    parser.add_argument("--keep", action="store_true", help="leave records and logs in the scratch folder")
    parser.add_argument("--role", help=argparse.SUPPRESS)
    parser.add_argument("--plan", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.short and not arguments.role:
        arguments.sizes, arguments.warmup, arguments.syncs, arguments.repeats = ["1.06 M"], 1, 2, 1
        arguments.watch, arguments.down = 4.0, 1.0
    return arguments


def _role(name: str) -> Callable[[Plan, Commands], None]:
    """Return a role's entry point, importing only the modules it needs."""
    if name == "isles":
        from benchmarks.peers import with_isles

        return with_isles.learn
    if name.startswith("torchft"):
        from benchmarks.peers import with_torchft

        return with_torchft.learn if name == "torchft" else with_torchft.run_lighthouse
    if name.startswith("hivemind"):
        from benchmarks.peers import with_hivemind

        return with_hivemind.learn if name == "hivemind" else with_hivemind.run_bootstrap_node
    from benchmarks.peers import with_flower

    return with_flower.learn if name == "flower" else with_flower.serve


def run_role(role: str, plan_text: str) -> None:
    """Run one role, then force the process to exit because a peer's threads may never stop."""
    from benchmarks.peers.commands import Commands
    from benchmarks.peers.plan import Plan

    code = 1
    try:
        _role(role)(Plan(**json.loads(plan_text)), Commands())
        code = 0
    except BaseException:
        traceback.print_exc()
        raise
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def main() -> int:
    arguments = parse()
    if arguments.role:
        run_role(arguments.role, arguments.plan)
    announce()
    from benchmarks.peers.cost import compare_costs
    from benchmarks.peers.failures import compare_failures
    from benchmarks.peers.processes import print_versions
    from benchmarks.peers.traffic import compare_traffic

    print_versions()
    comparisons = {"cost": compare_costs, "traffic": compare_traffic, "failures": compare_failures}
    is_reached = True
    scratch = Path(tempfile.mkdtemp(prefix="isles-peers-"))
    try:
        for name, compare in comparisons.items():
            if arguments.only in (None, name):
                is_reached &= compare(arguments, scratch)
    finally:
        if arguments.keep:
            print(f"records and logs are in {scratch}", file=sys.stderr)
        else:
            shutil.rmtree(scratch, ignore_errors=True)
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
