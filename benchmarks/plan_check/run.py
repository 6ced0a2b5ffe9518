"""Compare what `isles plan` predicts with the real run, and with one machine.

    .venv/bin/python -P benchmarks/plan_check/run.py --json FILE [CASE...]

Each case runs `isles plan`, then `isles up` with the same flags, and then the script without isles. A host is this
machine behind an emulated link. Sleep pads the steps, as if each worker had a GPU, unless the case shares the cores.

One machine trains whole runs of several lengths, at the script's rate, and its steps for the fleet's loss are
interpolated. The *speed-up* is their time over the fleet's, from the loaded models to the final weights.

Each stage is saved as it ends, and saved ones are skipped. Exits with 1 if a verdict is wrong, or a fleet's time is off
by more than 15 %.
"""

import argparse
import json
import math
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce, commit
from benchmarks.measure.limits import Limit, exit_code
from isles.ops.planning.payoff.estimate import TOO_CLOSE
from isles.ops.processes.child_process import isles_command

FOLDER: Final = Path(__file__).resolve().parent
TIME_ERROR_MAX: Final = 0.15
STAGE_SECONDS_MAX: Final = 600.0
LENGTHS: Final = (1 / 16, 1 / 8, 1 / 4, 1 / 2, 1, 2)
"""One machine's runs, as shares of the budget."""
TIMED_STEPS: Final = 100


@dataclass(frozen=True)
class Case:
    step_seconds: Sequence[float]
    """For each worker; 0 leaves its steps unpadded."""
    steps: int
    link: tuple[float, float] | None = None
    """The hosts' Mbit/s and round trip in milliseconds, or None for local workers."""
    width: int = 128
    batch_size: int = 32
    epochs: int = 0


USED_TO_BUILD: Final = {
    "two-local": Case((0.04, 0.04), 1200),
    "two-far": Case((0.03, 0.03), 600, (4, 150), width=256),
}
HELD_OUT: Final = {
    "four-near": Case((0.08,) * 4, 2400, (100, 20)),
    "three-local": Case((0.06,) * 3, 2100, width=256),
    "slow-link-epochs": Case((0.05, 0.05), 2000, (3, 80), width=192, epochs=2),
    "unequal": Case((0.05, 0.08, 0.2), 1800, (20, 40)),
    "short-and-far": Case((0.02,) * 3, 360, (2, 300), width=384),
    "shared-cores": Case((0.0,) * 4, 800, width=768, batch_size=256),
}
CASES: Final = USED_TO_BUILD | HELD_OUT


class Stages:
    """The commands of one case, in a scratch folder."""

    def __init__(self, case: Case, scratch: Path) -> None:
        self._case, self._scratch, self._results = case, scratch, scratch / "results"
        self._regions = [f"r{number}" for number in range(len(case.step_seconds))]
        for name in ("bin", "project", "results"):
            (scratch / name).mkdir()
        (scratch / "project/train.py").write_bytes((FOLDER / "train.py").read_bytes())
        ssh = shlex.join([sys.executable, "-IS", str(FOLDER / "slow_ssh.py")])
        (scratch / "bin/ssh").write_text(f'#!/bin/sh\nexec {ssh} "$@"\n')
        (scratch / "bin/ssh").chmod(0o700)

    def plan(self) -> dict[str, Any]:
        return dict(json.loads(self._run(isles_command("plan", "--json", *self._fleet())))["answer"])

    def fleet(self) -> dict[str, float]:
        waiting = f"--await-workers={len(self._regions)}"
        self._run(isles_command("up", str(self._scratch / "run"), "--json", *self._fleet(), waiting))
        runs = [self._read(path.stem)[0] for path in self._results.glob("r*.json")]
        seconds = max(run["ended"] for run in runs) - min(run["begun"] for run in runs)
        summary = json.loads((self._scratch / "run/summary.json").read_bytes())
        return {"seconds": seconds, "loss": runs[0]["loss"], "versions": summary["rounds_committed"]}

    def alone(self, loss: float) -> dict[str, Any]:
        steps = self._case.steps
        padded = self._script({"alone": min(self._case.step_seconds)})
        self._run([*padded, "--alone", "--steps", str(steps), str(TIMED_STEPS), str(TIMED_STEPS)])
        timed = self._read("alone")[-1]
        lengths = (str(round(share * steps)) for share in (1, *LENGTHS))
        self._run([*self._script({}), "--alone", f"--until-loss={loss}", "--steps", *lengths])
        curve = [(run["steps"], run["loss"]) for run in self._read("alone")]
        return {"step_seconds": (timed["ended"] - timed["begun"]) / TIMED_STEPS, "curve": curve}

    def _fleet(self) -> list[str]:
        case = self._case
        flags = ["--workers=" + ",".join(f"{region}=1" for region in self._regions)]
        if case.link:
            flags = ["--hosts=" + ",".join(f"{region}=emulated-{region}" for region in self._regions)]
            flags += [f"--host-python={sys.executable}", f"--host-dir={self._scratch / 'hosts'}"]
        script = self._script(dict(zip(self._regions, case.step_seconds, strict=True)))
        return [*flags, "--", *script, f"--steps={case.steps}"]

    def _script(self, step_seconds: Mapping[str, float]) -> list[str]:
        case = self._case
        flags = [f"--width={case.width}", f"--batch-size={case.batch_size}", f"--epochs={case.epochs}"]
        flags += [f"--results={self._results}", f"--step-seconds={json.dumps(step_seconds)}"]
        return [sys.executable, "train.py", *flags]

    def _run(self, command: Sequence[str]) -> str:
        variables = {"PATH": f"{self._scratch / 'bin'}:{os.environ['PATH']}"}
        variables["PLAN_CHECK_LINK"] = " ".join(map(str, self._case.link or ()))
        variables |= {"OMP_NUM_THREADS": "1"} if any(self._case.step_seconds) else {}
        return subprocess.check_output(
            command, cwd=self._scratch / "project", env=os.environ | variables, text=True, timeout=STAGE_SECONDS_MAX
        )

    def _read(self, name: str) -> list[dict[str, float]]:
        return list(json.loads((self._results / f"{name}.json").read_bytes()))


