"""A TRL `DPOTrainer` script that teaches a tiny model to prefer one answer. Only the callback is specific to isles.

isles up -- python examples/trl_dpo.py
"""

import copy
import tempfile

import torch
from datasets import Dataset
from transformers import ByT5Tokenizer, LlamaConfig, LlamaForCausalLM, set_seed
from trl import DPOConfig, DPOTrainer

from isles.integrations import IslesCallback


def main(output_dir: str) -> None:
    set_seed(1)  # all learners need the same reference model
    config = LlamaConfig(
        vocab_size=384, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2
    )
    model = LlamaForCausalLM(config)
    rows = Dataset.from_list(
        [{"prompt": f"Is crate {number} dry?", "chosen": " Yes.", "rejected": " Who cares."} for number in range(320)]
    )
    args = DPOConfig(
        output_dir,
        num_train_epochs=1,
        learning_rate=5e-3,
        bf16=False,
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
    )
    trainer = DPOTrainer(
        model,
        copy.deepcopy(model),
        args,
        train_dataset=rows,
        eval_dataset=rows.select(range(0, 320, 10)),
        processing_class=ByT5Tokenizer(),
        callbacks=[IslesCallback()],
    )
    trainer.train()
    print(f"loss {trainer.evaluate()['eval_loss']:.4f}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(folder)
