"""A LoRA run with its own chat template and untrained tokens, from `isles up` to the folders that users load."""

import json
import os
import subprocess
import sys

import pytest
import torch
import transformers
from huggingface_hub import ModelCard

from support.architectures import byte_tokenizer, tiny_architecture

pytestmark = [pytest.mark.slow, pytest.mark.soak, pytest.mark.timeout(600)]
TEMPLATE = (
    "{% for turn in messages %}{{ turn.role[0] }}:{{ turn.content }}<|over|>{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)


def isles(cwd, *arguments):
    command = [os.path.join(os.path.dirname(sys.executable), "isles"), *map(str, arguments)]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_sharded_run_resumes_elsewhere_and_gives_a_result_that_stops(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    model = tiny_architecture("qwen3_moe", tie_word_embeddings=True, eos_token_id=[2, 259], initializer_range=0.1)
    model.lm_head.weight.data[259:] = model.lm_head.weight.data[259].clone()
    model.bfloat16().save_pretrained(tmp_path / "base")
    byte_tokenizer(["<|over|>"]).save_pretrained(tmp_path / "base")
    (tmp_path / "own.jinja").write_text(TEMPLATE)
    chats = [[{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": "ok"}] for n in range(160)]
    (tmp_path / "chats.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    flags = "--model base --data chats.jsonl --chat-template own.jinja --lora-rank 4 --learning-rate 0.02 --workers 1"
    isles(tmp_path, "up", "run", *flags.split(), "--port=0", "--ranks=2", "--parallel=fsdp", "--device=cpu")
    run, elsewhere = tmp_path / "run", tmp_path / "base"
    isles(elsewhere, "up", run, "--epochs=2", "--ranks=1")

    for name in ("own.jinja", "chats.jsonl"):
        (tmp_path / name).unlink()
    assert isles(elsewhere, "sample", run, "--prompt=3?", "--temperature=0") == "3?\nok\n"
    template = run / "model" / "chat_template.jinja"
    flags = ["--merge", "--model", elsewhere, "--chat-template", template]
    isles(tmp_path, "export", "--run-dir", run / "store", "--output=merged", *flags)
    isles(tmp_path, "export", "--run-dir", run / "store", "--output=exact", "--dtype=float32", *flags)
    loss = json.loads((run / "summary.json").read_text())["val_loss_last"]
    for folder in (run / "model", tmp_path / "merged", tmp_path / "exact"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        inputs = tokenizer.apply_chat_template(chats[3][:1], add_generation_prompt=True, return_tensors="pt")
        loaded = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        assert tokenizer.decode(loaded.generate(**inputs, max_new_tokens=9)[0]) == "u:3?<|over|>a:ok<|over|>"
        card = ModelCard.load(folder / "README.md")
        assert (f"| Validation loss | {loss:.4f} nats per token |" in card.text) == (folder.name != "merged")
        assert tmp_path.name not in card.content
