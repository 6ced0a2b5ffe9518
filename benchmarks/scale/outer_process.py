"""Compare the CPU time, peak memory and restart of a real outer with those of another release, in one run.

    .venv/bin/python -P benchmarks/scale/outer_process.py --baseline OLD/.venv/bin/isles [--shapes 14336x4096 4096x4096]

Each outer has its own broker, and gets the same deltas from four synthetic learners. Each fragment is one matrix, which
the automatic outer step whitens. The two take turns: for every round, for a restart after `kill -9`, which replays all
versions and then writes a checkpoint, and for a second restart, which only loads that. It needs Linux.

Exits with 1 if the two compute different versions.
"""

import argparse
import json
import math
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

import numpy as np

from benchmarks.measure.host import announce
from benchmarks.scale.pool import LearnerPool, expect
from benchmarks.scale.processes import Cost, read_cost, tail, wait_for_address
from benchmarks.scale.synthetic import ASK_SECONDS, Vector, contribution, draw, start_run
from isles.ops.planning.capacity.measure import measure_rates
from isles.ops.processes.child_process import ChildProcess, child_environment, isles_command
from isles.proto.messages import Accepted, AskStatus, Offer, Status
from isles.proto.rules.automatic import WHITENED
from isles.proto.run.features import AUTO_OUTER_STEP
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import SyncSettings

NUM_LEARNERS: Final = 4
FEATURES: Final = (AUTO_OUTER_STEP,)
DELTA_SCALE: Final = 0.02
"""Large enough that whitening begins with the first version."""
WARM_UP_ROUNDS: Final = 2
"""The first version has no momentum, and the second still takes fresh memory."""
WAIT_SECONDS: Final = 900.0
POLL_SECONDS: Final = 0.01
COLUMNS: Final = ("user", "system", "CPU", "wall")


class _Process(ChildProcess):
    def _command(self, arguments: Sequence[str]) -> Sequence[str]:
        return arguments


