"""Compare `isles plan` with a run that has no sync settings, on the shapes of Qwen2.5-0.5B.

    .venv/bin/python -P benchmarks/scale/defaults.py [--shrink N] [--short]

A real broker and a real outer serve two learners with synthetic, padded steps, over links with a round trip of 80 ms.
The second learner joins late. Then the outer is killed, and its successor is stopped in order. The outer is pinned to
half of the cores, and the other processes to the rest. The plan gets this machine's rates, and the numbers of
versions that were really caught up on or merged meanwhile. It needs Linux, and about 20 GiB of memory at the full size.

Exits with 0 if every prediction is within a factor of 1.5, otherwise 1. A version and H may also reach the plan's slow
case. A short run is not judged.
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

import torch

from benchmarks.measure.host import announce
from benchmarks.scale.processes import wait_for_address
from isles import Budget, Learner
from isles.ops.chaos.proxy import PIECE_BYTES, PIECES_MAX, Network
from isles.ops.chaos.scheduler import LinkShape
from isles.ops.planning.capacity import model as planning
from isles.ops.planning.capacity.forecast import forecast
from isles.ops.planning.capacity.measure import measure_rates
from isles.ops.planning.capacity.settings import PlanSettings
from isles.ops.processes.child_process import ChildProcess, child_environment, isles_command
from isles.proto.rules.sizing import STATE_PARTS, ModelSize, split_model
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.cores import available_cores
from isles.proto.transport.address import Address
from isles.workers.learner.tensors.inspection import describe

ROUND_TRIP_SECONDS: Final = 0.08
LINK_GBIT: Final = 8e-9 * PIECE_BYTES * PIECES_MAX / (ROUND_TRIP_SECONDS / 2)
"""The rate that the proxy's buffer allows."""
WAIT_SECONDS: Final = 1800.0
FACTOR_MAX: Final = 1.5
SITES: Final = ("first", "late")
SETTLED_VERSION: Final = 4
"""H follows the median of a learner's last three costs for each fragment, and the first ones include fresh memory."""
NOISE_VALUES: Final = 1 << 22
"""A step moves this many values of each tensor at a time, by the same noise. It exceeds zstd's window."""


