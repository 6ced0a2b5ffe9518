"""Measure what a `Learner` costs a DDP and an FSDP2 loop of two CPU ranks.

    .venv/bin/python -P benchmarks/multi_rank.py [--steps 30] [--pairs 2] [--layers 16] [--width 512]

Throughput: blocks of bare steps alternate with blocks that call `Learner.step`; a block is one sync interval. Each step
is a real forward, backward and optimizer pass, plus a fixed sleep that brings the bare step to 200 ms. The sleep stands
in for a GPU's work, which leaves the host's cores to the broker, the outer and the codec. Target: 0.97.

Memory: the peak resident memory of the second rank while a learner joins, syncs and checkpoints, less that of the bare
loop, in fragments. "In calls" is the largest growth within one call of the learner, which the training's own peak can
hide. This is a separate launch, in which malloc returns freed tensors at once. Needs Linux. Target for both: the anchor
of a shard, five copies of the rank's part of a fragment, and one fragment for a checkpoint's file and its buffer.

Exits with 0 if all targets are met, otherwise 1. Throughput needs an idle machine; on a busy one, use --only memory.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.scale.processes import Watch, broker_and_outer
from isles.ops.processes.child_process import child_environment

FORMS: Final = ("ddp", "fsdp")
MEASURES: Final = ("throughput", "memory")
NUM_RANKS: Final = 2
NUM_FRAGMENTS: Final = 4
STEP_SECONDS: Final = 0.2
THROUGHPUT_MIN: Final = 0.97
WORK_FRAGMENTS_MAX: Final = 5.0
"""A rank's memory for rounds, in copies of its part of a fragment: two decoded payloads, two temporaries and levels."""
BATCH_SIZE: Final = 2


