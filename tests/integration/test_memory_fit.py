"""Workers with unequal memory share a run, and one that runs out of memory continues. Uses real processes."""

import json
import os
import signal
from pathlib import Path

import pytest
import torch

from isles.workers.trainer.models.quantisation import FORMAT
from isles.workers.trainer.tasks.discovery import load_task
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]

FAULTS = """
import os, sys

if "worker" in sys.orig_argv:
    from isles.proto.rules import sizing
    from isles.workers.trainer.tasks.causal_language import CausalLanguageTask
    from torch._subclasses.fake_tensor import is_fake

    sizing.FRAGMENT_VALUES = 256  # a tiny model is then divided as a large one is
    real_loss = CausalLanguageTask.loss

    def loss(self, model, batch):
        is_real = not is_fake(next(model.parameters()))
        if is_real and os.environ.get("RANK", "1") == "1" and len(batch.real) > 1.5 * self.example_tokens_max:
            raise RuntimeError("CUDA out of memory. Tried to allocate 2.00 GiB")
        return real_loss(self, model, batch)

    CausalLanguageTask.loss = loss
"""


def logged(run, process, event):
    return [one for one in run.events(process) if one["event"] == event]


@torch.no_grad()
def loss_in_plain_peft(run, base, data, held_out, *, in_4bit):
    """Load the adapter as the guide does, and take the loss that transformers computes for each example."""
    import peft
    import transformers

    options = {"quantization_config": transformers.BitsAndBytesConfig(**FORMAT)} if in_4bit else {}
    model = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32, **options)
    model = peft.PeftModel.from_pretrained(model, run.run_dir / "model").train()  # in eval mode, some CPUs repack
    examples = load_task("hf", {"model": str(base), "data": str(data), "eval_data": str(held_out)}).data.validation
    pairs = [(torch.tensor(ids)[None], torch.tensor(labels)[None]) for ids, labels in examples]
    counts = [int((labels[:, 1:] >= 0).sum()) for _, labels in pairs]
    losses = [model(input_ids=ids, labels=labels).loss.item() for ids, labels in pairs]
    return sum(loss * count for loss, count in zip(losses, counts, strict=True)) / sum(counts)


def train_unequal_workers(run, base, data, held_out, limit, *flags):
    """Train with two workers, of which one has a memory limit and is killed. Return both plans."""
    files = (f"--model={base}", f"--data={data}", f"--eval-data={held_out}")
    process = run.start(*files, "--workers=us=2", f"--set=worker.us-1.memory_limit={limit}", *flags)
    is_paused = False

    def has_trained():
        nonlocal is_paused
        if run.count("us-1", "learner.progressed") and run.count("broker", "round.committed"):
            return True
        if not is_paused and run.count("us-0", "learner.joined"):  # or it may finish while us-1 still plans
            os.kill(run.pid("us-0"), signal.SIGSTOP)
            is_paused = True
        return False

    try:
        until(has_trained, "a round of us-1", [process], seconds=3000)
        os.kill(run.pid("us-1"), signal.SIGKILL)
    finally:
        if is_paused:
            os.kill(run.pid("us-0"), signal.SIGCONT)
    process.wait(10 * WAIT_SECONDS)
    summary = run.finish(process)
    assert summary["restarts_by_process"] == {"us-1": 1}
    assert summary["val_loss_last"] < summary["val_loss_first"]
    assert run.isles("check", run.run_dir).returncode == 0
    loss = loss_in_plain_peft(run, base, data, held_out, in_4bit="--load-in-4bit" in flags)
    (run.run_dir / "loss-in-peft.txt").write_text(f"{loss}\n")  # beside summary.json, for a look after a soak run
    assert loss == pytest.approx(summary["val_loss_last"], abs=2e-3)
    roomy, tight = (logged(run, name, "memory.planned")[0] for name in ("us-0", "us-1"))
    assert (roomy["gradient_checkpointing"], tight["gradient_checkpointing"]) == (False, True)
    assert tight["peak_bytes"] <= tight["budget_bytes"] < roomy["peak_bytes"]


@pytest.mark.soak
def test_qlora_workers_with_unequal_memory_survive_a_kill(small_run, tiny_model, chat_file, tmp_path):
    base = tiny_model(dtype=torch.bfloat16, hidden_size=64, intermediate_size=256, num_hidden_layers=6)
    flags = ("--load-in-4bit", "--lora-rank=16", "--optimizer=adamw_8bit", "--lr=0.003", "--epochs=5")
    intervals = ("--step-seconds=0.2", "--set=worker.log_every_seconds=1", "--set=worker.checkpoint_seconds=1")
    train_unequal_workers(
        small_run, base, chat_file(), chat_file(range(50, 56), "held.jsonl"), "5MB", *flags, *intervals
    )
    assert small_run.isles("export", small_run.run_dir, "--merge", "--output", tmp_path / "merged").returncode == 0
    config = json.loads((tmp_path / "merged" / "config.json").read_text())
    assert (config["dtype"], config.get("quantization_config")) == ("bfloat16", None)


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_worker_that_runs_out_of_memory_splits_further(
    small_run, tiny_model, chat_file, tmp_path, monkeypatch, ranks
):
    (tmp_path / "faults.py").write_text(FAULTS)
    monkeypatch.setenv("TEST_PRELUDE", str(tmp_path / "faults.py"))
    model, data = tiny_model(), chat_file()
    flags = (f"--model={model}", f"--data={data}", "--workers=us=1", "--batch-size=3", "--no-evaluator", "--device=cpu")
    summary = small_run.finish(small_run.start(*flags, *(["--ranks=2", "--parallel=fsdp"] if ranks > 1 else [])))
    assert summary["tokens_merged"] == load_task("hf", {"model": str(model), "data": str(data)}).tokens_per_epoch
    assert summary["restarts"] == ranks - 1
    plans = logged(small_run, "us-0", "memory.planned") + logged(small_run, "us-0", "memory.exceeded")
    assert [one["micro_batch_size"] for one in plans] == [3, 1]
    # The join chose the number of fragments, which is no reason to load the model and join again.
    assert logged(small_run, "broker", "run.initialised")[0]["num_fragments"] > 4
    assert small_run.count("us-0", "learner.joined") == ranks


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("flags", [(), ("--load-in-4bit",)])
def test_smollm2_trains_with_unequal_memory_through_a_kill(small_run, chat_file, tmp_path, flags):
    """Trains on the JSON list of chats in SOAK_CHATS, or else on generated ones."""
    data, held_out, limit = chat_file(range(48)), chat_file(range(50, 56), "held.jsonl"), "340MB" if flags else "490MB"
    if source := os.environ.get("SOAK_CHATS"):
        chats, limit = json.loads(Path(source).read_text())[:36], "1.2GB"
        for path, part in ((data, chats[:32]), (held_out, chats[32:])):
            path.write_text("".join(json.dumps(chat) + "\n" for chat in part))
    model = "HuggingFaceTB/SmolLM2-135M-Instruct"
    train_unequal_workers(small_run, model, data, held_out, limit, "--lora-rank=16", "--batch-size=2", *flags)
