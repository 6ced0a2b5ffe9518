"""Compare the training throughput of isles, DiLoCo and data-parallel training on emulated WAN links.

    .venv/bin/python -P benchmarks/wan/run.py [--learners-each 2 4] [--seed 1] [--short]

Each learner has its own site, and all links have the same rate and round-trip time. The broker and outer share the
first learner's site, so its link carries the traffic of all others. All isles connections are encrypted. The metric is
total items per second, relative to learners that never synchronise.

    data-parallel   Gloo all-reduce of the gradients at every step; overlapping it with the backward pass could save at
                    most the length of one pass
    diloco          blocking Gloo all-reduce of the deltas every H steps
    isles           the settings of --preset, except for H

Exits with 0 if isles reaches 0.95 on the slowest links while data-parallel stays below 0.1, otherwise 1. --short is a
smoke test. Requires Linux and root; see `benchmarks/wan/links.py`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, Self

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.wan.links import Shape, Sites, address, route, unsupported_reason
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.processes.child_process import child_environment, isles_command
from isles.proto.auth.keys import KeyRole

BROKER: Final = f"tcp://{address(0)}:7700"
RATIO_MIN: Final = 0.95
DATA_PARALLEL_RATIO_MAX: Final = 0.1
METHODS: Final = ("data-parallel", "diloco", "isles")
RATES: Final = (1000.0, 100.0, 20.0)
ROUND_TRIPS: Final = (20.0, 80.0)
"""Mbit/s and milliseconds."""
PARAMETERS_PER_LAYER: Final = 512 * 512 + 512
WINDOW_SECONDS: Final = 12.0
"""Approximate duration of a data-parallel measurement window, which has at least STEPS_MIN steps."""
STEPS_MIN: Final = 6
ANSWER_SECONDS: Final = 600.0
START_SECONDS: Final = 60.0
STOP_SECONDS: Final = 20.0


@dataclass(frozen=True)
class Window:
    """Measurements of one method on one link type."""

    items_per_second: float
    versions: float
    """Mean number of versions that a learner applied."""
    late_fraction: float
    """Fraction of steps whose computation exceeded the pace."""
    megabytes: float
    """Traffic on the links, including warm-up."""
    num_lost: int
    cores_busy: float
    """Busy cores on the whole machine, including unrelated processes."""


class LearnerGroup:
    """The processes of all learners. As a context manager, it starts and stops them."""

    def __init__(self, arguments: argparse.Namespace, sites: Sites, method: str, scratch: Path, broker: str) -> None:
        self._arguments, self._sites, self._method = arguments, sites, method
        self._scratch, self._broker = scratch, broker
        self._learners: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Self:
        try:
            for site in range(len(self._sites.namespaces)):
                self._learners.append(self._start(site))
            for learner in self._learners:
                read_answer(learner)
        except BaseException:
            self._close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    def measure(self, num_steps: int, num_warm_up: int) -> list[dict[str, Any]]:
        """Measure all learners concurrently and return their results."""
        for learner in self._learners:
            assert learner.stdin is not None
            learner.stdin.write(f"measure {num_steps} {num_warm_up}\n")
            learner.stdin.flush()
        return [read_answer(learner) for learner in self._learners]

    def _start(self, site: int) -> subprocess.Popen[str]:
        given = self._arguments
        program = [sys.executable, "-P", __file__, "--role", "learner", "--method", self._method, "--site", str(site)]
        program += ["--learners", str(len(self._sites.namespaces)), "--pace-seconds", str(given.pace_seconds)]
        program += ["--preset", given.preset]
        program += ["--layers", str(given.layers), "--seed", str(given.seed), "--broker", self._broker]
        program += [
            "--interval-steps",
            str(given.interval_steps),
            "--key",
            str(self._scratch / "keys" / f"l{site}.key"),
        ]
        return subprocess.Popen(
            self._sites.command(site, program),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=child_environment(os.cpu_count() or 1) | {"TORCH_CPP_LOG_LEVEL": "ERROR"},
        )

    def _close(self) -> None:
        for learner in self._learners:
            if learner.stdin is not None:
                learner.stdin.close()
        for learner in self._learners:
            end(learner)


def read_answer(learner: subprocess.Popen[str]) -> dict[str, Any]:
    assert learner.stdout is not None
    line = learner.stdout.readline()
    if not line:
        raise SystemExit("a learner's process ended; see its message above")
    found: dict[str, Any] = json.loads(line)
    return found


def end(process: subprocess.Popen[Any]) -> None:
    """Wait for a process that was told to stop, and kill it on timeout."""
    try:
        process.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    if process.stdout is not None:
        process.stdout.close()


@contextmanager
def broker_and_outer(sites: Sites, scratch: Path) -> Iterator[str]:
    """Run the `services`, and yield the broker's address."""
    with services(sites, scratch):
        yield BROKER


