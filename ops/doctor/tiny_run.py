"""A tiny language model and its chats, written to a folder, for the training checks of `isles doctor --device`."""

import json
from pathlib import Path
from typing import Final

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from isles.proto.run.record import Scalar

END: Final = "</s>"
NUM_CHATS: Final = 64
SHAPE: Final = {
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
}


def write_tiny_run(folder: Path) -> dict[str, Scalar]:
    """Write a random bf16 Llama with a byte tokenizer and chats of unequal length. Return their task settings."""
    model, data = folder / "model", folder / "chats.jsonl"
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: number for number, letter in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    transformers.logging.disable_progress_bar()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END).save_pretrained(model)
    end = len(alphabet)
    config = transformers.LlamaConfig(vocab_size=end + 1, bos_token_id=end, eos_token_id=end, **SHAPE)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(model)
    with data.open("w", encoding="utf-8") as file:
        for number in range(NUM_CHATS):
            question = {"role": "user", "content": f"Count to {2 + number % 9}."}
            answer = {"role": "assistant", "content": ", ".join(map(str, range(1, 3 + number % 9)))}
            file.write(json.dumps({"messages": [question, answer]}) + "\n")
    return {"model": str(model), "data": str(data), "lora_rank": 8, "learning_rate": 0.01}
