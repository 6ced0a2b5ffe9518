"""Tokens per second of an isles worker, as a ratio to a plain transformers loop with the same settings.

Both use one thread; the broker and the outer run beside the worker. The plain loop runs before and after the worker.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.measure.host import announce

WARM_UP_STEPS = 2


def plain_rate(options: argparse.Namespace) -> float:
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
    if options.lora_rank:
        model = get_peft_model(model, LoraConfig(r=options.lora_rank, target_modules="all-linear"))
    parameters = [parameter for parameter in model.train().parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=5e-5, fused=True)
    ids = torch.tensor(AutoTokenizer.from_pretrained(options.model)(options.data.read_text()[:100_000])["input_ids"])
    size = options.batch_size * options.context
    batches = ids[: len(ids) // size * size].view(-1, options.batch_size, options.context)
    ends = []
    for step in range(options.steps // 4 + WARM_UP_STEPS):
        batch = batches[step % len(batches)]
        model(input_ids=batch, labels=batch, use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(parameters, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.perf_counter())
    return float(size * (len(ends) - WARM_UP_STEPS) / (ends[-1] - ends[WARM_UP_STEPS - 1]))


def worker_rate(options: argparse.Namespace) -> float:
    with tempfile.TemporaryDirectory() as folder:
        flags = [
            f"--{name.replace('_', '-')}={value}"
            for name, value in vars(options).items()
            if name not in ("steps", "set")
        ]
        flags += [f"--set={assignment}" for assignment in options.set]
        flags += [f"--tokens={options.steps * options.batch_size * options.context}", "--workers=us=1", "--device=cpu"]
        flags += ["--no-evaluator", "--set=worker.threads=1", "--set=worker.log_every_seconds=0.001"]
        isles = Path(sys.executable).with_name("isles")
        subprocess.run([isles, "up", folder, *flags], check=True, stdout=subprocess.DEVNULL)
        events = map(json.loads, Path(folder, "logs", "us-0.jsonl").read_text().splitlines())
        steps = [event for event in events if event["event"] == "learner.progressed"]
    first, last = steps[WARM_UP_STEPS - 1], steps[-1]
    seconds = (datetime.fromisoformat(last["timestamp"]) - datetime.fromisoformat(first["timestamp"])).total_seconds()
    return float((last["tokens"] - first["tokens"]) / seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument(
        "--data", type=Path, default=Path(__file__).resolve().parents[1] / "LICENSE", help="a text file"
    )
    parser.add_argument("--lora-rank", type=int, default=8)
    parser.add_argument("--context", type=int, default=64)
    parser.add_argument("--batch-size", type=int, default=2)
    parser.add_argument("--steps", type=int, default=40, help="steps of the worker")
    parser.add_argument("--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="override a setting")
    options = parser.parse_args()
    announce()
    torch.set_num_threads(1)
    before, worker, after = plain_rate(options), worker_rate(options), plain_rate(options)
    print(f"plain loop {before:.1f} and {after:.1f} tokens/s, worker {worker:.1f}")
    print(f"ratio {2 * worker / (before + after):.3f}")


if __name__ == "__main__":
    main()
