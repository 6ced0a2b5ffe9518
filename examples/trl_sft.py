"""A TRL `SFTTrainer` script with a tiny model. Only the callback is specific to isles.

isles up -- python examples/trl_sft.py
"""

import tempfile

import torch
from datasets import Dataset
from transformers import ByT5Tokenizer, LlamaConfig, LlamaForCausalLM, set_seed
from trl import SFTConfig, SFTTrainer

from isles.integrations import IslesCallback


def main(output_dir: str) -> None:
    set_seed(1)
    config = LlamaConfig(
        vocab_size=384, hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2
    )
    rows = Dataset.from_list([{"text": f"Crate {number} is below deck."} for number in range(600)])
    args = SFTConfig(
        output_dir,
        num_train_epochs=2,
        learning_rate=1e-2,
        bf16=False,
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
    )
    trainer = SFTTrainer(
        LlamaForCausalLM(config),
        args,
        train_dataset=rows,
        eval_dataset=rows.select(range(0, 600, 10)),
        processing_class=ByT5Tokenizer(),
        callbacks=[IslesCallback()],
    )
    trainer.train()
    print(f"loss {trainer.evaluate()['eval_loss']:.4f}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(folder)