@contextmanager
def services(sites: Sites, scratch: Path) -> Iterator[Callable[[float], None]]:
    """Run a broker with keys and an outer at the first site. Yield a function to kill the broker for some seconds."""
    keys = KeyFolder(scratch / "keys")
    roles: dict[str, KeyRole] = {f"l{site}": "worker" for site in range(len(sites.namespaces))}
    for name, role in {**roles, "outer": "outer", "operator": "operator"}.items():
        keys.add(name, role, int(time.time()))
    where, _, port = BROKER.rpartition(":")
    store = ["--store", str(scratch / "store"), "--keys", str(keys.path), "--bind", where, "--port", port]
    children: list[subprocess.Popen[Any]] = []

    def restart_broker(outage_seconds: float) -> None:
        children[0].kill()
        children[0].wait()
        time.sleep(outage_seconds)
        children[0] = _service(sites, "broker", store, errors)

    with (scratch / "services.err").open("ab") as errors:
        try:
            children.append(_service(sites, "broker", store, errors))
            _wait_for(scratch / "store" / "address", children[0])
            own = ["--broker", BROKER, "--key", str(keys.path / "outer.key"), "--scratch-dir", str(scratch)]
            children.append(_service(sites, "outer", own, errors))
            yield restart_broker
            if any(child.poll() is not None for child in children):
                raise SystemExit("the broker or the outer ended early; see its message above")
        except Exception, SystemExit:
            print((scratch / "services.err").read_text()[-4000:], file=sys.stderr)
            raise
        finally:
            for child in reversed(children):
                child.terminate()
                end(child)


def _service(sites: Sites, role: str, own: list[str], errors: IO[bytes]) -> subprocess.Popen[Any]:
    command = sites.command(0, isles_command(role, *own, "--log-level", "warning"))
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=errors, stderr=errors, env=child_environment(2))


