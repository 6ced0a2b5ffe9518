"""Measure one sync cycle of a large model: every fragment gets a version, which a real learner applies.

The broker and outer are normal processes; `roles.py` defines the others. The quorum is the default, so a
contribution that misses the grace window gets a round of its own, and the outer checkpoints only while it stops. The
cycle runs from the first OFFER until the learner applies the last version. `isles export` follows.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.scale.processes import GIB, Watch, broker_and_outer, folder_bytes, tail
from isles.ops.processes.child_process import ChildProcess, child_environment

MEMORY_BYTES_PER_PARAMETER: Final = 17
"""Memory for all processes: the learner's parameters and anchors, and the outer's and system's caches."""
MEMORY_BYTES_BASE: Final = 1 << 30
DISK_BYTES_PER_PARAMETER: Final = 32
"""Version 0, eight payloads, a checkpoint, and the outer's scratch file."""
POLL_INTERVAL_SECONDS: Final = 0.05
"""Interval between checks for whether the learner has joined."""


@dataclass
class Cycle:
    """Measurements of one cycle."""

    contributions: int
    seconds: dict[str, float] = field(default_factory=dict)
    watch: Watch = field(default_factory=Watch)
    payload_bytes: int = 0
    update_bytes: int = 0
    store_bytes: int = 0
    metrics: dict[str, Any] = field(default_factory=dict)


# ------------------------------------------------------------------------------------------------------- the experiment


def run_cycle(arguments: argparse.Namespace, contributions: int, scratch: Path) -> Cycle:
    """Run one cycle with a new broker and outer, and `contributions` per fragment."""
    folder = scratch / f"cycle-{contributions}"
    cycle = Cycle(contributions)
    with cycle.watch as watch, broker_and_outer(folder, watch, outer=arguments.outer_flags) as address:
        common = _command(arguments, address, contributions, folder)
        cycle.seconds["initialise"] = _result(_start("initialise", common, watch), arguments)["seconds"]
        learner = _start("learner", common, watch)
        try:
            _wait_for_join(folder, learner, arguments)
            contributors = _result(_start("contributors", common, watch), arguments)
            followed = _result(learner, arguments)
        finally:
            learner.kill()
            learner.wait()
        cycle.seconds["export"] = _export(address, folder, watch, arguments.timeout_seconds)
        watch.sample()
        cycle.store_bytes = folder_bytes(folder / "store")
    _fill(cycle, contributors, followed, folder)
    return cycle


def _export(address: str, folder: Path, watch: Watch, timeout_seconds: float) -> float:
    begun = time.monotonic()
    command = ["export", "--broker", address, "--output", str(folder / "export"), "--shard-bytes", "1e9"]
    child = ChildProcess(command, output=folder / "export.err", environment=child_environment(2))
    watch.add("export", child.pid)
    child.wait(timeout_seconds)
    code = child.poll()
    child.close()
    if code != 0:
        raise SystemExit(f"the export failed: {tail(folder, 'export')}")
    return time.monotonic() - begun


def _fill(cycle: Cycle, contributors: dict[str, Any], followed: dict[str, Any], folder: Path) -> None:
    first = contributors["first_unix"]
    cycle.seconds["join"] = followed["join_seconds"]
    cycle.seconds |= contributors["seconds"]
    cycle.seconds["cycle"] = followed["applied_unix"] - first
    cycle.seconds["after the last offer"] = followed["applied_unix"] - contributors["accepted_unix"]
    cycle.payload_bytes, cycle.update_bytes = contributors["payload_bytes"], contributors["update_bytes"]
    cycle.metrics = followed | read_latencies(folder)
    lines = [json.loads(line) for path in folder.glob("*.jsonl") for line in path.read_bytes().splitlines()]
    cycle.metrics["checkpoints"] = sum(line["event"] == "version.checkpointed" for line in lines)
    cycle.metrics["warnings"] = dict(Counter(line["event"] for line in lines if line["level"] in ("warning", "error")))


def read_latencies(folder: Path) -> dict[str, float]:
    """Read the seconds from last acceptance to commit, and from commit to application, from the logs."""
    accepted: dict[int, float] = {}
    committed: dict[int, float] = {}
    applied: dict[int, float] = {}
    for line in (folder / "broker.jsonl").read_text(encoding="utf-8").splitlines():
        fields = json.loads(line)
        if fields["event"] == "contribution.accepted":
            accepted[fields["fragment"]] = _unix(fields)
        elif fields["event"] == "round.committed":
            committed[fields["fragment"]] = _unix(fields)
    for line in (folder / "learner.jsonl").read_text(encoding="utf-8").splitlines():
        fields = json.loads(line)
        if fields["event"] == "version.applied" and fields["version"] >= 1:
            applied[fields["fragment"]] = _unix(fields)
    found = {}
    for name, early, late in (("commit", accepted, committed), ("apply", committed, applied)):
        spans = [late[fragment] - early[fragment] for fragment in early.keys() & late.keys()]
        if spans:
            found[f"{name}_seconds_p50"], found[f"{name}_seconds_max"] = float(np.median(spans)), max(spans)
    return found


def _unix(fields: dict[str, Any]) -> float:
    return datetime.fromisoformat(fields["timestamp"]).timestamp()


def _command(arguments: argparse.Namespace, address: str, contributions: int, folder: Path) -> list[str]:
    return [
        "--broker", address, "--folder", str(folder), "--contributions", str(contributions),
        "--size", str(arguments.size), "--fragments", str(arguments.fragments), "--seed", str(arguments.seed),
        "--timeout-seconds", str(arguments.timeout_seconds), "--preset", arguments.preset,
    ]  # fmt: skip


