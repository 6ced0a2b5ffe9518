"""An ordinary TRL script for LoRA, with the batch size and rate of the built-in trainer. `processes.py` runs it.

trl_script.py MODEL DATA EVAL_DATA RESULT_FOLDER
"""

import json
import os
import sys
import tempfile
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import SFTConfig, SFTTrainer

from isles.integrations import IslesCallback


def read(path: str) -> Dataset:
    return Dataset.from_list([json.loads(line) for line in Path(path).read_text(encoding="utf-8").splitlines()])


def main(model: str, data: str, eval_data: str, results: str, output_dir: str) -> None:
    set_seed(1)
    arguments = SFTConfig(
        output_dir,
        num_train_epochs=1,
        per_device_train_batch_size=4,
        learning_rate=2e-4,
        bf16=False,
        gradient_checkpointing=False,
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
        save_strategy="no",
    )
    trainer = SFTTrainer(
        model,
        arguments,
        train_dataset=read(data),
        eval_dataset=read(eval_data),
        peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
        callbacks=[IslesCallback()],
    )
    trainer.train()
    try:  # all workers end with the same weights, so the first to get here validates them
        descriptor = os.open(Path(results, "summary.json"), os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    except FileExistsError:
        return
    last = trainer.evaluate()["eval_loss"]
    with trainer.model.disable_adapter():
        first = trainer.evaluate()["eval_loss"]
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        json.dump({"val_loss_first": first, "val_loss_last": last}, file)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        model, data, eval_data, results = sys.argv[1:]
        main(model, data, eval_data, results, folder)