def build_model(shrink: int, device: str = "cpu") -> torch.nn.ParameterList:
    """Return the matrices of the model, with every dimension divided by `shrink`."""
    vocabulary, width, inner, keys = (size // shrink for size in (151_936, 896, 4864, 128))
    layer = [*2 * [(width, width), (keys, width), (inner, width)], (width, inner)]
    shapes = [(vocabulary, width), *24 * layer]
    return torch.nn.ParameterList(torch.empty(shape, device=device).normal_(std=0.02) for shape in shapes)


class Site:
    """A learner whose weights drift in a random direction of their own."""

    def __init__(self, name: str, address: Address, shrink: int) -> None:
        self._model = build_model(shrink)
        self._noise = torch.randn(NOISE_VALUES) / 500
        optimizer = torch.optim.SGD(self._model.parameters(), lr=0.1)
        self.learner = Learner(self._model, optimizer, broker=str(address), learner=name, budget=Budget(tokens=10**9))

    def join(self) -> float:
        """Return the seconds that it took."""
        begun = time.monotonic()
        self.learner.start()
        return time.monotonic() - begun

    def step(self) -> None:
        for parameter in self._model:
            for part in parameter.detach().view(-1).split(NOISE_VALUES):
                part.add_(self._noise[: len(part)])
        self.learner.step(tokens=1)


class Experiment:
    """The processes of one run. `stack` ends them."""

    def __init__(self, stack: ExitStack, plan: PlanSettings, shrink: int, folder: Path | None) -> None:
        self._stack, self._plan, self._shrink = stack, plan, shrink
        self._folder = folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="isles-defaults-")))
        self._folder.mkdir(exist_ok=folder is None)
        cores = sorted(os.sched_getaffinity(0))
        self._outer_cores, self._other_cores = cores[-plan.cores_per_outer :], cores[: -plan.cores_per_outer] or cores
        for thread in Path("/proc/self/task").iterdir():
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), self._other_cores)
        torch.set_num_threads(len(self._other_cores))
        broker = self._start("broker", "broker", "--store", str(self._folder / "store"), "--port", "0")
        self._address = wait_for_address(self._folder, broker)
        self._network = Network(Address.parse(self._address), SITES)
        self._network.start()
        stack.callback(self._network.close)
        self._outer = self._start_outer("outer")
        self._sites: list[Site] = []
        self._step_at = 0.0

    def join(self) -> tuple[float, float]:
        """Start the run, and add a learner after its first round. Return the planned and the measured seconds."""
        self._add_site(SITES[0])
        self._train_until(lambda: bool(self._events("broker", "round.committed")))
        seconds = self._add_site(SITES[1])
        num_versions = statistics.mean(self._sites[1].learner.versions.values())
        return planning.join_seconds(self._plan, num_versions), seconds

    def train(self) -> tuple[float, float]:
        """Train until every fragment has a version of both learners, and compare the time of these versions."""
        self._train_until(lambda: len(self._full_rounds()) == self._plan.num_fragments)
        opened = {(line["fragment"], line["version"] + 1): line for line in self._events("outer", "round.opened")}
        busy = covered = 0.0
        for start, end in sorted(
            (_unix(opened[fragment, line["version"]]) + line["waited_seconds"], _unix(line))
            for fragment, line in self._full_rounds().items()
        ):
            busy += max(0.0, end - max(start, covered))
            covered = max(covered, end)
        return planning.merge_seconds(self._plan), busy

    def settle(self) -> tuple[float, float]:
        """Train until the start no longer counts in the costs. Return the planned and the chosen H."""

        def is_settled() -> bool:
            versions = [line["version"] for line in self._events("broker", "round.committed")]
            return versions.count(SETTLED_VERSION) == self._plan.num_fragments

        self._train_until(is_settled)
        command = isles_command("status", "--broker", self._address, "--json")
        sync = json.loads(subprocess.check_output(command, timeout=WAIT_SECONDS))["sync"]
        planned = forecast(self._plan, 0.0)
        print(f"H is set by {sync['interval_limit']}; planned: {planned.interval_limit}")
        return planned.interval_steps, sync["interval_steps"]

    def restart(self, *, is_orderly: bool) -> tuple[float, float]:
        """End the outer. Return the planned and the measured seconds from its successor's lease to its last state."""
        name = "after-stop" if is_orderly else "after-kill"
        os.kill(self._outer.pid, signal.SIGTERM if is_orderly else signal.SIGKILL)
        self._outer.wait(WAIT_SECONDS)
        self._outer = self._start_outer(name)
        self._train_until(lambda: len(self._events(name, "state.recovered")) >= self._plan.num_fragments)
        lines = self._events(name, "state.recovered")
        num_versions = statistics.mean(line["num_versions"] for line in lines)
        num_parts = statistics.mean(STATE_PARTS if line["checkpoint"] else 1 for line in lines)
        seconds = _unix(lines[-1]) - min(_unix(line) - line["seconds"] for line in lines)
        # New rounds of the recovered fragments take turns with the other fragments' recoveries.
        num_merged = sum(_unix(line) <= _unix(lines[-1]) for line in self._events(name, "round.merged"))
        num_new = num_merged / self._plan.num_fragments
        print(f"{name}: loaded {num_parts:.1f} vectors and replayed {num_versions:.1f} versions per fragment")
        alone = planning.restart_seconds(self._plan, num_versions, num_parts)
        print(f"  meanwhile it merged {num_new:.2f} new versions per fragment; planned without them: {alone:.1f} s")
        return planning.restart_seconds(self._plan, num_versions + num_new, num_parts), seconds

    def _add_site(self, name: str) -> float:
        self._network.shape(name, LinkShape(delay_seconds=ROUND_TRIP_SECONDS / 2))
        site = Site(name, self._network.addresses[name], self._shrink)
        self._stack.callback(site.learner.close)
        with ThreadPoolExecutor(1) as pool:
            joining = pool.submit(site.join)
            self._train_until(joining.done)
        self._sites.append(site)
        return joining.result()

    def _train_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while not is_done():
            time.sleep(max(0.0, self._step_at - time.monotonic()))  # before the step, so that a first one is padded too
            self._step_at = time.monotonic() + self._plan.step_seconds
            if self._step_at > deadline or self._outer.poll() is not None:
                raise SystemExit(f"the run stalled (the outer's exit code: {self._outer.poll()}). Try --shrink 2.")
            for site in self._sites:
                site.step()

    def _start_outer(self, name: str) -> ChildProcess:
        os.sched_setaffinity(0, self._outer_cores)  # the child inherits this thread's cores
        try:
            return self._start(name, "outer", "--broker", self._address)
        finally:
            os.sched_setaffinity(0, self._other_cores)

    def _start(self, name: str, *arguments: str) -> ChildProcess:
        log = ["--log-file", str(self._folder / f"{name}.jsonl"), "--log-level", "debug", "--exit-with-parent"]
        child = ChildProcess([*arguments, *log], output=self._folder / f"{name}.err", environment=child_environment(1))
        self._stack.callback(child.close)
        self._stack.callback(child.wait, WAIT_SECONDS)
        self._stack.callback(child.kill)
        return child

    def _full_rounds(self) -> dict[int, dict[str, Any]]:
        lines = self._events("outer", "round.merged")
        return {line["fragment"]: line for line in lines if line["participants"] == len(SITES)}

    def _events(self, name: str, event: str) -> list[dict[str, Any]]:
        path = self._folder / f"{name}.jsonl"
        lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
        return [line for line in map(json.loads, lines) if line["event"] == event]


