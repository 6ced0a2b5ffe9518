"""The built-in worker and users' scripts with several ranks, on real processes."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch

from isles.ops.chaos.targets import birth_of
from isles.ops.launcher.rank_group import LOOPBACK_INTERFACE
from support.ports import free_address
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]
DEVICE = "--device=cuda" if torch.cuda.device_count() >= 3 else "--device=cpu"

TASK = """
import os, torch

class Task:
    dataset = validation_dataset = torch.arange(101.0).unsqueeze(1)

    def __init__(self, settings):
        pass

    def build_model(self, seed):
        torch.manual_seed(seed)
        return torch.nn.Sequential(torch.nn.Linear(1, 5), torch.nn.Tanh(), torch.nn.Linear(5, 1))

    def loss(self, model, batch):
        if os.path.exists("greedy") and os.environ["RANK"] == "1":
            torch.empty(2**60)
        loss = model(batch.to(next(model.parameters()).device) / 100).square().mean()
        loss.register_hook(lambda weight: self.note(batch) if weight else None)
        return loss

    def note(self, batch):
        with open(f"seen-{os.environ['RANK']}", "a") as file:
            print(*batch.int().flatten().tolist(), file=file)
"""

SCRIPT = """
import os, sys, torch, isles

model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with isles.Learner(model, optimizer, **({"seed": 3} if "--seed" in sys.argv else {})) as learner:
    print(learner.name, learner.record.seed, learner.record.sync.interval_steps, learner.record.budget.tokens)
    print("hash seed", os.environ["PYTHONHASHSEED"])
    for _ in range(10):
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=4)
if "RANK" in os.environ:
    torch.distributed.destroy_process_group()
