"""Measure isles on this machine's first GPU, without a download. See README.md in this folder.

    .venv/bin/python -P benchmarks/gpu/run.py [--only PART_OR_CASE...] [--kill] [--output FILE]

ways      Two workers train in each common way of writing a GPU script.
overhead  One worker trains a GPT of 124 M parameters, with and without isles.
fleet     Four workers share the card behind slow links, beside one machine and data parallel.

Exits with 1 if a case fails. No speed is a failure.
"""

import argparse
import json
import os
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.gpu import fleet, overhead, ways
from benchmarks.gpu.jobs import Job, Setup
from benchmarks.gpu.report import GIB, Report
from benchmarks.gpu.sizes import SMALL, Sizes, fit
from benchmarks.measure.host import announce
from isles.ops.launcher.gpus import GPU_VARIABLE, visible_gpus
from isles.proto.runtime.cores import available_cores

PARTS: Final = {"ways": ways.CASES, "overhead": tuple(overhead.CASES), "fleet": (fleet.FLEET,)}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choices = [*PARTS, *ways.CASES, *overhead.CASES]
    parser.add_argument("--only", nargs="+", choices=choices, default=list(PARTS), metavar="NAME", help="%(choices)s")
    parser.add_argument("--kill", action="store_true", help="kill one worker of the fleet once")
    parser.add_argument("--small", action="store_true", help="tiny sizes that test this program, also on a CPU")
    parser.add_argument("--gpu-memory", type=float, metavar="GIB", help="size for this much; default: the card's")
    parser.add_argument("--time-limit", type=float, default=1200, metavar="SECONDS", help="of each part; default: 1200")
    parser.add_argument("--output", type=Path, metavar="FILE", help="write the results as JSON, after each part")
    parser.add_argument("--logs", type=Path, metavar="FOLDER", help="keep each run's logs, summary and history there")
    arguments = parser.parse_args()
    if not (arguments.small or torch.cuda.is_available()):
        parser.error("torch finds no GPU. Run `isles doctor --device cuda`, or pass --small to try this on the CPU.")
    return arguments


def choose_sizes(arguments: argparse.Namespace) -> tuple[str, Sizes]:
    """Return the device's name, and the sizes for it. All later processes see only that GPU."""
    if not torch.cuda.is_available():
        return "CPU", SMALL
    card = torch.cuda.get_device_properties(0)
    if torch.cuda.device_count() > 1:
        os.environ[GPU_VARIABLE] = visible_gpus()[0]
    gib = card.total_memory / GIB
    return f"{card.name}, {gib:.0f} GiB", SMALL if arguments.small else fit(
        arguments.gpu_memory or gib, available_cores()
    )


def run_parts(setup: Setup, arguments: argparse.Namespace, results: dict[str, Any]) -> None:
    """Build the corpus, and if there is room compile the GPTs, beside the ways, whose time is not measured."""
    sizes = setup.sizes
    chosen = {part: [one for one in cases if {part, one} & set(arguments.only)] for part, cases in PARTS.items()}
    shapes = {part: shape for part, shape in (("overhead", sizes.overhead), ("fleet", sizes.fleet)) if chosen[part]}
    measures = {
        "ways": partial(ways.measure, names=chosen["ways"]),
        "overhead": partial(overhead.measure, names=chosen["overhead"]),
        "fleet": partial(fleet.measure, kills=arguments.kill),
    }
    with ExitStack() as stack:
        preparing = []
        if shapes:
            corpus = setup.scratch, sizes.overhead.vocabulary, sizes.corpus_megabytes
            preparing.append(stack.enter_context(Job(setup, "corpus").start("corpus.py", *corpus)))
        for part, shape in shapes.items() if chosen["ways"] and sizes.is_roomy and not sizes.is_small else ():
            preparing.append(stack.enter_context(Job(setup, f"compile-{part}").start_gpt(shape)))
        for part in filter(chosen.get, PARTS):
            report, begun = Report(), time.monotonic()
            deadline = begun + arguments.time_limit
            while part in shapes and preparing:
                with report.attempt((job := preparing.pop()).name):
                    job.finish(deadline)
                    print(job.output.read_text(errors="replace"), end="", flush=True)
            with report.attempt(part):
                measures[part](setup, report, deadline)
            seconds = time.monotonic() - begun
            print(f"\n{report.table()}\n\nThis part took {seconds:.0f} s.\n", flush=True)
            results["parts"][part] = {"rows": report.rows, "failures": report.failures, "seconds": seconds}
            if arguments.output:
                arguments.output.write_text(json.dumps(results, indent=1) + "\n")


def main() -> int:
    arguments = parse_arguments()
    with suppress(FileNotFoundError):  # a rented machine may lack git
        announce()
    device, sizes = choose_sizes(arguments)
    print(f"{device}, torch {torch.__version__}", flush=True)
    results: dict[str, Any] = {"device": device, "torch": torch.__version__, "sizes": asdict(sizes), "parts": {}}
    if arguments.output:
        arguments.output.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="isles-gpu-", ignore_cleanup_errors=True) as scratch:
        run_parts(Setup(sizes, Path(scratch), arguments.logs), arguments, results)
    failures = [name for part in results["parts"].values() for name in part["failures"]]
    print(f"FAILED: {', '.join(failures)}" if failures else "No case failed.")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