def _unix(line: dict[str, Any]) -> float:
    return datetime.fromisoformat(line["timestamp"]).timestamp()


def make_plan(shrink: int, step_seconds: float) -> PlanSettings:
    """Plan for this machine. Its learners train on the CPU, so their coding counts as overhead."""
    tensors, sync = describe(build_model(shrink, "meta"), allow_meta=True), SyncSettings()
    manifest = split_model(tensors.specs, tensors.aliases, sync)
    size, count = ModelSize.of(manifest), manifest.num_parameter_fragments
    rates = measure_rates(size.num_values // count, sync)
    return PlanSettings(
        parameters=size.num_values,
        largest_fragment=size.largest_values,
        num_fragments=count,
        rates=rates.on_cpu,
        sites=len(SITES),
        step_seconds=step_seconds,
        up_gbit=LINK_GBIT,
        down_gbit=LINK_GBIT,
        round_trip_seconds=ROUND_TRIP_SECONDS,
        cores_per_outer=max(1, available_cores() // 2),
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shrink", type=int, choices=(1, 2, 4, 8, 16), default=1, help="divisor of every dimension")
    parser.add_argument("--keep", type=Path, help="a new folder in which to keep the store and the logs")
    parser.add_argument("--short", action="store_true", help="smoke test: the smallest model")
    arguments = parser.parse_args()
    shrink = 16 if arguments.short else arguments.shrink
    announce()
    plan = make_plan(shrink, step_seconds=4 / shrink)
    print(f"{plan.parameters} parameters in {plan.num_fragments} fragments; rates: {plan.rates}", flush=True)
    with ExitStack() as stack:
        experiment = Experiment(stack, plan, shrink, arguments.keep)
        rows = {"join, s": experiment.join(), "version, s": experiment.train()}
        rows["restart after a kill, s"] = experiment.restart(is_orderly=False)
        rows["restart after a stop, s"] = experiment.restart(is_orderly=True)
        rows["H"] = experiment.settle()
        print(f"{'':<24}{'planned':>10}{'measured':>10}{'ratio':>8}")
        for name, (planned, measured) in rows.items():
            print(f"{name:<24}{planned:>10.1f}{measured:>10.1f}{measured / planned:>8.2f}", flush=True)
    slow = {"version, s": planning.merge_seconds(plan.slow_case), "H": forecast(plan.slow_case, 0.0).interval_steps}
    print("the slow case:", "; ".join(f"{name}: {value:.1f}" for name, value in slow.items()))
    is_reached = all(
        planned / FACTOR_MAX <= measured <= max(FACTOR_MAX * planned, slow.get(name, 0))
        for name, (planned, measured) in rows.items()
    )
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