def measure(name: str, results: dict[str, Any], path: Path) -> None:
    """Run the stages that `results` lacks."""
    found = results.setdefault(name, {"commit": commit()})
    with TemporaryDirectory() as scratch:
        stages = Stages(CASES[name], Path(scratch))
        work = {"plan": stages.plan, "fleet": stages.fleet, "alone": lambda: stages.alone(found["fleet"]["loss"])}
        for stage in (one for one in work if one not in found):
            found[stage] = work[stage]()
            path.write_text(json.dumps(results, indent=1) + "\n")


def steps_for(loss: float, curve: Sequence[Sequence[float]]) -> float:
    """Interpolate one machine's steps for a loss. Beyond its runs, return the steps of the nearest."""
    for (fewer, higher), (more, lower) in pairwise(curve):
        if lower <= loss < higher:
            return fewer * math.pow(more / fewer, (higher - loss) / (higher - lower))
    return curve[0][0] if curve[0][1] <= loss else curve[-1][0]


def speed_up(found: Mapping[str, Any]) -> float:
    fleet, alone = found["fleet"], found["alone"]
    return float(steps_for(fleet["loss"], alone["curve"]) * alone["step_seconds"] / fleet["seconds"])


def is_right(verdict: str, measured: float) -> bool:
    return {"pays": measured > 1, "one machine": measured < 1}.get(verdict, TOO_CLOSE.low <= measured <= TOO_CLOSE.high)


def time_error(found: Mapping[str, Any]) -> float:
    return float(found["plan"]["fleet_seconds"] / found["fleet"]["seconds"] - 1)


def table(results: Mapping[str, Any]) -> Iterator[str]:
    yield "| Case | One machine, s | Measured | Fleet, s | Measured | Error | Speed-up | Measured | Verdict | Right |"
    yield "|---" + "|--:" * 7 + "|---|---|"
    for name, found in results.items():
        plan, measured = found["plan"], speed_up(found)
        alone = f"{plan['alone_seconds']:.0f} | {CASES[name].steps * found['alone']['step_seconds']:.0f}"
        fleet = f"{plan['fleet_seconds']:.1f} | {found['fleet']['seconds']:.1f} | {100 * time_error(found):+.0f} %"
        speed_ups = "{:.2f} to {:.2f} | {:.2f}".format(*plan["speed_up"], measured)
        right = "yes" if is_right(plan["verdict"], measured) else "**no**"
        yield f"| `{name}` | {alone} | {fleet} | {speed_ups} | {plan['verdict']} | {right} |"


def limits(results: Mapping[str, Any]) -> Iterator[Limit]:
    for name, found in results.items():
        yield Limit(f"{name}: the error of the fleet's time", abs(time_error(found)), below=TIME_ERROR_MAX)
        yield Limit(f"{name}: wrong verdicts", 1 - is_right(found["plan"]["verdict"], speed_up(found)), below=1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, required=True, help="results file; stages already in it are skipped")
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"default: {' '.join(HELD_OUT)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - CASES.keys():
        parser.error(f"there is no case {min(unknown)}; choose from {', '.join(CASES)}")
    announce()
    names = arguments.cases or list(HELD_OUT)
    results = json.loads(arguments.json.read_bytes()) if arguments.json.exists() else {}
    for name in names:
        measure(name, results, arguments.json)
    chosen = {name: results[name] for name in names}
    print(*table(chosen), sep="\n")
    return exit_code(limits(chosen))


if __name__ == "__main__":
    sys.exit(main())
