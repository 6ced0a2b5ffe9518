"""Fine-tune a pretrained model at a low rate, alone or as a worker, and record how far its weights moved.

low_rate_script.py bert|distilbert|dpo SEED BATCH_SIZE alone|worker RESULT_FILE
"""

import ast
import json
import os
import random
import statistics
import sys
import tempfile
from pathlib import Path

import torch
import transformers
from datasets import Dataset

from isles.integrations import IslesCallback

NUM_STEPS = 192
NUM_HELD_OUT = 64
ENCODERS = {"bert": "sentence-transformers/all-MiniLM-L6-v2", "distilbert": "distilbert/distilbert-base-uncased"}


def lines_of(module, count):
    lines = {" ".join(line.split()[:6])[:32] for line in Path(module.__file__).read_text().splitlines()}
    return random.Random(0).sample(sorted(line for line in lines if len(line) > 15), count)


def split(rows):
    return {
        "train_dataset": Dataset.from_list(rows[NUM_HELD_OUT:]),
        "eval_dataset": Dataset.from_list(rows[:NUM_HELD_OUT]),
    }


def classifier(name, batch_size, options):
    """Tell code from prose, with the model and the rows of the quality benchmark."""
    sys.path.insert(0, str(Path(__file__).parents[2]))
    from benchmarks.quality.encoders import labelled_lines, load_classifier, tokenizer_of

    model, tokenizer = load_classifier(name, options["seed"]), tokenizer_of(name)
    trained, held_out = (
        Dataset.from_list([{**tokenizer(line), "label": label} for line, label in rows]) for rows in labelled_lines()
    )
    sizes = {"per_device_train_batch_size": batch_size, "per_device_eval_batch_size": 64}
    arguments = transformers.TrainingArguments(learning_rate=2e-5, **sizes, **options)
    return transformers.Trainer(
        model, arguments, processing_class=tokenizer, train_dataset=trained, eval_dataset=held_out
    )


def dpo(batch_size, options):
    """Prefer the lines of one module to those of another."""
    from peft import LoraConfig
    from trl import DPOConfig, DPOTrainer

    name, count = "distilbert/distilgpt2", NUM_STEPS + NUM_HELD_OUT
    model = transformers.AutoModelForCausalLM.from_pretrained(name, n_layer=2)
    pairs = zip(lines_of(ast, count), lines_of(statistics, count), strict=True)
    rows = [{"prompt": "Code:", "chosen": f" {chosen}", "rejected": f" {other}"} for chosen, other in pairs]
    arguments = DPOConfig(learning_rate=5e-6, per_device_train_batch_size=batch_size, max_length=8, **options)
    lora = LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
    return DPOTrainer(model, args=arguments, peft_config=lora, **split(rows))


def trained_values(model):
    return torch.cat([tensor.detach().flatten() for tensor in model.parameters() if tensor.requires_grad])


def main(kind, seed, batch_size, mode, result, output_dir):
    transformers.set_seed(int(seed))
    options = {
        "output_dir": output_dir,
        "seed": int(seed),
        "num_train_epochs": 1,
        "bf16": False,
        "gradient_checkpointing": False,
        "use_cpu": True,
        "disable_tqdm": True,
        "save_strategy": "no",
    }
    trainer = dpo(int(batch_size), options) if kind == "dpo" else classifier(ENCODERS[kind], int(batch_size), options)
    before, found = trained_values(trainer.model), {}
    if mode == "alone":
        found["first_loss"] = trainer.evaluate()["eval_loss"]
    else:
        os.nice(15)  # the outer goes first, since a real run does not share its cores with eight workers
        trainer.add_callback(IslesCallback())
    trainer.train()
    try:  # all workers end with the same weights
        Path(result).touch(exist_ok=False)
    except FileExistsError:
        return
    found["distance"] = (trained_values(trainer.model) - before).norm().item()
    Path(result).write_text(json.dumps({**found, "loss": trainer.evaluate()["eval_loss"]}))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(*sys.argv[1:], folder)
