"""Compare pooled training, Flower's FedAvg and isles on the four hospitals of the UCI heart disease data.

    .venv/bin/python -P benchmarks/hospitals/run.py --data heart_disease --json hospitals.json [--systems ...]

equal      All sites have the same speed.
uneven     The smallest hospital is ten times as fast, and the largest is killed with SIGKILL and restarted.
private    Equal speeds, with differential privacy at epsilon 1 and delta 0.001. Needs Opacus.

All systems get the same total steps. A stored result is measured again if its settings or its system's version differ.
Flower is in the extra `bench`. It may run in another environment, with `--systems flower` and the same JSON file.
"""

import argparse
import gc
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package
os.environ.update(OMP_NUM_THREADS="1", FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")  # read on import

import torch._dynamo  # every optimizer imports it, which would take seconds in each forked process

from benchmarks.hospitals.data import Hospital, digest_of, pool, read_hospitals
from benchmarks.hospitals.processes import Run, RunFailedError
from benchmarks.hospitals.results import Results
from benchmarks.hospitals.training import SCENARIOS, Settings, accuracy, pooled_weights
from benchmarks.measure.host import announce, commit


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, help="folder with processed.cleveland.data and the three other files")
    parser.add_argument("--json", type=Path, help="file in which to store the results, and from which to resume")
    parser.add_argument("--systems", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS["isles"], default=SCENARIOS["isles"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[42, 43, 44, 45, 46])
    parser.add_argument("--rounds", type=int, default=15, help="length of a run, in rounds of 100 steps at each site")
    parser.add_argument("--learning-rate", type=float, default=0.001)
    parser.add_argument("--step-seconds", type=float, default=0.04, help="time to which a sleep pads a normal step")
    parser.add_argument("--jobs", type=int, default=1, help="seeds to run at once; too many slow the sites down")
    parser.add_argument("--keep", type=Path, help="folder in which to keep the logs and stores")
    return parser.parse_args()


def load_system(settings: Settings, hospitals: list[Hospital]) -> Callable[[Run], dict[str, Any]]:
    """Return the function that does a run. Call it before forking, so that the slow preparation is shared."""
    if settings.system == "pooled":
        return train_pooled
    if settings.system == "flower":
        from benchmarks.hospitals import with_flower

        return with_flower.train
    from benchmarks.hospitals import with_isles

    with_isles.preload()
    if settings.scenario != "private":
        return with_isles.train
    from benchmarks.hospitals import with_privacy

    return partial(with_privacy.train, [with_privacy.noise_for(settings, hospital) for hospital in hospitals])


def train_pooled(run: Run) -> dict[str, Any]:
    return {"weights": pooled_weights(run.settings, run.hospitals), "steps": [run.settings.total_steps]}


def measure(
    train: Callable[[Run], dict[str, Any]], arguments: argparse.Namespace, settings: Settings
) -> dict[str, Any]:
    """Do one run, and score its final model on the test rows."""
    hospitals = read_hospitals(arguments.data)
    with tempfile.TemporaryDirectory(prefix="isles-hospitals-") as scratch:
        parent = arguments.keep or Path(scratch)
        parent.mkdir(parents=True, exist_ok=True)
        folder = tempfile.mkdtemp(prefix=f"{settings.system}-{settings.scenario}-{settings.seed}-", dir=parent)
        with closing(Run(settings, hospitals, Path(folder))) as run:
            outcome = train(run)
    tests = [hospital.test for hospital in hospitals]
    return outcome | {
        "site_accuracies": [accuracy(outcome["weights"], rows) for rows in tests],
        "row_accuracy": accuracy(outcome["weights"], pool(tests)),
        "load_average": os.getloadavg()[0],
        "jobs": arguments.jobs,
    }


def versions_of(systems: list[str]) -> dict[str, str]:
    """Return the version of each of these systems that is installed."""
    versions = {"pooled": f"torch {torch.__version__}", "isles": commit()}
    if find_spec("flwr"):
        versions["flower"] = metadata.version("flwr")
    elif "flower" in systems:
        print("Flower is not installed, and is skipped: in a new environment, pip install -e '.[train,bench]'")
    return {system: version for system, version in versions.items() if system in systems}


def main() -> int:
    arguments = parse()
    if arguments.data is None:
        print("nothing was measured: pass --data, the folder of the UCI heart disease data")
        return 0
    announce()
    try:
        hospitals = read_hospitals(arguments.data)
    except (OSError, ValueError) as error:
        raise SystemExit(f"Cannot read the heart disease data in {arguments.data}: {error}") from error
    for hospital in hospitals:
        print(f"{hospital.name}: {len(hospital.training)} training rows, {len(hospital.test)} test rows", flush=True)
    common = (digest_of(arguments.data), arguments.rounds, arguments.learning_rate, arguments.step_seconds)
    cases = [
        [Settings(system, scenario, seed, *common) for seed in arguments.seeds]
        for scenario in arguments.scenarios
        for system in SCENARIOS
        if scenario in SCENARIOS[system]
    ]
    results, versions = Results(arguments.json), versions_of(arguments.systems)
    for case in cases:
        version = versions.get(case[0].system)
        missing = [settings for settings in case if (results.find(settings) or {}).get("version") != version]
        if version is None or not missing:
            continue
        task = partial(measure, load_system(case[0], hospitals), arguments)
        gc.freeze()  # a full collection of the imported objects would stall each forked process
        with ProcessPoolExecutor(arguments.jobs, multiprocessing.get_context("fork")) as executor:
            try:
                for settings, outcome in zip(missing, executor.map(task, missing), strict=True):
                    results.add(settings, {"version": version} | outcome)
                    print(f"measured {settings.system}, {settings.scenario}, seed {settings.seed}", flush=True)
            except RunFailedError as error:
                raise SystemExit(str(error)) from error
    print(f"\n{results.table(cases)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
