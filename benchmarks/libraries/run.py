"""Compare an example under `isles up` with the same script as one plain process, by the example's own metric.

    .venv/bin/python -P benchmarks/libraries/run.py embeddings FOLDER --data banking77_train.csv
    .venv/bin/python -P benchmarks/libraries/run.py speech FOLDER --data banking77_train.csv
    .venv/bin/python -P benchmarks/libraries/run.py diffusion FOLDER --data /usr/share/datasets/fashion-mnist
    .venv/bin/python -P benchmarks/libraries/run.py classification FOLDER --data banking77_train.csv

FOLDER keeps the inputs, models and scores, and a second call resumes from it. Further flags go to `isles up`.
"""

import argparse
import importlib
import json
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.libraries.plain import without_isles
from benchmarks.measure.host import announce

EXAMPLES: Final = Path(__file__).resolve().parents[2] / "examples"
ISLES: Final = str(Path(sys.executable).with_name("isles"))


def run_logged(command: Sequence[str], work: Path) -> None:
    with (work / "output.txt").open("w", encoding="utf-8") as output:
        subprocess.run(command, stdout=output, stderr=output, check=True)


def train(case: ModuleType, folder: Path, num_workers: int, flags: Sequence[str]) -> list[Path]:
    """Run the case, without isles if `num_workers` is 0. Return the folders of the models that it saved."""
    work = folder / f"workers-{num_workers}"
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir()
    launcher = [ISLES, "up", str(work / "run"), "--workers", str(num_workers), "--port", "0"]
    if hasattr(case, "task_flags"):  # a built-in task, which has no script
        if num_workers:
            run_logged([*launcher, *case.task_flags(folder), *flags], work)
            return [work / "run" / "model"]
        case.train_plain(folder, work / "out")
        return [work / "out"]
    script, launcher = EXAMPLES / case.EXAMPLE, [*launcher, *flags, "--"]
    if not num_workers:
        text, script, launcher = script.read_text(encoding="utf-8"), work / "plain.py", []
        script.write_text(without_isles(text), encoding="utf-8")
    paths = [script, folder / "model", folder / case.TRAINING_DATA, work / "out"]
    run_logged([*launcher, sys.executable, *map(str, paths)], work)
    return sorted((work / "out").iterdir()) if num_workers else [work / "out"]


def distinct(models: Sequence[Path]) -> list[Path]:
    """Drop the models whose weights equal another's, so that they are scored once."""
    by_weights = {tuple(path.read_bytes() for path in sorted(model.rglob("*.safetensors"))): model for model in models}
    return list(by_weights.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=["embeddings", "speech", "diffusion", "classification"])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--data", type=Path, required=True, help="Banking77's CSV file, or Fashion-MNIST's folder")
    parser.add_argument("--workers", type=int, nargs="*", default=[0, 2], help="0 is the plain process")
    arguments, flags = parser.parse_known_args()
    announce()
    case, folder = importlib.import_module(f"benchmarks.libraries.{arguments.case}"), arguments.folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    file = folder / "scores.json"
    scores = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
    for name in ["before", *map(str, arguments.workers)]:
        if name not in scores:
            if name == "before":
                models = [case.prepare(arguments.data, folder)]
            else:
                models = distinct(train(case, folder, int(name), flags))
            scores[name] = [case.score(model, folder) for model in models]
            file.write_text(json.dumps(scores), encoding="utf-8")
    [before] = scores.pop("before")
    print(f"| Workers | {case.METRIC}, before | After |\n" + "|---" * 3 + "|")
    for name, values in scores.items():
        for value in values:
            print(f"| {int(name) or 'Without isles'} | {before:.4f} | {value:.4f} |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
