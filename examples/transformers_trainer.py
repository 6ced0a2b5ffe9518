"""A `transformers.Trainer` script that teaches a tiny model to count. Only the callback is specific to isles.

isles up -- python examples/transformers_trainer.py
"""

import tempfile

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

from isles.integrations import IslesCallback


def main(output_dir: str) -> None:
    set_seed(1)
    config = LlamaConfig(
        vocab_size=32, hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2
    )
    sequences = (torch.randint(32, (2000, 1)) + torch.arange(8)) % 32
    rows = [{"input_ids": ids, "labels": ids} for ids in sequences]
    args = TrainingArguments(
        output_dir, max_steps=200, learning_rate=5e-3, use_cpu=not torch.cuda.is_available(), disable_tqdm=True
    )
    trainer = Trainer(LlamaForCausalLM(config), args, train_dataset=rows, callbacks=[IslesCallback()])
    trainer.train()
    print(f"loss {trainer.evaluate(rows[:64])['eval_loss']:.4f}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(folder)
