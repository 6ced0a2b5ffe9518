"""Another tool's adapter trains further on a host that has neither it nor its base, and then resumes here."""

import json
import subprocess
import sys

import peft
import pytest
import torch
import transformers

from isles.workers.trainer.tasks.discovery import load_task

pytestmark = [pytest.mark.slow, pytest.mark.soak, pytest.mark.timeout(900)]


def load(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def test_an_adapter_trains_further_on_a_host_and_resumes(site, tiny_model, chat_file, tmp_path, monkeypatch):
    def isles(*arguments):
        process = site.start(*arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        output, _ = process.communicate()
        assert process.returncode == 0, output
        return output

    monkeypatch.chdir(tmp_path)
    base, run = tiny_model(dtype=torch.bfloat16, initializer_range=0.1), tmp_path / "run"
    config = peft.LoraConfig(r=4, target_modules=["q_proj", "up_proj"], init_lora_weights=False, task_type="CAUSAL_LM")
    peft.get_peft_model(load(base.name), config).save_pretrained("adapter")  # names its base by a relative path
    loss_of = load_task("hf", {"model": str(base), "data": str(chat_file())}).validation_loss
    assert json.loads(isles("plan", "--model=adapter", "--json"))

    site.add_on_loopback("gpu1")
    hosts = ("--hosts=gpu1", f"--ssh-config={site.config}", f"--host-python={sys.executable}")
    isles("up", "run", "--model=adapter", "--data=chats.jsonl", "--lr=0.01", "--port=0", "--save-best", *hosts)
    summary = json.loads((run / "summary.json").read_text())
    assert summary["val_loss_first"] == pytest.approx(loss_of(load("adapter")), abs=1e-4)
    assert summary["val_loss_last"] == pytest.approx(loss_of(load(run / "models" / "best")), abs=1e-4)

    isles("up", "run", "--epochs=2", "--hosts=", "--workers=1")
    last = json.loads((run / "summary.json").read_text())["val_loss_last"]
    assert last < summary["val_loss_last"] < summary["val_loss_first"]
    for name in ("merged", "again"):
        isles("export", "run", "--merge", f"--output={name}")
    assert loss_of(load(run / "model")) == pytest.approx(last, abs=1e-4)
    assert loss_of(load("merged")) == pytest.approx(last, abs=5e-3)
    for path in (tmp_path / "merged").iterdir():
        assert path.read_bytes() == (tmp_path / "again" / path.name).read_bytes()
    assert isles("sample", "run", "--prompt=Where?", "--num-tokens=3").startswith("Where?")
