"""Measure how fast data is prepared, and whether a process's own memory stays flat as the data grows (Linux only).

    .venv/bin/python -P benchmarks/data_memory.py [--model NAME] [--megabytes 20 200]

For each size, a new process prepares a generated JSONL file, reopens the cache and reads every example. Own memory is
RssAnon, sampled every 10 ms. It excludes pages of the memory-mapped cache, which workers share and the kernel can drop.
With --model, the rate is compared with a loop that only calls the tokenizer, once for each document.
Exits with 1 if the peak grows by more than 5 % of the added data.
"""

import argparse
import json
import multiprocessing
import os
import random
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor, wait
from itertools import islice
from pathlib import Path
from typing import Any

from isles.proto.runtime.cores import available_cores
from isles.workers.trainer.data.dataset import load_text
from isles.workers.trainer.data.settings import DataSettings

GROWTH_MAX = 0.05
BASELINE_DOCUMENTS = 1000


def write_data(path: Path, megabytes: int) -> None:
    generator, words = random.Random(0), str(__doc__).split()
    with path.open("wb") as file:
        while file.tell() < megabytes * 1e6:
            file.write(json.dumps({"text": " ".join(generator.choices(words, k=400))}).encode() + b"\n")


def baseline_rates(path: Path, tokenizer: Any) -> tuple[float, float]:
    """Return the megabytes per second and per CPU second of tokenising one document at a time."""
    with path.open("rb") as file:
        lines = list(islice(file, BASELINE_DOCUMENTS))
    texts, megabytes = [json.loads(line)["text"] for line in lines], sum(map(len, lines)) / 1e6
    started, cpu_started = time.perf_counter(), time.process_time()
    for text in texts:
        tokenizer(text, verbose=False)
    return megabytes / (time.perf_counter() - started), megabytes / (time.process_time() - cpu_started)


def prepare_and_read(path: Path, model: str | None) -> str:
    tokenizer = None
    if model:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(model)
    os.environ["HF_HOME"] = str(path.parent)
    settings = DataSettings(data=str(path))
    started, cpu_started, serial_started = time.perf_counter(), time.process_time(), time.thread_time()
    load_text(settings, tokenizer, 1024)
    prepared, cpu, serial = time.perf_counter(), time.process_time() - cpu_started, time.thread_time() - serial_started
    data = load_text(settings, tokenizer, 1024)
    reopened = time.perf_counter()
    assert sum(len(ids) for ids, _ in data.train) == data.num_tokens
    megabytes = path.stat().st_size / 1e6
    rate, cpu_rate = megabytes / (prepared - started), megabytes / cpu
    lines = [
        f"{data.num_tokens:,} tokens, prepared in {prepared - started:.1f} s, reopened in {reopened - prepared:.3f} s",
        f"{rate:.1f} MB/s on {available_cores()} cores, {cpu_rate:.1f} MB per CPU second",
        f"{serial / cpu:.0%} of the CPU time is in the reading thread",
    ]
    if tokenizer is not None:
        base, cpu_base = baseline_rates(path, tokenizer)
        lines.append(f"ratio to one document at a time: {rate / base:.2f}; per CPU second {cpu_rate / cpu_base:.2f}")
    return "\n  ".join(lines)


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
