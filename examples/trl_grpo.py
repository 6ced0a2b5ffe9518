"""A TRL `GRPOTrainer` script that rewards a tiny model for answering yes. Only the callback is specific to isles.

isles up -- python examples/trl_grpo.py
"""

import tempfile
from typing import Any

import torch
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, set_seed
from trl import GRPOConfig, GRPOTrainer

from isles.integrations import IslesCallback

WORDS = ["<pad>", "<end>", "yes", "no", *"0123456789"]


def says_yes(completions: list[str], **_: Any) -> list[float]:
    return [float(text.startswith("yes")) for text in completions]


def main(output_dir: str) -> None:
    set_seed(1)
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    config = LlamaConfig(
        vocab_size=len(WORDS), hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2
    )
    rows = Dataset.from_list([{"prompt": " ".join(str(number))} for number in range(100, 260)])
    args = GRPOConfig(
        output_dir,
        num_train_epochs=1,
        per_device_train_batch_size=16,
        num_generations=4,
        max_completion_length=2,
        learning_rate=5e-3,
        bf16=False,
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
    )
    trainer = GRPOTrainer(
        LlamaForCausalLM(config),
        says_yes,
        args,
        train_dataset=rows,
        eval_dataset=rows.select(range(0, 160, 10)),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<end>"),
        callbacks=[IslesCallback()],
    )
    trainer.train()
    trainer.evaluate()
    print(f"reward {trainer.state.log_history[-1]['eval_reward']:.4f}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(folder)
