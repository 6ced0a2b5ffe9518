"""Validate the goodput simulation against a real run with faults.

    .venv/bin/python -P benchmarks/goodput.py [FOLDER] [--short]

FOLDER is the output of `benchmarks/faults.py --keep FOLDER`: the same training with and without faults, and both
reports. Without FOLDER, that benchmark runs first, which takes half an hour, or two minutes as a --short smoke test.

The prediction uses the fault schedule, the run's settings and the median worker restart times (separately for single
kills and for killing all processes). The effect of the faults on training is simulated event by event and compared with
the measured merged tokens per second.

Exits with 0 if prediction and measurement differ by at most three percentage points, otherwise 1.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

import numpy as np

from benchmarks.measure.host import announce
from isles.ops.monitor.history import pages
from isles.ops.monitor.history_reader import open_history
from isles.ops.planning.goodput.event_driven import GoodputSimulator
from isles.ops.planning.goodput.results import Outcome
from isles.ops.planning.goodput.scenario import Scenario
from isles.ops.planning.goodput.trace import Floats, Stop, Trace
from isles.proto.run.features import AUTO_GRACE
from isles.workers.learner.session.checkpoint_schedule import DEFAULT_SECONDS

POINTS_MAX = 3.0
READ_TIMEOUT_SECONDS = 30.0
NEVER_YEARS = 1e6
"""Time between chip failures, long enough that only the planned faults occur."""
MESSAGE_SECONDS, TRANSFER_SECONDS, SYNC_SECONDS = 0.005, 0.03, 0.05
"""On one machine, for a fragment of 33,000 values; they matter for the participation and hardly for the goodput."""
LENGTHS_TRIED = 8
"""Fixed-point iterations: the run's length and the faults that hit it depend on each other."""