class Side:
    """One release's outer, with a broker and learners of this one. `stack` ends them."""

    def __init__(self, stack: ExitStack, command: Sequence[str], flags: Sequence[str], manifest: Manifest) -> None:
        self._stack, self._manifest = stack, manifest
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="isles-outer-process-")))
        store = str(self._folder / "store")
        self.broker = self._start("broker", *isles_command("broker", "--store", store, "--port", "0"))
        address = wait_for_address(self._folder, self.broker)
        fixed = ["--id=outer", "--checkpoint-versions=1000", f"--require-learners={NUM_LEARNERS}"]
        self._outer_command = [*command, "outer", "--broker", address, *fixed, *flags]
        self._num_starts = 0
        self.outer: ChildProcess
        self._cost = Cost()
        self.peak_bytes: dict[str, int] = {}
        """The process's peak memory by the end of each phase."""
        self.seconds: dict[str, list[tuple[float, ...]]] = {}
        """Each phase's measurements, in the order of COLUMNS."""
        self.learners = LearnerPool(address, NUM_LEARNERS)
        stack.callback(self.learners.close)
        self.learners.join(ASK_SECONDS)
        start_run(self.learners, manifest, 1, NUM_LEARNERS, features=FEATURES)

    def start_outer(self, phase: str) -> None:
        """Kill any running outer, and measure from its successor's start until that has every state."""
        if self._num_starts:
            self.outer.kill()
            self.outer.wait(WAIT_SECONDS)
        self._num_starts += 1
        self.outer, self._cost = self._start(self._name, *self._outer_command), Cost()
        with self._measuring(phase):
            self._wait(lambda: len(self._events("state.recovered")) >= len(self._manifest.fragments))

    def merge(self, phase: str, number: int, payloads: Sequence[tuple[Any, ...]]) -> None:
        """Measure a round of every fragment. Each payload comes with its learner, fragment and metadata."""
        self.wait_for_learners()
        with self._measuring(phase):
            for learner, fragment, metadata, payload in payloads:
                member = self.learners.members[learner]
                name = ContributionId(member.name, fragment, member.incarnation, number)
                offer = Offer(contribution=metadata.changed(id=name))
                expect(self.learners.ask(member, offer, ASK_SECONDS, payload), Accepted)
            self.wait_for_rounds((number + 1) * len(self._manifest.fragments))

    def wait_for_learners(self) -> None:
        """Wait until all count as live. They are silent between measurements."""
        self._wait(lambda: all(one.is_live for one in self.status().learners))

    def wait_for_rounds(self, count: int) -> None:
        """Wait until the running outer has committed this many versions."""
        self._wait(lambda: len(self._events("round.merged")) >= count)

    def finish_checkpoints(self, phase: str) -> None:
        """Measure the checkpoints that an outer writes after a replay."""
        with self._measuring(phase):
            self._wait(lambda: len(self._events("checkpoint.stored")) >= len(self._manifest.fragments))

    def status(self) -> Status:
        status = self.learners.ask(self.learners.members[0], AskStatus(), ASK_SECONDS)
        assert isinstance(status, Status), status
        return status

    @property
    def _name(self) -> str:
        return f"outer-{self._num_starts}"

    @contextmanager
    def _measuring(self, phase: str) -> Iterator[None]:
        self._sample()
        before, began = self._cost, time.monotonic()
        yield
        self._sample()
        cpu, system = self._cost.cpu_seconds - before.cpu_seconds, self._cost.system_seconds - before.system_seconds
        self.seconds.setdefault(phase, []).append((cpu - system, system, cpu, time.monotonic() - began))
        self.peak_bytes[phase] = self._cost.peak_bytes

    def _sample(self) -> None:
        self._cost = read_cost(self.outer.pid) or self._cost

    def _wait(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while not is_done():
            if time.monotonic() > deadline or self.outer.poll() is not None:
                raise SystemExit(f"the outer stalled or failed: {tail(self._folder, self._name)}")
            self._sample()
            for member in self.learners.members:
                member.steps += 1  # or the broker would take it for stalled
            list(self.learners.poll(POLL_SECONDS))

    def _events(self, event: str) -> list[dict[str, Any]]:
        path = self._folder / f"{self._name}.jsonl"
        lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
        name = json.dumps(event).encode()  # parsing every line would delay the learners' uploads
        return [found for line in lines if name in line and (found := json.loads(line))["event"] == event]

    def _start(self, name: str, *command: str) -> ChildProcess:
        log = ["--log-file", str(self._folder / f"{name}.jsonl"), "--log-level", "debug", "--exit-with-parent"]
        child = _Process([*command, *log], output=self._folder / f"{name}.err", environment=child_environment(1))
        self._stack.callback(child.close)
        self._stack.callback(child.wait, WAIT_SECONDS)
        self._stack.callback(child.kill)
        return child


def payloads_of(noises: Sequence[Vector], number: int) -> list[tuple[Any, ...]]:
    """Encode a round's deltas. Rotating a vector makes an unrelated one faster than drawing it."""
    made = []
    for fragment, noise in enumerate(noises):
        for learner in range(NUM_LEARNERS):
            delta = np.roll(noise, 1009 * (number * NUM_LEARNERS + learner))
            name = ContributionId("unnamed", fragment, "ab" * 8, number)
            made.append((learner, fragment, *contribution(name, number, delta, "step1.5")))
    return made


def report(phase: str, sides: Sequence[Side], num_values: int) -> None:
    for index, column in enumerate(COLUMNS):
        old, new = ([row[index] * 1e8 / num_values for row in side.seconds[phase]] for side in sides)
        ratios = sorted(after / before if before else math.nan for before, after in zip(old, new, strict=True))
        medians = f"{statistics.median(old):>10.2f}{statistics.median(new):>10.2f}{statistics.median(ratios):>8.2f}"
        print(f"{f'{phase}, {column}':<32}{medians} ({ratios[0]:.2f} to {ratios[-1]:.2f})")
    old_peak, new_peak = (side.peak_bytes[phase] / 1e6 for side in sides)
    print(f"{f'{phase}, peak MB':<32}{old_peak:>10.0f}{new_peak:>10.0f}{new_peak / old_peak:>8.2f}\n", flush=True)


def compare(sides: Sequence[Side], manifest: Manifest, num_rounds: int) -> bool:
    """Run and report all phases. Return whether both sides computed the same versions."""
    noises = [
        draw((2, one.fragment_id), np.empty(one.num_values, np.float32), DELTA_SCALE) for one in manifest.fragments
    ]
    for side in sides:
        side.start_outer("first start")
    for number in range(WARM_UP_ROUNDS + num_rounds):
        payloads = payloads_of(noises, number)
        for side in sides[:: -1 if number % 2 else 1]:
            side.merge("warm-up" if number < WARM_UP_ROUNDS else "version", number, payloads)
    heads = [side.status().fragments for side in sides]
    assert all(head.recipe and head.recipe.merge_rule == WHITENED for head in heads[0]), "nothing was whitened"
    old, new = ([(head.parameters_digest, head.optimizer_digest) for head in found] for found in heads)
    print("same digests\n" if old == new else "different digests\n")
    print(f"{'Seconds per 10^8 values, median':<32}{'baseline':>10}{'this':>10}   ratio (range)")
    for phase in ("first start", "warm-up", "version"):
        report(phase, sides, manifest.num_values)
    for side in sides:
        side.start_outer("replay")
        side.finish_checkpoints("checkpoint")
    report("replay", sides, manifest.num_values)
    report("checkpoint", sides, manifest.num_values)
    for side in sides:
        side.start_outer("load")
    report("load", sides, manifest.num_values)
    return old == new


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", help="the command `isles` of the other release; by default this one's")
    parser.add_argument(
        "--shapes",
        nargs="+",
        default=["14336x4096", "4096x4096"],
        help="one matrix, or stack of matrices, per fragment",
    )
    parser.add_argument("--rounds", type=int, default=3, help="measured rounds, after the warm-up")
    parser.add_argument("--on-disk", action="store_true", help="keep the states in the scratch file")
    arguments = parser.parse_args()
    announce()
    shapes = [tuple(map(int, shape.split("x"))) for shape in arguments.shapes]
    specs = [TensorSpec(f"matrix{number}", shape, "float32", "parameter") for number, shape in enumerate(shapes)]
    manifest = Manifest.build(specs, {}, len(specs))
    commands = [[arguments.baseline] if arguments.baseline else isles_command(), isles_command()]
    flags = ["--state-cache-bytes", "0"] if arguments.on_disk else []
    with ExitStack() as stack:
        is_same = compare([Side(stack, command, flags, manifest) for command in commands], manifest, arguments.rounds)
    rates = measure_rates(manifest.num_values // len(specs), SyncSettings())
    planned = (NUM_LEARNERS * rates.contribution + rates.version) / 10
    print(f"The rates of `isles plan --measure` give {planned:.2f} CPU seconds for a version of 10^8 values.")
    return int(not is_same)


if __name__ == "__main__":
    sys.exit(main())
