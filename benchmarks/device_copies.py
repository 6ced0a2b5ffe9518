"""Count a learner's device memory and the bytes that each thread copies.

    .venv/bin/python -P benchmarks/device_copies.py [--fragments 8] [--interval-steps 16] [--short]

A `Learner` trains on the tests' fake device, with a real broker and outer and without checkpoints. A pause stands in
for the forward and backward passes. The fake device counts bytes; it says nothing about a GPU's speed, for which there
is `isles doctor --device cuda`.

    training, background   bytes per parameter and sync interval that these threads move between host and device
    pinned                 the fraction of them that goes through the pool of pinned buffers
    device memory          the peak beyond model and gradients, in float32 copies of the largest fragment

Exits with 1 if device memory exceeds two fragments. --short is a smoke test.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]  # neither `benchmarks` nor `support` is an installed package

FRAGMENTS_MAX: Final = 2.0
TENSORS_PER_FRAGMENT: Final = 4
WIDTH: Final = 128
STEP_SECONDS: Final = 0.05
RUN_SECONDS_MAX: Final = 300.0


def train(arguments: argparse.Namespace) -> None:
    """Run the measured process."""
    import torch

    from isles import Budget, Learner, SyncSettings

    broker, dtype, path = arguments.train
    fake = importlib.import_module("support.fake_device")
    fake.register()
    fake.enable_streams()
    os.environ["ISLES_WORKER__DEVICE_COPIES"] = path
    torch.set_num_threads(1)
    values = torch.randn(TENSORS_PER_FRAGMENT * arguments.fragments, WIDTH, WIDTH)
    model = torch.nn.ParameterList(one.to(fake.DEVICE, getattr(torch, dtype)) for one in values)
    for parameter in model:
        parameter.grad = torch.randn(WIDTH, WIDTH).to(parameter)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
    sync = SyncSettings(
        preset=arguments.preset, num_fragments=arguments.fragments, interval_steps=arguments.interval_steps
    )
    usage = fake.usage
    before = usage.peak = usage.allocated
    budget, num_versions = Budget(rounds=10**6), 0
    with Learner(model, optimizer, broker=broker, learner="one", sync=sync, budget=budget) as learner:
        for goal in (1, 1 + arguments.intervals):  # the first interval is a warm-up
            usage.moved.clear()
            usage.pageable, num_versions = 0, sum(learner.versions.values())
            while min(learner.versions.values()) < goal:
                time.sleep(STEP_SECONDS)
                optimizer.step()
                learner.step(tokens=1)
        fragment = values.numel() / arguments.fragments
        synced = fragment * (sum(learner.versions.values()) - num_versions)
        training, total = usage.moved["MainThread"], usage.moved.total()
        row = [training / synced, (total - training) / synced, 1 - usage.pageable / total]
    print(json.dumps([*row, (usage.peak - before) / (4 * fragment)]))


def compare(arguments: argparse.Namespace, scratch: Path) -> bool:
    from benchmarks.scale.processes import Watch, broker_and_outer

    print(f"P = {arguments.fragments}, H = {arguments.interval_steps}\n")
    print(f"{'dtype':<10}{'path':<10}{'training':>10}{'background':>12}{'pinned':>8}{'device memory':>15}")
    is_reached = True
    for dtype in ("bfloat16",) if arguments.short else ("float32", "bfloat16"):
        for path in ("async",) if arguments.short else ("blocking", "async"):
            with Watch() as watch, broker_and_outer(scratch / f"{dtype}-{path}", watch) as broker:
                command = [sys.executable, "-P", __file__, *sys.argv[1:], "--train", broker, dtype, path]
                output = subprocess.check_output(command, timeout=RUN_SECONDS_MAX)
            training, background, pinned, memory = json.loads(output)
            print(f"{dtype:<10}{path:<10}{training:>10.1f}{background:>12.1f}{pinned:>8.0%}{memory:>15.2f}", flush=True)
            is_reached &= round(memory, 2) <= FRAGMENTS_MAX
    print(f"\nat most {FRAGMENTS_MAX:g} fragments: {'reached' if is_reached else 'missed'}")
    return is_reached


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fragments", type=int, default=8, help="P, all of one size")
    parser.add_argument("--interval-steps", type=int, default=16, help="H")
    parser.add_argument("--intervals", type=int, default=4, help="sync intervals to count")
    parser.add_argument("--preset", default="auto", help="sync preset; auto leaves the other settings automatic")
    parser.add_argument("--short", action="store_true", help="smoke test: one row")
    parser.add_argument("--train", nargs=3, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.train:
        train(arguments)
        return 0
    with tempfile.TemporaryDirectory(prefix="isles-device-") as scratch:
        return 0 if compare(arguments, Path(scratch)) else 1


if __name__ == "__main__":
    sys.exit(main())