def read(folder: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Read a run's fault report and settings."""
    report = json.loads((folder / "chaos.json").read_text(encoding="utf-8"))
    settings = tomllib.loads((folder / "config.toml").read_text(encoding="utf-8"))
    return report, settings | {"sync": sync_of(folder)}


def sync_of(folder: Path) -> dict[str, Any]:
    """Read the sync settings from the store. The model has fixed ones, so automatic choices are averaged."""
    with open_history(folder, None, READ_TIMEOUT_SECONDS) as reader:
        sync = reader.record.sync.fixed_values("json")
        records = [info.recipe for info in pages(reader, 0, 0) if info.recipe]
    if intervals := [one.interval_steps for one in records if one.interval_steps]:
        sync["interval_steps"] = round(mean(intervals))
    if windows := [one.grace_seconds for one in records if AUTO_GRACE in one.features]:
        sync["grace_min_seconds"] = sync["grace_max_seconds"] = median(windows)
    return sync


def workers_of(settings: dict[str, Any]) -> list[str]:
    counts = dict(part.split("=") for part in settings["up"]["workers"].split(","))
    return [f"{region}-{n}" for region, count in counts.items() for n in range(int(count))]


def relaunch_seconds(report: dict[str, Any], names: Sequence[str]) -> dict[str, float]:
    """Return the median seconds until the named processes work again, by kind of kill."""
    found: dict[str, list[float]] = {"kill": [], "kill-all": []}
    for restart in report["restarts"]:
        deaths = [
            fault
            for fault in report["faults"]
            if fault["kind"] in found and restart["child"] in fault["targets"] and not fault["failure"]
            and fault["began_unix"] <= restart["started_unix"]
        ]  # fmt: skip
        loading, joined = restart["loading_seconds"], restart["joined_seconds"]
        if restart["child"] in names and deaths and loading is not None:
            began = max(deaths, key=lambda fault: fault["began_unix"])
            since = restart["started_unix"] - began["began_unix"] + loading + (joined or 0.0)
            found[began["kind"]].append(since)
    every = [seconds for kind in found.values() for seconds in kind] or [0.0]
    return {kind: median(seconds or every) for kind, seconds in found.items()}


def stops_of(report: dict[str, Any], workers: Sequence[str], began: float) -> tuple[Stop, ...]:
    """Estimate each worker's downtime from the faults and the typical restart time."""
    seconds = relaunch_seconds(report, workers)
    stops: list[Stop] = []
    for fault in report["faults"]:
        at = fault["began_unix"] - began
        for learner in (workers.index(name) for name in fault["targets"] if name in workers):
            if fault["failure"] or fault["kind"] not in ("kill", "kill-all", "freeze"):
                continue
            before = [
                n for n, one in enumerate(stops) if one.learner == learner and one.start <= at < one.start + one.seconds
            ]
            if fault["kind"] == "freeze" and before:  # a freeze extends a restart
                one = stops[before[-1]]
                stops[before[-1]] = Stop(learner, one.start, one.seconds + fault["seconds"], one.loses_memory)
            elif fault["kind"] == "freeze":
                stops.append(Stop(learner, at, fault["seconds"], loses_memory=False))
            else:
                stops.append(Stop(learner, at, seconds[fault["kind"]]))
    return tuple(sorted(stops, key=lambda stop: stop.start))


def broker_outages(report: dict[str, Any], began: float) -> Floats:
    """Return the intervals in which the broker was down or frozen."""
    seconds = relaunch_seconds(report, ["broker"])
    found: list[tuple[float, float]] = []
    for fault in report["faults"]:
        if "broker" in fault["targets"] and fault["kind"] in ("kill", "kill-all", "freeze") and not fault["failure"]:
            at = fault["began_unix"] - began
            length = fault["seconds"] if fault["kind"] == "freeze" else seconds[fault["kind"]]
            if not found or at > found[-1][1]:
                found.append((at, at + length))
    return np.array(found, dtype=np.float64).reshape(-1, 2)


def scenario_of(settings: dict[str, Any], num_workers: int, seconds: float) -> Scenario:
    sync, worker, broker = settings["sync"], settings["worker"], settings["broker"]
    return Scenario(
        chips=num_workers,
        learners=num_workers,
        days=seconds / 86_400,
        chip_failure_years=NEVER_YEARS,
        slice_chips=1,
        checkpoint_seconds=worker.get("checkpoint_seconds") or DEFAULT_SECONDS,
        step_seconds=worker["step_seconds"],
        interval_steps=sync["interval_steps"],
        num_fragments=sync["num_fragments"],
        quorum=sync["quorum"],
        overlap_steps=sync["overlap_steps"],
        grace_share=sync["grace_share"],
        grace_min_seconds=sync["grace_min_seconds"],
        grace_max_seconds=sync["grace_max_seconds"],
        sync_requests=sync["sync_requests"],
        message_seconds=MESSAGE_SECONDS,
        transfer_seconds=TRANSFER_SECONDS,
        sync_seconds=SYNC_SECONDS,
        learner_lease_seconds=broker["learner_lease_seconds"],
    )


def predict(report: dict[str, Any], settings: dict[str, Any], baseline_seconds: float) -> tuple[Outcome, float]:
    """Simulate the run and the time it needs for the work that takes `calm_seconds` without faults."""
    workers = workers_of(settings)
    began = min(fault["began_unix"] for fault in report["faults"]) - report["plan"]["fault"][0]["at"]
    stops, outages = stops_of(report, workers, began), broker_outages(report, began)
    seconds = baseline_seconds
    outcome = None
    for _ in range(LENGTHS_TRIED):
        scenario = scenario_of(settings, len(workers), seconds)
        nothing = np.empty(0)
        trace = Trace(
            seconds=scenario.seconds,
            times=nothing,
            chips=np.empty(0, dtype=np.int64),
            returns=nothing,
            stops=tuple(stop for stop in stops if stop.start < seconds),
            broker_outages=outages[outages[:, 0] < seconds],
        )
        outcome = GoodputSimulator(scenario, trace, "decoupled").run()
        seconds = baseline_seconds / outcome.goodput
    assert outcome is not None
    return outcome, seconds


def compare(folder: Path) -> int:
    baseline, _ = read(folder / "calm")
    faulted, settings = read(folder / "disturbed")
    summary = json.loads((folder / "disturbed" / "summary.json").read_text(encoding="utf-8"))
    baseline_seconds = summary["tokens_merged"] / baseline["goodput"]["whole"]
    outcome, seconds = predict(faulted, settings, baseline_seconds)
    measured = faulted["goodput"]["whole"] / baseline["goodput"]["whole"]
    difference = 100 * (outcome.goodput - measured)
    happened = [fault for fault in faulted["faults"] if not fault["failure"]]
    workers = workers_of(settings)
    relaunch = relaunch_seconds(faulted, workers)
    print(f"{len(happened)} faults; a worker trains again {relaunch['kill']:.1f} s after it is killed, "
          f"{relaunch['kill-all']:.1f} s after all processes are killed")  # fmt: skip
    print(f"{'':<28}{'predicted':>12}{'measured':>12}")
    print(f"{'relative goodput':<28}{outcome.goodput:>12.3f}{measured:>12.3f}")
    assert outcome.rounds is not None
    participation = summary["participation_mean"] / len(workers)
    print(f"{'participation':<28}{outcome.rounds.participation:>12.3f}{participation:>12.3f}")
    trained_seconds = summary["tokens_merged"] / faulted["goodput"]["whole"]
    per_hour = 3600 * summary["rounds_committed"] / trained_seconds
    print(f"{'rounds per hour':<28}{outcome.rounds.per_hour:>12.0f}{per_hour:>12.0f}")
    print(f"{'seconds of training':<28}{seconds:>12.0f}{trained_seconds:>12.0f}")
    print(f"{'work lost in kills':<28}{outcome.lost:>12.4f}")
    print(f"predicted - measured: {difference:+.1f} points; at most {POINTS_MAX:g} are allowed")
    return 0 if abs(difference) <= POINTS_MAX else 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, nargs="?", help="output folder of faults.py; if omitted, run it first")
    parser.add_argument("--short", action="store_true", help="smoke test: a short run")
    arguments = parser.parse_args()
    announce()
    if arguments.folder is not None:
        return compare(arguments.folder)
    with tempfile.TemporaryDirectory() as temporary:
        command = [sys.executable, "-P", str(Path(__file__).with_name("faults.py")), "--keep", temporary]
        subprocess.run([*command, *(["--short"] if arguments.short else [])], check=False)
        code = compare(Path(temporary))
        return 0 if arguments.short else code


if __name__ == "__main__":
    sys.exit(main())