def build(arguments: argparse.Namespace, form: str) -> tuple[Callable[[], None], Any]:
    """Return a bare training step and a learner that is not started."""
    import torch
    from torch import nn
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from isles import Budget, Learner, SyncSettings

    torch.manual_seed(1)
    model: nn.Module = nn.Sequential(*(nn.Linear(arguments.width, arguments.width) for _ in range(arguments.layers)))
    if form == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        mesh = init_device_mesh("cpu", (NUM_RANKS,))
        for module in (*model.children(), model):
            fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)

    def step() -> None:
        model(torch.randn(BATCH_SIZE, arguments.width)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return step, Learner(
        model,
        optimizer,
        broker=arguments.broker,
        learner=f"{form}-{arguments.measure}",
        sync=SyncSettings(preset=arguments.preset, num_fragments=NUM_FRAGMENTS, interval_steps=arguments.steps),
        budget=Budget(rounds=10**6),
        checkpoint_dir=arguments.scratch / form if arguments.measure == "memory" else None,
    )


def timed(*calls: Callable[[], object]) -> float:
    begun = time.perf_counter()
    for call in calls:
        call()
    return time.perf_counter() - begun


def throughput(arguments: argparse.Namespace, step: Callable[[], None], learner: Any) -> dict[str, float]:
    bare = synced = 0.0
    with learner:
        rest = learner.broadcast(max(0.0, STEP_SECONDS - statistics.median(timed(step) for _ in range(5))))
        padded = [lambda: time.sleep(rest), step]
        first = sum(learner.versions.values())
        for _ in range(arguments.pairs):
            bare += timed(*padded * arguments.steps)
            synced += timed(*[*padded, lambda: learner.step(BATCH_SIZE)] * arguments.steps)
        num_steps = arguments.pairs * arguments.steps
        return {
            "bare step ms": 1000 * bare / num_steps,
            "leader ms": 1000 * learner.seconds_blocked / num_steps,
            "versions": sum(learner.versions.values()) - first,
            "throughput": bare / synced,
        }


def resident(call: Callable[[], object]) -> tuple[int, int]:
    """Return the peak resident bytes during a call, and their growth. Library code that it pages in is left out."""

    def read(field: str) -> int:
        return 1024 * int(Path("/proc/self/status").read_text().partition(f"{field}:")[2].split()[0])

    Path("/proc/self/clear_refs").write_text("5")  # resets this process's peak
    before = read("RssAnon")
    call()
    peak = read("VmHWM") - read("RssFile")
    return peak, peak - before


def memory(arguments: argparse.Namespace, step: Callable[[], None], learner: Any) -> dict[str, float]:
    bare = max(resident(step)[0] for _ in range(4))
    calls, steps = [resident(learner.start)], []
    for _ in range(4):
        steps.append(resident(step))
        calls += [resident(lambda: learner.step(BATCH_SIZE)), resident(learner.flush)]
    calls.append(resident(learner.drain))
    learner.close()
    fragment = 4 * arguments.layers * arguments.width * (arguments.width + 1) / NUM_FRAGMENTS
    return {
        "fragment MiB": fragment / 2**20,
        "extra memory": (max(peak for peak, _ in calls + steps) - bare) / fragment,
        "in calls": max(growth for _, growth in calls) / fragment,
    }


def missed_targets(form: str, row: dict[str, float]) -> list[str]:
    missed = []
    if "throughput" in row and row["throughput"] < THROUGHPUT_MIN:
        missed.append(f"throughput is below {THROUGHPUT_MIN}")
    if "fragment MiB" in row:
        kept = NUM_FRAGMENTS / NUM_RANKS if form == "fsdp" else 0  # the anchor of its part
        limits = dict.fromkeys(("extra memory", "in calls"), kept + WORK_FRAGMENTS_MAX / (NUM_RANKS if kept else 1) + 1)
        missed += [f"{column} is above {limit:.2f}" for column, limit in limits.items() if row[column] > limit]
    return missed


def run_rank(arguments: argparse.Namespace) -> None:
    from torch import distributed as dist

    path = arguments.scratch / arguments.measure
    dist.init_process_group("gloo", f"file://{path}", world_size=NUM_RANKS, rank=arguments.rank)
    measure = memory if arguments.measure == "memory" else throughput
    built = {form: build(arguments, form) for form in FORMS}  # both stay alive, so that neither frees memory later
    results = {form: measure(arguments, *built[form]) for form in FORMS}
    if arguments.rank == 1:
        path.with_suffix(".json").write_text(json.dumps(results))
    dist.destroy_process_group()


def launch(measure: str, broker: str, scratch: Path) -> Any:
    environment = child_environment(1) | {"GLOO_SOCKET_IFNAME": "lo"}
    if measure == "memory":
        environment |= {"MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_TRIM_THRESHOLD_": "65536"}
    command = [sys.executable, "-P", *sys.argv, f"--measure={measure}", f"--broker={broker}", f"--scratch={scratch}"]
    with ExitStack() as stack:
        ranks = [subprocess.Popen([*command, f"--rank={rank}"], env=environment) for rank in range(NUM_RANKS)]
        for rank in ranks:
            stack.callback(rank.kill)
        if any(rank.wait() for rank in ranks):
            raise SystemExit("A rank failed; see its message above.")
    return json.loads((scratch / f"{measure}.json").read_text())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=30, help="steps per block and sync interval")
    parser.add_argument("--pairs", type=int, default=2, help="pairs of blocks")
    parser.add_argument("--preset", default="auto", help="sync preset; auto leaves the other settings automatic")
    parser.add_argument("--layers", type=int, default=16)
    parser.add_argument("--width", type=int, default=512)
    parser.add_argument("--only", choices=MEASURES, help="leave out the other measurement")
    for name, kind in {"--rank": int, "--measure": str, "--broker": str, "--scratch": Path}.items():
        parser.add_argument(name, type=kind, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.measure:
        run_rank(arguments)
        return 0
    announce()
    with tempfile.TemporaryDirectory() as name, Watch() as watch, broker_and_outer(Path(name, "run"), watch) as broker:
        rows: dict[str, dict[str, float]] = {form: {} for form in FORMS}
        for measure in [arguments.only] if arguments.only else MEASURES:
            for form, values in launch(measure, broker, Path(name)).items():
                rows[form] |= values
    print(" " * 6 + "".join(f"{column:>14}" for column in rows["ddp"]))
    for form, row in rows.items():
        print(f"{form:<6}" + "".join(f"{value:>14.3g}" for value in row.values()))
    missed = [f"{form}: {text}" for form, row in rows.items() for text in missed_targets(form, row)]
    print("", *(missed or ["All targets are met."]), sep="\n")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
