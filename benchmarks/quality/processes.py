"""Fine-tune a real model with `isles up` on one worker and on several, with default settings and equal examples.

    .venv/bin/python -P benchmarks/quality/processes.py --csv banking77_train.csv [--model M] [--workers 1 2 4] [--trl]

The model learns to answer each text of the CSV file with its label. Further flags go to `isles up`. With --trl, the
workers run `trl_script.py` instead of the built-in trainer.
"""

import argparse
import csv
import json
import random
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce

ISLES: Final = str(Path(sys.executable).with_name("isles"))
TRL_SCRIPT: Final = str(Path(__file__).with_name("trl_script.py"))
VALIDATION_EXAMPLES: Final = 200


def write_examples(table: Path, num_examples: int, folder: Path) -> tuple[str, str]:
    """Write a training and a validation file from rows of text and label, and return their paths."""
    with table.open(encoding="utf-8", newline="") as file:
        rows = list(csv.reader(file))[1:]
    chosen = random.Random(0).sample(rows, VALIDATION_EXAMPLES + num_examples)
    lines = [
        json.dumps({"prompt": f"{text}\nTopic:", "completion": " " + label.replace("_", " ")}) + "\n"
        for text, label in chosen
    ]
    training, validation = folder / "train.jsonl", folder / "validation.jsonl"
    training.write_text("".join(lines[VALIDATION_EXAMPLES:]), encoding="utf-8")
    validation.write_text("".join(lines[:VALIDATION_EXAMPLES]), encoding="utf-8")
    return str(training), str(validation)


def losses(arguments: argparse.Namespace, flags: Sequence[str], num_workers: int, folder: Path) -> tuple[float, float]:
    """Return the validation loss before and after one run."""
    data, eval_data = write_examples(arguments.csv, arguments.examples, folder)
    run_dir = folder / f"run-{num_workers}"
    command = [ISLES, "up", str(run_dir), "--workers", str(num_workers), "--port", "0", *flags]
    results = run_dir
    if arguments.trl:
        results = Path(tempfile.mkdtemp(dir=folder))
        command += ["--", sys.executable, TRL_SCRIPT, arguments.model, data, eval_data, str(results)]
    else:
        command += ["--model", arguments.model, "--data", data, "--eval-data", eval_data]
        command += ["--lora-rank", str(arguments.lora_rank)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(done.stdout + done.stderr)
    summary = json.loads((results / "summary.json").read_text(encoding="utf-8"))
    return summary["val_loss_first"], summary["val_loss_last"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--csv", type=Path, required=True, help="file with a header, and columns of text and label")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--examples", type=int, default=200, help="training examples, of which a step takes four")
    parser.add_argument("--lora-rank", type=int, default=8, help="0 trains all weights")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--trl", action="store_true", help="train with TRL's SFTTrainer and the callback")
    parser.add_argument("--keep", type=Path, help="new folder in which to keep the runs")
    arguments, flags = parser.parse_known_args()
    announce()
    print("| Workers | Loss before | Loss after |\n" + "|---" * 3 + "|")
    with tempfile.TemporaryDirectory() as temporary:
        folder = arguments.keep or Path(temporary)
        folder.mkdir(exist_ok=True)
        for num_workers in arguments.workers:
            first, last = losses(arguments, flags, num_workers, folder)
            print(f"| {num_workers} | {first:.3f} | {last:.3f} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
