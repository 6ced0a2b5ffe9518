"""Tokens per second and peak memory of a worker's LoRA step, beside TRL's SFTTrainer on the same tokenised chats.

Each trainer runs alone in a new process, on the CPU and in fp32 arithmetic. Memory is the peak resident size of that
process, including its libraries. The worker runs without a broker; fine_tuning.py measures what a run adds.
"""

import argparse
import multiprocessing
import resource
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.measure.host import announce
from isles.workers.learner.settings import WorkerSettings
from isles.workers.sampling.sampler import ExampleSampler
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, group_by_length, pack
from isles.workers.trainer.training.device_memory import measure_device
from isles.workers.trainer.training.memory_estimate import StepShape
from isles.workers.trainer.training.memory_plan import MemoryPlanner
from isles.workers.trainer.training.step import InnerStep

TRAINERS: dict[str, dict[str, Any]] = {
    "trl": {},
    "trl, group_by_length": {"train_sampling_strategy": "group_by_length"},
    "trl, group_by_length, no checkpointing": {
        "train_sampling_strategy": "group_by_length",
        "activation_checkpointing": False,
    },
    "isles": {},
    "isles, checkpointing": {"gradient_checkpointing": True},
}


def make_task(options: argparse.Namespace, **more: Any) -> Any:
    names = ("model", "data", "lora_rank", "batch_size")
    return load_task("hf", {name: vars(options)[name] for name in names} | more)


def chosen_examples(task: Any, count: int) -> list[Any]:
    return [task.data.train[number * len(task.data.train) // count] for number in range(count)]


def train_isles(options: argparse.Namespace, changes: dict[str, Any]) -> float:
    task = make_task(options, **changes)
    examples = chosen_examples(task, options.examples)
    plan = MemoryPlanner(task, StepShape("fp32"), measure_device(torch.device("cpu"))).choose()
    model = task.build_model(1).train()
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings(), plan)
    stream = ExampleSampler(
        len(examples), options.batch_size, lambda rows: task._collate([examples[row] for row in rows]), seed=1
    )
    stream.seek(0)
    begun = time.perf_counter()
    for _ in range(options.examples // options.batch_size):
        step.run(stream)
    return time.perf_counter() - begun


def train_trl(options: argparse.Namespace, changes: dict[str, Any]) -> float:
    import datasets
    import peft
    import transformers
    import trl

    datasets.disable_progress_bars()
    rows = [
        {"input_ids": ids, "labels": labels} for ids, labels in chosen_examples(make_task(options), options.examples)
    ]
    with tempfile.TemporaryDirectory() as folder:
        config = trl.SFTConfig(
            folder, per_device_train_batch_size=options.batch_size, num_train_epochs=1, use_cpu=True, bf16=False,
            save_strategy="no", report_to="none", disable_tqdm=True, **changes,
        )  # fmt: skip
        adapters = peft.LoraConfig(r=options.lora_rank, lora_alpha=2 * options.lora_rank, target_modules="all-linear")
        trainer = trl.SFTTrainer(
            options.model, config, train_dataset=datasets.Dataset.from_list(rows), peft_config=adapters
        )
        trainer.remove_callback(transformers.PrinterCallback)
        return float(trainer.train().metrics["train_runtime"])


def measure(name: str, options: argparse.Namespace) -> tuple[float, int]:
    """Return the seconds of training and the peak memory."""
    torch.set_num_threads(options.threads)
    seconds = (train_trl if name.startswith("trl") else train_isles)(options, TRAINERS[name])
    return seconds, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def print_real_fractions(task: Any, batch_size: int) -> None:
    """Print the fraction of real tokens among the computed positions of a whole epoch."""
    stream = ExampleSampler(
        len(task.data.train), batch_size, lambda rows: [len(task.data.train[row][0]) for row in rows], seed=1
    )
    stream.seek(0)
    batches, limit = [stream.next_batch() for _ in range(len(task.data.train) // batch_size)], MicroBatchLimit()
    computed = {
        "padded": sum(len(one) * max(one) for one in batches),
        "grouped": sum(len(rows) * one[rows[0]] for one in batches for rows in group_by_length(one, limit)),
        "packed": sum(one[row] for one in batches for rows in pack(one, limit) for row in rows),
    }
    print(
        "real tokens: " + ", ".join(f"{name} {sum(map(sum, batches)) / count:.1%}" for name, count in computed.items())
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--data", help="a file of chats; without it nothing is measured")
    parser.add_argument("--lora-rank", type=int, default=16)
    parser.add_argument("--batch-size", type=int, default=4)
    parser.add_argument("--examples", type=int, default=32, help="a multiple of the batch size")
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--only", nargs="+", choices=TRAINERS, default=list(TRAINERS))
    options = parser.parse_args()
    announce()
    if not options.data:
        print("Pass --data with a file of chats.")
        return
    task = make_task(options)
    print_real_fractions(task, options.batch_size)
    tokens, first = sum(len(ids) for ids, _ in chosen_examples(task, options.examples)), None
    for name in options.only:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            seconds, peak = pool.submit(measure, name, options).result()
        first = first or (seconds, peak)
        speed, memory = (
            f"{tokens / seconds:6.0f} tokens/s ({first[0] / seconds:.2f})",
            f"{peak / 1e9:5.2f} GB ({peak / first[1]:.2f})",
        )
        print(f"{name:40} {speed}  {memory}", flush=True)


if __name__ == "__main__":
    main()
