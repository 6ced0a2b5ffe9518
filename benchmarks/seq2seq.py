"""Compare two isles workers with one plain peft loop, which both fine-tune an encoder-decoder model with LoRA.

    python benchmarks/seq2seq.py FOLDER

Both see the same generated orders once, with the same batch size and schedule. Plain transformers scores the published
model and both merged results on held-out orders. FOLDER must be new, and keeps the run.
"""

import argparse
import json
import random
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Any, Final

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSeq2SeqLM, AutoTokenizer

from isles.workers.trainer.tasks.configured import ConfiguredTask
from isles.workers.trainer.tasks.settings import TaskSettings

HELD_OUT: Final = 32
NAMES: Final = ("Anna", "Ben", "Maria", "David", "Emma", "Frank", "Laura", "Henry")
GOODS: Final = ("chairs", "lamps", "books", "cups", "shoes", "plates", "boxes", "tables")
CITIES: Final = ("Paris", "Rome", "Berlin", "London", "Madrid", "Vienna")
SETTINGS: Final[dict[str, Any]] = {"lora_rank": 8, "batch_size": 4, "learning_rate": 1e-3, "weight_decay": 0.0}

Rows = list[dict[str, str]]


def orders(count: int) -> Rows:
    chosen = random.Random(0).sample(list(product(NAMES, range(2, 20), GOODS, CITIES)), count)
    return [
        {"prompt": f"{name} in {city} wants {number} {goods}", "completion": f"Ship {number} {goods} to {name}, {city}"}
        for name, number, goods, city in chosen
    ]


def loss_of(model: Any, tokenizer: Any, rows: Rows) -> Any:
    prompts, completions = ([row[column] for row in rows] for column in ("prompt", "completion"))
    batch = tokenizer(prompts, text_target=completions, padding=True, return_tensors="pt")
    batch["labels"][batch["labels"] == tokenizer.pad_token_id] = -100
    return model(**batch).loss


@torch.no_grad()
def score(name: str | Path, rows: Rows) -> float:
    return float(loss_of(AutoModelForSeq2SeqLM.from_pretrained(name), AutoTokenizer.from_pretrained(name), rows))


def train_plain(name: str, rows: Rows, result: Path) -> None:
    torch.manual_seed(0)
    rank, size = SETTINGS["lora_rank"], SETTINGS["batch_size"]
    config = LoraConfig(task_type="SEQ_2_SEQ_LM", r=rank, lora_alpha=2 * rank, target_modules="all-linear")
    model: Any = get_peft_model(AutoModelForSeq2SeqLM.from_pretrained(name), config).train()
    tokenizer, recipe = AutoTokenizer.from_pretrained(name), ConfiguredTask(TaskSettings(**SETTINGS))
    optimizer = recipe.make_optimizer(model)
    for first in range(0, len(rows), size):
        for group in optimizer.param_groups:
            group["lr"] = recipe.schedule.at((first + size / 2) / len(rows))
        loss_of(model, tokenizer, rows[first : first + size]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), recipe.gradient_norm_max)
        optimizer.step()
        optimizer.zero_grad()
    model.merge_and_unload().save_pretrained(result)
    tokenizer.save_pretrained(result)


def train_with_isles(name: str, folder: Path) -> float:
    """Write the merged result to `folder`/isles. Return the run's validation loss before training."""
    isles, run = Path(sys.executable).with_name("isles"), folder / "run"
    settings = SETTINGS | {"model": name, "data": folder / "orders.jsonl", "eval_data": folder / "held-out.jsonl"}
    flags = [f"--{key.replace('_', '-')}={value}" for key, value in settings.items()]
    subprocess.run([isles, "up", run, "--workers=2", "--port=0", *flags], check=True)
    subprocess.run([isles, "export", run, "--output", folder / "isles", "--merge"], check=True)
    [log] = (run / "logs").glob("evaluator*.jsonl")
    events = map(json.loads, log.read_text(encoding="utf-8").splitlines())
    return float(next(event["value"] for event in events if event["event"] == "loss.evaluated" and not event["tokens"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--model", default="google-t5/t5-small")
    parser.add_argument("--examples", type=int, default=480, help="orders for training")
    options = parser.parse_args()
    folder, rows = options.folder, orders(HELD_OUT + options.examples)
    held_out, training = rows[:HELD_OUT], rows[HELD_OUT:]
    folder.mkdir(parents=True)
    for name, part in (("held-out", held_out), ("orders", training)):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part), encoding="utf-8")
    start = train_with_isles(options.model, folder)
    train_plain(options.model, training, folder / "plain")
    published, plain, merged = (score(name, held_out) for name in (options.model, folder / "plain", folder / "isles"))
    print(f"published {published:.4f}, start of the run {start:.4f}, one process {plain:.4f}, two workers {merged:.4f}")


if __name__ == "__main__":
    main()
