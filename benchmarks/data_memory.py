"""Measure whether a process's own memory stays flat as the training data grows (Linux only).

    .venv/bin/python -P benchmarks/data_memory.py [--model NAME] [--megabytes 20 200]

For each size, a new process prepares a generated JSONL file, reopens the cache and reads every example. Own memory is
RssAnon, sampled every 10 ms. It excludes pages of the memory-mapped cache, which workers share and the kernel can drop.
Exits with 1 if the peak grows by more than 5 % of the added data.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor, wait
from pathlib import Path

from isles.workers.data.dataset import load_text
from isles.workers.data.settings import DataSettings

GROWTH_MAX = 0.05


def write_data(path: Path, megabytes: int) -> None:
    generator, words = random.Random(0), str(__doc__).split()
    with path.open("wb") as file:
        while file.tell() < megabytes * 1e6:
            file.write(json.dumps({"text": " ".join(generator.choices(words, k=400))}).encode() + b"\n")


def prepare_and_read(path: Path, model: str | None) -> str:
    tokenizer = None
    if model:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(model)
    os.environ["HF_HOME"] = str(path.parent)
    settings = DataSettings(data=str(path))
    started = time.perf_counter()
    load_text(settings, tokenizer, 1024)
    prepared = time.perf_counter()
    data = load_text(settings, tokenizer, 1024)
    reopened = time.perf_counter()
    assert sum(len(ids) for ids, _ in data.train) == data.num_tokens
    return (
        f"{data.num_tokens:,} tokens, prepared in {prepared - started:.1f} s, reopened in {reopened - prepared:.3f} s"
    )


def peak_megabytes(megabytes: int, model: str | None) -> float:
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        path = Path(folder, "data.jsonl")
        write_data(path, megabytes)
        status = Path(f"/proc/{pool.submit(os.getpid).result()}/status")
        job, peak = pool.submit(prepare_and_read, path, model), 0.0
        while wait([job], timeout=0.01).not_done:
            peak = max(peak, int(status.read_text().partition("RssAnon:")[2].split()[0]) * 1024 / 1e6)
        print(f"{megabytes} MB of data: peak own memory {peak:.1f} MB, {job.result()}")
    return peak


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", help="use this model's tokenizer instead of bytes")
    parser.add_argument("--megabytes", type=int, nargs=2, default=[20, 200], help="the two data sizes")
    arguments = parser.parse_args()
    small, large = sorted(arguments.megabytes)
    first, second = (peak_megabytes(size, arguments.model) for size in (small, large))
    return int(second - first > GROWTH_MAX * (large - small))


if __name__ == "__main__":
    sys.exit(main())