def _start(role: str, common: list[str], watch: Watch) -> subprocess.Popen[str]:
    command = [sys.executable, "-P", str(Path(__file__).with_name("run.py")), "--role", role, *common]
    child = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=child_environment(2))
    watch.add(role, child.pid)
    return child


def _result(child: subprocess.Popen[str], arguments: argparse.Namespace) -> dict[str, Any]:
    try:
        output, _ = child.communicate(timeout=2 * arguments.timeout_seconds)
    except subprocess.TimeoutExpired as error:
        child.kill()
        raise SystemExit(f"a process of the benchmark took over {2 * arguments.timeout_seconds:g} s") from error
    if child.returncode != 0:
        raise SystemExit(f"a process of the benchmark ended with {child.returncode}; see its message above")
    found: dict[str, Any] = json.loads(output)
    return found


def _wait_for_join(folder: Path, learner: subprocess.Popen[str], arguments: argparse.Namespace) -> None:
    deadline = time.monotonic() + arguments.timeout_seconds
    while not (folder / "joined").exists():
        if learner.poll() is not None:
            raise SystemExit(f"the learner ended with {learner.returncode}; see its message above")
        if time.monotonic() >= deadline:
            raise SystemExit(f"the learner had not joined after {arguments.timeout_seconds:g} s")
        time.sleep(POLL_INTERVAL_SECONDS)


def check_resources(arguments: argparse.Namespace, scratch: Path) -> None:
    """Exit with an error if this machine has too little memory or disk space for the model."""
    memory_needed = MEMORY_BYTES_PER_PARAMETER * arguments.size + MEMORY_BYTES_BASE
    available = os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    with suppress(OSError, StopIteration):
        lines = Path("/proc/meminfo").read_text(encoding="ascii").splitlines()
        available = 1024 * int(next(line.split()[1] for line in lines if line.startswith("MemAvailable")))
    if available < memory_needed:
        raise SystemExit(
            f"{arguments.size} parameters take about {memory_needed / GIB:.1f} GiB of memory, this machine has "
            f"{available / GIB:.1f} GiB available: give --size a smaller number"
        )
    disk_needed = DISK_BYTES_PER_PARAMETER * arguments.size
    if shutil.disk_usage(scratch).free < disk_needed:
        raise SystemExit(
            f"{arguments.size} parameters take about {disk_needed / GIB:.1f} GiB in {scratch}: name a folder on a "
            "larger disk with --scratch"
        )


def compare_cycles(arguments: argparse.Namespace, scratch: Path) -> bool:
    """Run a cycle per contribution count, print the table and return whether the memory target is met."""
    check_resources(arguments, scratch)
    cycles = []
    for contributions in arguments.contributions_each:
        cycles.append(run_cycle(arguments, contributions, scratch))
        if not arguments.keep:
            shutil.rmtree(scratch / f"cycle-{contributions}", ignore_errors=True)
    num_values, num_fragments = cycles[0].metrics["parameters"], cycles[0].metrics["fragments"]
    print(f"\nmodel: {num_values} parameters in {num_fragments} fragments, seed {arguments.seed}")
    _print_rows(cycles)
    print("warnings:", *(cycle.metrics["warnings"] or "none" for cycle in cycles))
    peak = max(cost.peak_bytes for cycle in cycles for cost in cycle.watch.costs.values())
    print(f"largest process: {peak / GIB:.2f} GiB (target: {arguments.memory_gib:g})")
    return bool(peak <= arguments.memory_gib * GIB)


def _print_rows(cycles: list[Cycle]) -> None:
    def row(name: str, values: list[str]) -> None:
        print(f"{name:<44}" + "".join(f"{value:>12}" for value in values))

    row("contributions to each fragment", [str(cycle.contributions) for cycle in cycles])
    for name in ("rounds", "checkpoints"):
        row(name, [str(cycle.metrics[name]) for cycle in cycles])
    for name in ("initialise", "join", "cycle", "after the last offer", "export"):
        row(f"wall seconds: {name}", [f"{cycle.seconds[name]:.1f}" for cycle in cycles])
    for name in ("generate", "encode", "send"):
        row(f"wall seconds, sum: {name}", [f"{cycle.seconds[name]:.1f}" for cycle in cycles])
    for name in ("commit_seconds_p50", "commit_seconds_max", "apply_seconds_p50", "apply_seconds_max"):
        row(name.replace("_", " "), [f"{cycle.metrics.get(name, float('nan')):.2f}" for cycle in cycles])
    row("seconds in step()", [f"{cycle.metrics['blocked_seconds']:.1f}" for cycle in cycles])
    row("MB up", [f"{cycle.payload_bytes / 1e6:.0f}" for cycle in cycles])
    row("MB of updates", [f"{cycle.update_bytes / 1e6:.0f}" for cycle in cycles])
    row("MB in the store", [f"{cycle.store_bytes / 1e6:.0f}" for cycle in cycles])
    for role in ("broker", "outer", "learner", "contributors", "initialise", "export"):
        row(f"peak GiB: {role}", [f"{cycle.watch.costs[role].peak_bytes / GIB:.2f}" for cycle in cycles])
        row(f"CPU seconds: {role}", [f"{cycle.watch.costs[role].cpu_seconds:.1f}" for cycle in cycles])
    row("peak GiB: all at one time", [f"{cycle.watch.total_peak_bytes / GIB:.2f}" for cycle in cycles])
    row("largest |live - version| after rebase", [f"{cycle.metrics['difference']:.1e}" for cycle in cycles])