def _wait_for(path: Path, broker: subprocess.Popen[Any]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while not path.exists():
        if broker.poll() is not None or time.monotonic() >= deadline:
            raise SystemExit("the broker did not start; see its message above")
        time.sleep(0.05)


# ------------------------------------------------------------------------------------------------------ the experiment


def steps_of(method: str, shape: Shape, arguments: argparse.Namespace, num_learners: int) -> int:
    """Return the steps per measurement window, in whole sync intervals where the method has them."""
    whole: int = arguments.intervals * arguments.interval_steps
    if method != "data-parallel":
        return whole
    bits = 32 * PARAMETERS_PER_LAYER * arguments.layers * 2 * (num_learners - 1) / num_learners
    wait = bits / shape.bits_per_second if shape.bits_per_second else 0.0
    expected: float = arguments.pace_seconds + wait + 2 * num_learners * shape.round_trip_seconds
    return max(STEPS_MIN, min(whole, round(WINDOW_SECONDS / expected)))


def measure(group: LearnerGroup, sites: Sites, shape: Shape, num_steps: int, num_warm_up: int) -> Window:
    """Measure one method on one link type."""
    sites.shape(shape)
    busy, begun = _busy_seconds(), time.monotonic()
    found = group.measure(num_steps, num_warm_up)
    busy, seconds = _busy_seconds() - busy, time.monotonic() - begun
    num_bytes, num_lost = sites.shape(shape)
    return Window(
        items_per_second=sum(one["items"] for one in found) / max(one["seconds"] for one in found),
        versions=sum(one["versions"] for one in found) / len(found),
        late_fraction=max(one["late_fraction"] for one in found),
        megabytes=num_bytes / 1e6,
        num_lost=num_lost,
        cores_busy=busy / seconds,
    )


def _busy_seconds() -> float:
    """Return the CPU time that this machine has used since boot."""
    fields = Path("/proc/stat").read_text(encoding="ascii").split("\n", maxsplit=1)[0].split()[1:]
    user, nice, system, _, _, irq, soft_irq = map(int, fields[:7])
    return (user + nice + system + irq + soft_irq) / os.sysconf("SC_CLK_TCK")


def compare(arguments: argparse.Namespace, num_learners: int, shapes: list[Shape], scratch: Path) -> bool:
    """Print the table for `num_learners` and return whether isles meets its target on the last link type."""
    print(f"\n{num_learners} learners")
    print(
        f"{'link':<20}{'method':<15}{'items/s':>9}{'ratio':>8}{'versions':>10}{'MB':>9}{'lost':>6}{'late':>7}{'cores':>7}"
    )
    warm_up = arguments.interval_steps // 2
    ratios: dict[str, float] = {}
    with Sites(num_learners) as sites:
        with LearnerGroup(arguments, sites, "alone", scratch, "") as group:
            alone = measure(group, sites, Shape(), steps_of("alone", Shape(), arguments, num_learners), warm_up)
        _print_row("none", "alone", alone, 1.0)
        for method in METHODS:
            with _start_group(arguments, sites, method, scratch) as group:
                for shape in [Shape(), *shapes]:
                    num_steps = steps_of(method, shape, arguments, num_learners)
                    window = measure(group, sites, shape, num_steps, warm_up if method != "data-parallel" else 1)
                    ratios[method] = window.items_per_second / alone.items_per_second
                    _print_row(str(shape), method, window, ratios[method])
    is_reached = ratios["isles"] >= RATIO_MIN and ratios["data-parallel"] < DATA_PARALLEL_RATIO_MAX
    print(
        f"{shapes[-1]}: isles keeps {ratios['isles']:.3f} (target: {RATIO_MIN}), diloco {ratios['diloco']:.3f}, "
        f"data-parallel {ratios['data-parallel']:.3f} (to be under {DATA_PARALLEL_RATIO_MAX})",
        flush=True,
    )
    return is_reached


@contextmanager
def _start_group(arguments: argparse.Namespace, sites: Sites, method: str, scratch: Path) -> Iterator[LearnerGroup]:
    if method != "isles":
        with LearnerGroup(arguments, sites, method, scratch, "") as group:
            yield group
        return
    own = scratch / f"isles-{len(sites.namespaces)}"
    own.mkdir()
    with broker_and_outer(sites, own) as broker, LearnerGroup(arguments, sites, method, own, broker) as group:
        yield group


def _print_row(link: str, method: str, window: Window, ratio: float) -> None:
    print(
        f"{link:<20}{method:<15}{window.items_per_second:>9.1f}{ratio:>8.3f}{window.versions:>10.1f}"
        f"{window.megabytes:>9.1f}{window.num_lost:>6}{window.late_fraction:>7.1%}{window.cores_busy:>7.2f}",
        flush=True,
    )


# ----------------------------------------------------------------------------------------------------------------------


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="seed for the initial parameters and the data")
    parser.add_argument("--learners-each", type=int, nargs="+", default=[2, 4], help="learner counts, one table each")
    parser.add_argument("--layers", type=int, default=4, help="square layers of the model, 262,656 parameters each")
    parser.add_argument("--pace-seconds", type=float, default=0.1, help="length of an inner step")
    parser.add_argument("--interval-steps", type=int, default=48, help="sync interval H for diloco and isles")
    parser.add_argument("--intervals", type=int, default=2, help="intervals that are measured on each link")
    parser.add_argument("--preset", default="auto", help="sync preset; auto leaves the other settings automatic")
    parser.add_argument("--short", action="store_true", help="smoke test: two learners, few steps")
    parser.add_argument("--role", choices=("link", "learner"), help=argparse.SUPPRESS)
    parser.add_argument("--namespaces", nargs="+", default=[], help=argparse.SUPPRESS)
    parser.add_argument("--method", default="alone", help=argparse.SUPPRESS)
    parser.add_argument("--site", type=int, default=0, help=argparse.SUPPRESS)
    parser.add_argument("--learners", type=int, default=1, help=argparse.SUPPRESS)
    parser.add_argument("--broker", default="", help=argparse.SUPPRESS)
    parser.add_argument("--key", default="", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.short and not arguments.role:
        arguments.learners_each, arguments.interval_steps, arguments.intervals = [2], 8, 2
    return arguments


def main() -> int:
    arguments = parse()
    if arguments.role == "link":
        route(arguments.namespaces)
        return 0
    if arguments.role == "learner":
        from benchmarks.wan.learner import serve

        serve(arguments)
        return 0
    announce()
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if arguments.short else 2
    shapes = [Shape(1e6 * rate, round_trip / 1000) for rate in RATES for round_trip in ROUND_TRIPS]
    shapes = shapes[-1:] if arguments.short else shapes
    size = PARAMETERS_PER_LAYER * arguments.layers
    print(
        f"{size} parameters, inner steps of {arguments.pace_seconds:g} s, H = {arguments.interval_steps}, seed "
        f"{arguments.seed}"
    )
    is_reached = True
    with tempfile.TemporaryDirectory(prefix="isles-wan-") as scratch:
        for num_learners in arguments.learners_each:
            is_reached &= compare(arguments, num_learners, shapes, Path(scratch))
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
