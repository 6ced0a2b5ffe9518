"""Whole commands on two GPUs. Results are checked on the CPU, with plain transformers."""

import json
import os
import signal

import pytest
import torch
from integration.conftest import small_run, small_runs  # noqa: F401 - fixtures
from transformers import AutoModelForCausalLM, AutoModelForSeq2SeqLM, AutoTokenizer

from isles.ops.cli.main import run as run_command
from isles.ops.doctor import training
from isles.ops.doctor.device import WORKLOAD
from isles.ops.doctor.findings import Finding
from support.model_sweep import publish

pytestmark = pytest.mark.timeout(900)
TOLERANCE = 2**-8
"""The relative precision of bf16."""


@torch.no_grad()
def loss_on_cpu(folder, chats):
    """Nats per token of the answers, in fp32."""
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, use_kernels=False)
    tokenizer, losses = AutoTokenizer.from_pretrained(folder), []
    for line in chats.read_text().splitlines():
        messages = json.loads(line)["messages"]
        start = len(tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True)["input_ids"])
        ids = tokenizer.apply_chat_template(messages)["input_ids"]
        ids = torch.tensor(ids[: ids.index(tokenizer.eos_token_id, start) + 1])
        logits = model(ids[None]).logits[0]
        losses.append(torch.nn.functional.cross_entropy(logits[start - 1 : -1], ids[start:], reduction="none"))
    return float(torch.cat(losses).mean())


def selected(run, process):
    """Return the device and precision of each start of a process."""
    events = [event for event in run.events(process) if event["event"] == "device.selected"]
    return [(event["device"], event.get("precision")) for event in events]


@pytest.fixture
def held_out(chat_file):
    return chat_file(range(50, 56), "held-out.jsonl")


@pytest.fixture
def flags(tiny_model, chat_file, held_out):
    model = tiny_model(dtype=torch.bfloat16, initializer_range=0.1)
    return f"--model={model}", f"--data={chat_file()}", f"--eval-data={held_out}", "--lora-rank=8", "--lr=0.01"


def train_through_a_kill(run, *flags):
    process = run.start("--workers=us=2", "--epochs=4", "--step-seconds=0.2", *flags)
    run.wait_for(process, lambda: run.contributors() == {"us-0", "us-1"}, "work of both workers")
    run.wait_for(process, lambda: run.count("broker", "round.committed"), "a round")
    os.kill(run.pid("us-1"), signal.SIGKILL)
    summary = run.finish(process)
    assert summary["restarts_by_process"] == {"us-1": 1}
    assert summary["val_loss_last"] < summary["val_loss_first"] - 1
    return summary


def test_a_fine_tune_survives_a_kill_resumes_and_gives_the_loss_of_the_cpu(
    small_run,  # noqa: F811
    flags,
    held_out,
    capsys,
    start_together,
):
    start_together(2)
    precisions = ("--precision=bf16", "--set=worker.us-1.precision=fp16")
    first = train_through_a_kill(small_run, *flags, "--load-in-4bit", *precisions)
    # A worker prepares again if the other one starts the run meanwhile.
    assert set(selected(small_run, "us-0")) == {("cuda:0", "bf16")}
    assert set(selected(small_run, "us-1")) == {("cuda:1", "fp16")}
    assert selected(small_run, "evaluator")[0][0].startswith("cuda")

    second = small_run.finish(small_run.start("--workers=us=1", "--epochs=6"))
    assert second["tokens_merged"] > first["tokens_merged"]
    assert second["val_loss_last"] < first["val_loss_last"]

    merged = small_run.run_dir.parent / "merged"
    assert run_command(["export", str(small_run.run_dir), "--merge", f"--output={merged}"]) == 0
    assert loss_on_cpu(merged, held_out) == pytest.approx(second["val_loss_last"], rel=TOLERANCE)

    capsys.readouterr()
    torch.cuda.reset_peak_memory_stats()
    assert run_command(["sample", str(small_run.run_dir), "--prompt=Where is crate 7?", "--temperature=0"]) == 0
    assert capsys.readouterr().out.startswith("Where is crate 7?\nAhoy!")
    assert torch.cuda.max_memory_allocated() > torch.cuda.memory_allocated()


@pytest.mark.soak
@pytest.mark.parametrize("flags", [[], ["--set=sync.num_fragments=4"]], ids=["stripes", "a table for the kernels"])
def test_gpt2s_vocabulary_trains_in_full_through_a_kill(small_run, tiny_model, chat_file, start_together, flags):  # noqa: F811
    start_together(2)
    model = tiny_model(vocab_size=50_257, hidden_size=64, tie_word_embeddings=True)
    train_through_a_kill(small_run, f"--model={model}", f"--data={chat_file()}", "--lr=0.01", *flags)
    assert small_run.count("us-0", "learner.reset") == 0


def test_a_model_that_overflows_in_fp16_trains_in_fp32_on_a_gpu_without_bf16(emulator, small_run, tmp_path, chat_file):  # noqa: F811
    emulator.configure(capability="7.5")
    base = publish(tmp_path / "t5", "Seq2SeqLM", "t5", True).folder
    model = AutoModelForSeq2SeqLM.from_pretrained(base, use_kernels=False)
    model.encoder.block[0].layer[1].DenseReluDense.wo.weight.data *= 1e5
    model.save_pretrained(base)
    flags = f"--model={base}", f"--data={chat_file()}", "--workers=us=1", "--epochs=1", "--no-evaluator"
    assert small_run.finish(small_run.start(*flags))["tokens_merged"] > 0
    assert selected(small_run, "us-0") == [("cuda:0", "fp16"), ("cuda:0", "fp32")]
    assert small_run.count("us-0", "step.skipped") == 0


@pytest.mark.parametrize("has_runs", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_the_doctor_finds_nothing_wrong(is_emulated, monkeypatch, capsys, has_runs):
    """Its checks train in bf16, fp16, fp32 and 4 bits beside the CPU, and run `isles up` with DDP and FSDP2.

    CI has one of those runs in `integration/test_doctor_training.py`, where it costs less.
    """
    if is_emulated:
        monkeypatch.setattr("isles.ops.doctor.device._check_capture", lambda device: Finding("graph capture", "ok", ""))
        monkeypatch.setattr("isles.ops.doctor.device.WORKLOAD", WORKLOAD._replace(width=256, busy_kernels=1))
    checks = {
        "float32 on the GPU",
        "bfloat16 streamed",
        "forked loader",
        "fp16 autocast",
        "fp32",
        "4-bit",
        "restart",
        "ddp",
        "fsdp",
    }
    if is_emulated and not has_runs:
        runs, all_checks = {"forked loader", "restart", "ddp", "fsdp"}, training._checks
        monkeypatch.setattr(
            training, "_checks", lambda *given: (one for one in all_checks(*given) if one[0] not in runs)
        )
        checks -= runs
    code = run_command(["doctor", "--device", "cuda", "--json"])
    findings = json.loads(capsys.readouterr().out)["findings"]
    assert [finding for finding in findings if finding["verdict"] != "ok"] == []
    assert checks <= {finding["check"] for finding in findings}
    assert code == 0
