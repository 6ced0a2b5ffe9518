"""Measure how a streaming worker's start, memory, disk use and waiting depend on the corpus (Linux only).

    .venv/bin/python -P benchmarks/streamed_data.py --model NAME [--megabytes 200 2000] [--files 100000] [--bucket URL]

For each size, `isles up` streams generated JSONL files of 100 MB, and then `--files` small ones. The model is one
weight and each step sleeps, so the worker asks for `--tokens-per-second` as a GPU would. `--model` gives the tokenizer.
With `--bucket s3://BUCKET/PREFIX`, the sized corpora are uploaded there first and removed afterwards.
Exits with 1 if a worker waits for data for 1 % of its time or more.
"""

import argparse
import json
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch

from isles.workers.trainer.data.dataset import load_text
from isles.workers.trainer.data.settings import DataSettings

CONTEXT, BATCH_SIZE = 1024, 32
FILE_BYTES = 100_000_000
WAIT_MAX = 0.01


class Task:
    """Trains one weight on streamed tokens, and writes its measurements to a file."""

    tokens_per_batch = CONTEXT * BATCH_SIZE

    def __init__(self, settings: Mapping[str, Any]) -> None:
        from transformers import AutoTokenizer

        self._settings, self._report = settings, {"first_step_seconds": 0.0}
        self._tokenizer = AutoTokenizer.from_pretrained(settings["tokenizer"])

    def build_model(self, seed: int) -> torch.nn.Module:
        torch.manual_seed(seed)
        return torch.nn.Linear(1, 1)

    def batches(self, shards: Mapping[int, int], seed: int) -> Any:
        self._started = time.perf_counter()
        data = load_text(DataSettings(data=self._settings["data"], streaming=True), self._tokenizer, CONTEXT)
        assert data.mixture is not None
        return data.mixture.batches(BATCH_SIZE, lambda examples: sum(len(ids) for ids, _ in examples), seed, shards)

    def count_tokens(self, batch: int) -> int:
        return batch

    def loss(self, model: torch.nn.Module, batch: int) -> Any:
        usage, report = resource.getrusage(resource.RUSAGE_SELF), self._report
        report["first_step_seconds"] = report["first_step_seconds"] or time.perf_counter() - self._started
        report.setdefault("first_cpu_seconds", time.process_time())
        report |= {"peak_bytes": usage.ru_maxrss * 1024, "cpu_seconds": time.process_time()}
        Path(self._settings["report"]).write_text(json.dumps(report), encoding="utf-8")
        return model(torch.ones(1)).square().sum()


def write_corpus(folder: Path, num_files: int, file_bytes: int) -> None:
    generator, words = random.Random(0), str(__doc__).split()
    lines = [json.dumps({"text": " ".join(generator.choices(words, k=600))}).encode() + b"\n" for _ in range(1000)]
    for number in range(num_files):
        path = folder / f"{number // 1000:03}" / f"{number:06}.jsonl"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            while file.tell() < file_bytes:
                file.write(generator.choice(lines))


@contextmanager
def uploaded(folder: Path, url: str) -> Iterator[str]:
    from obstore.store import from_url

    store: Any = from_url(url, client_options={"allow_http": True})
    paths = {str(path.relative_to(folder)): path for path in folder.rglob("*.jsonl")}
    try:
        for name, path in paths.items():
            store.put(name, path)
            path.unlink()
        yield url
    finally:
        store.delete(list(paths))


def measure(source: str, scratch: Path, arguments: argparse.Namespace) -> dict[str, float]:
    isles, run, report = Path(sys.executable).with_name("isles"), scratch / "run", scratch / "report.json"
    tokens = int(arguments.seconds * arguments.tokens_per_second)
    flags = [f"--task={Path(__file__).stem}:Task", f"--data={source}", f"--tokens={tokens}", "--workers=1"]
    flags += [f"--step-seconds={Task.tokens_per_batch / arguments.tokens_per_second}", "--no-evaluator", "--json"]
    flags += [f"--set=task.tokenizer={arguments.model}", f"--set=task.report={report}", "--sync.num-fragments=1"]
    variables = os.environ | {"HF_HOME": str(run / "cache")}
    subprocess.run(
        [isles, "up", run, *flags], cwd=Path(__file__).parent, env=variables, check=True, stdout=subprocess.PIPE
    )
    status = json.loads(subprocess.run([isles, "status", run, "--json"], capture_output=True, check=True).stdout)
    [[learner]] = status["regions"].values()
    found: dict[str, float] = json.loads(report.read_text(encoding="utf-8"))
    disk_bytes = sum(path.stat().st_size for path in run.rglob("*") if path.is_file())
    rate = tokens / (found["cpu_seconds"] - found["first_cpu_seconds"])
    return found | {"wait": learner["metrics"]["data_wait"], "disk_bytes": disk_bytes, "rate": rate}


def main() -> int:
    from transformers import AutoTokenizer

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", required=True)
    parser.add_argument("--megabytes", type=int, nargs="*", default=[200, 2000])
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--bucket", default="")
    parser.add_argument("--tokens-per-second", type=float, default=100_000)
    parser.add_argument("--seconds", type=float, default=30)
    arguments, waits = parser.parse_args(), []
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    corpora = [(max(1, size * 10**6 // FILE_BYTES), min(FILE_BYTES, size * 10**6)) for size in arguments.megabytes]
    print("| Corpus | First step | Peak memory | Disk | Waiting | Tokens per CPU second |\n|---|--:|--:|--:|--:|--:|")
    for num_files, file_bytes in corpora + [(arguments.files, 1)] * bool(arguments.files):
        with tempfile.TemporaryDirectory() as name:
            corpus, arguments.model = Path(name, "corpus"), Path(name, "tokenizer")
            tokenizer.save_pretrained(arguments.model)
            write_corpus(corpus, num_files, file_bytes)
            size = sum(path.stat().st_size for path in corpus.rglob("*.jsonl"))
            is_uploaded = arguments.bucket and file_bytes > 1
            with uploaded(corpus, arguments.bucket) if is_uploaded else nullcontext(str(corpus)) as source:
                found = measure(source, Path(name), arguments)
        waits.append(found["wait"])
        print(
            f"| {size / 1e6:,.0f} MB in {num_files:,} files | {found['first_step_seconds']:.1f} s "
            f"| {found['peak_bytes'] / 1e6:,.0f} MB | {found['disk_bytes'] / 1e6:.1f} MB | {found['wait']:.2%} "
            f"| {found['rate']:,.0f} |",
            flush=True,
        )
    return int(max(waits) >= WAIT_MAX)


if __name__ == "__main__":
    sys.exit(main())