"""


def torchrun(*arguments, cwd=None):
    rendezvous = ("--master-addr=127.0.0.1", f"--master-port={free_address().control_port}")
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", *rendezvous, *map(str, arguments)]
    loopback = dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), LOOPBACK_INTERFACE)
    with subprocess.Popen(command, cwd=cwd, env=os.environ | loopback) as process:
        try:
            assert process.wait(2 * WAIT_SECONDS) == 0
        finally:
            process.terminate()


def rank_pids(run):
    return [one["rank_pids"] for one in run.events("up") if "rank_pids" in one]


@pytest.mark.parametrize(
    "chosen", [pytest.param([0, 2, 3], id="main"), pytest.param([1, 4], id="others", marks=pytest.mark.soak)]
)
def test_steps_match_one_process_with_one_large_batch(tiny_model, chat_file, image_folder, chosen):
    text = {"data": str(chat_file(range(13))), "eval_data": str(chat_file(range(13, 15), "held-out.jsonl"))}
    tied = str(tiny_model("gpt2"))
    cases = [
        {**text, "model": tied},
        {**text, "model": tied, "lora_rank": 1},
        {**text, "model": str(tiny_model()), "lora_rank": 3, "dtype": "bf16"},
        {**text, "model": str(tiny_model("mixtral", router_aux_loss_coef=1.0))},
        {"model": str(tiny_model("vit")), "data": str(image_folder(count=4)), "lora_rank": 2},
    ]
    torchrun(Path(__file__).with_name("step_cases.py"), json.dumps([cases[number] for number in chosen]))


def test_ddp_ranks_read_every_example_once_per_epoch_and_report_out_of_memory(small_run, tmp_path):
    (tmp_path / "counting.py").write_text(TASK)
    flags = ("--task=counting:Task", "--workers=us=1", "--ranks=2", "--no-evaluator", DEVICE)
    summary = small_run.finish(small_run.start(*flags, "--epochs=2", "--batch-size=3", "--grad-accum=2"))
    seen = [Counter(map(int, (tmp_path / f"seen-{rank}").read_text().split())) for rank in range(2)]
    assert seen[0] + seen[1] == dict.fromkeys(range(101), 2)
    assert (summary["tokens_merged"], summary["num_learners"], summary["restarts"]) == (202, 1, 0)

    (tmp_path / "greedy").touch()
    result = small_run.isles("up", small_run.run_dir, "--tokens=400")
    assert "us-0 ran out of memory: rank 1: Out of memory" in result.stderr
    assert len(rank_pids(small_run)) == 2


def test_a_sharded_worker_survives_a_dead_rank_and_resumes_with_other_ranks(small_run):
    run = small_run
    flags = ("--workers=us=1", "--ranks=2", "--parallel=fsdp", "--no-evaluator", "--set=worker.checkpoint_seconds=0.2")
    process = run.begin(*flags, DEVICE, "--tokens=100M")

    def await_training(num_joins):
        run.wait_for(process, lambda: run.count("us-0", "learner.joined") == num_joins, "a join")
        before = run.count("broker", "round.committed")
        run.wait_for(process, lambda: run.count("broker", "round.committed") > before + 3, "four rounds")

    def stop():
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_SECONDS) == 130
        return [one for one in run.events("us-0") if one["event"] == "learner.drained"][-1]

    await_training(1)
    os.kill(rank_pids(run)[0][1], signal.SIGKILL)
    await_training(2)
    first = stop()
    process = run.start("--ranks=3")
    await_training(3)
    second = stop()
    assert (first["is_complete"], second["is_complete"]) == (True, True)
    assert second["tokens"] - first["tokens"] == (second["steps"] - first["steps"]) * 3 * 4 * 32 > 0
    assert [one["code"] for one in run.events("up") if one["event"] == "child.died"] == [-signal.SIGKILL]
    assert not [pid for pids in rank_pids(run) for pid in pids if birth_of(pid)]
    assert run.isles("check", run.run_dir).returncode == 0


@pytest.mark.soak
def test_lora_under_fsdp_leaves_the_model_that_was_validated(small_run, tiny_model, chat_file):
    from transformers import AutoModelForCausalLM

    from isles.workers.trainer.tasks.discovery import load_task

    settings = {"model": str(tiny_model("gpt2")), "data": str(chat_file())}
    flags = (*(f"--{name}={value}" for name, value in settings.items()), "--lora-rank=3", "--gradient-checkpointing")
    process = small_run.start(*flags, "--lr=0.01", "--epochs=2", "--workers=1", "--ranks=2", "--parallel=fsdp", DEVICE)
    summary, task = small_run.finish(process), load_task("hf", settings)
    assert (summary["tokens_merged"], summary["restarts"]) == (2 * task.tokens_per_epoch, 0)
    assert summary["val_loss_last"] < summary["val_loss_first"] - 0.05
    model = AutoModelForCausalLM.from_pretrained(small_run.run_dir / "model")
    assert task.validation_loss(model) == pytest.approx(summary["val_loss_last"], abs=1e-4)
    assert small_run.events("evaluator")[0]["settings"]["offload"]


def test_a_worker_under_torchrun_is_one_learner_with_an_assigned_id(small_run, tmp_path):
    """`isles up` only supplies the broker and the outer: its script is idle."""
    run = small_run
    process = subprocess.Popen(
        [sys.executable, "-m", "isles.ops.cli.main", "up", run.run_dir, "--workers=1", "--", "sleep", "900"]
    )
    try:
        run.wait_for(process, lambda: run.count("broker", "process.started"), "a broker")
        worker = (Path(sys.executable).with_name("isles"), "worker", f"--config={run.run_dir / 'config.toml'}")
        torchrun("--no-python", *worker, *run.task, "--parallel=ddp", "--tokens=5120", DEVICE, cwd=tmp_path)
        learners = run.ask("status", run.run_dir)["regions"]["local"]
    finally:
        process.kill()
        process.wait()
    assert [(one["learner"], one["steps"], one["tokens"]) for one in learners] == [("worker-1", 20, 5120)]


def test_a_script_gets_its_settings_and_may_end_before_the_budget(small_run, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = ("--workers=us=1", "--tokens=120", "--seed=7", "--sync.interval-steps=5", "--json")
    command = ("--", sys.executable, "train.py")
    for ranks, tokens in ((2, 80), (1, 120)):
        result = small_run.isles("up", small_run.run_dir, *flags, f"--ranks={ranks}", *command)
        assert result.returncode == 0, result.stderr
        summary = json.loads(result.stdout)
        assert (summary["status"], summary["tokens_merged"], summary["restarts"]) == ("finished", tokens, 0)
    assert (small_run.run_dir / "logs" / "us-0.err").read_text().count("us-0 7 5 120\nhash seed 0") == 2
    assert (small_run.run_dir / "model.safetensors").exists()
    assert not small_run.events("evaluator")
    assert small_run.isles("check", small_run.run_dir).returncode == 0
    assert "Add its command again" in small_run.isles("up", small_run.run_dir).stderr

    overridden = small_run.isles("up", *flags, *command, "--seed")
    assert (overridden.returncode, "seed is 3 in this run and 7 here" in overridden.stderr) == (1, True)
    assert (tmp_path / "runs" / "train" / "summary.json").exists()
