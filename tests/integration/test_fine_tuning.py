"""`isles up --model --data` on real processes. Results are checked with plain transformers."""

import json
import os
import shutil
import signal
from pathlib import Path

import pytest
import torch

from isles.ops.cli.main import run as run_command
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def train_through_kills(run, *flags):
    """Train with two workers, and kill -9 one of them and then the broker."""
    process = run.start("--workers=us=2", *flags)
    run.wait_for(process, lambda: run.contributors() == {"us-0", "us-1"}, "work of both workers")
    run.wait_for(process, lambda: run.count("broker", "round.committed"), "a round")
    os.kill(run.pid("us-1"), signal.SIGKILL)
    os.kill(run.pid("broker"), signal.SIGKILL)
    process.wait(3 * WAIT_SECONDS)
    summary = run.finish(process)
    assert summary["restarts_by_process"] == {"broker": 1, "us-1": 1}
    assert summary["val_loss_last"] < summary["val_loss_first"]
    checked = run.isles("check", run.run_dir)
    assert checked.returncode == 0, checked.stdout
    return summary


@torch.no_grad()
def chat_loss(folder, chats):
    """Nats per token of the answers, up to and including the end of the turn."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer, losses = AutoTokenizer.from_pretrained(folder), []
    for line in chats.read_text().splitlines():
        messages = json.loads(line)["messages"]
        start = len(tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True)["input_ids"])
        ids = tokenizer.apply_chat_template(messages)["input_ids"]
        ids = torch.tensor(ids[: ids.index(tokenizer.eos_token_id, start) + 1])
        logits = model(ids[None]).logits[0]
        losses.append(torch.nn.functional.cross_entropy(logits[start - 1 : -1], ids[start:], reduction="none"))
    return float(torch.cat(losses).mean())


def test_a_lora_run_trains_exactly_its_epochs_and_leaves_usable_models(
    small_run, tiny_model, chat_file, monkeypatch, start_together
):
    release = start_together(2, is_held=True)
    monkeypatch.setenv("HF_TOKEN", "hf_secret_of_this_machine")
    model, data, held_out = tiny_model(), chat_file(), chat_file(range(50, 56), "held-out.jsonl")
    flags = (f"--model={model.name}", f"--data={data.name}", f"--eval-data={held_out}", "--lora-rank=4", "--lr=0.01")
    single = "--set=worker.us-1.batch_size=2"
    process = small_run.start(*flags, single, "--workers=US=2", "--epochs=2", "--save-every=2k", "--save-best")
    output = small_run.read_until(process, "too few to learn much")  # not printed once the run is over
    release()
    output += process.communicate(timeout=3 * WAIT_SECONDS)[0]
    assert output.count("LoRA trains") == 1
    for part in ("starting: ", "for each of 2 workers", "a LoRA adapter of", "--merge"):
        assert part in output, part
    assert f"up --run-dir {small_run.run_dir} --epochs 4\n" in output
    for worker in ("us-0", "us-1"):  # the one that loses the race to start the run may adopt another batch size
        plans = {one["peak_bytes"] for one in small_run.events(worker) if one["event"] == "memory.planned"}
        assert output.count(f"{worker}: Micro-batches of up to") == len(plans) > 0
    summary = small_run.finish(process)
    assert small_run.contributors() == {"us-0", "us-1"}
    assert summary["val_loss_first"] - 0.1 > summary["val_loss_last"]
    assert chat_loss(small_run.run_dir / "model", held_out) == pytest.approx(summary["val_loss_last"], abs=1e-4)

    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(small_run.run_dir / "model")
    chats = [json.loads(line)["messages"] for line in data.read_text().splitlines()]
    assert summary["tokens_merged"] == 2 * sum(map(len, tokenizer.apply_chat_template(chats)["input_ids"]))
    best = small_run.run_dir / "models" / "best"
    lowest = min(one["value"] for one in small_run.events("evaluator") if one["event"] == "loss.evaluated")
    assert chat_loss(best, held_out) == pytest.approx(lowest, abs=1e-4)
    assert (str(best) in output) == summary["is_best_better"]
    saved = sorted((small_run.run_dir / "models").glob("tokens-*"))
    assert chat_loss(saved[0], held_out) < summary["val_loss_first"]
    merged = small_run.run_dir.parent / "merged"
    assert small_run.isles("export", small_run.run_dir, "--merge", f"--output={merged}").returncode == 0
    assert chat_loss(merged, held_out) == pytest.approx(summary["val_loss_last"], abs=1e-4)
    assert not [path for path in small_run.run_dir.rglob("*") if path.is_file() and b"hf_secret" in path.read_bytes()]


@pytest.mark.soak
def test_a_mixture_of_experts_survives_kills_and_trains_further_epochs(
    small_run, tiny_model, chat_file, start_together
):
    start_together(2)
    held_out = chat_file(range(50, 56), "held-out.jsonl")
    flags = (f"--model={tiny_model('mixtral')}", f"--data={chat_file()}", f"--eval-data={held_out}", "--lr=0.003")
    first = train_through_kills(small_run, *flags, "--epochs=10", "--step-seconds=0.2")
    second = small_run.finish(small_run.start("--epochs=15", "--batch-size=8"))
    assert second["tokens_merged"] == pytest.approx(1.5 * first["tokens_merged"], rel=0.1)
    assert chat_loss(small_run.run_dir / "model", held_out) == pytest.approx(second["val_loss_last"], abs=1e-4)


@pytest.mark.soak
def test_an_image_classifier_survives_kills_and_reports_its_accuracy(
    small_run, tiny_model, image_folder, start_together
):
    start_together(2)
    from PIL import Image
    from transformers import AutoImageProcessor, AutoModelForImageClassification

    held_out, data = image_folder("held-out", count=3), image_folder(count=19)  # the first three are left out
    flags = (f"--model={tiny_model('vit')}", f"--data={data}", f"--eval-data={held_out}", "--lr=0.003")
    summary = train_through_kills(small_run, *flags, "--epochs=8", "--step-seconds=0.2")
    assert summary["val_accuracy_last"] == 1.0
    model = AutoModelForImageClassification.from_pretrained(small_run.run_dir / "model")
    processor, paths = AutoImageProcessor.from_pretrained(small_run.run_dir / "model"), list(held_out.rglob("*.png"))
    inputs = processor([Image.open(path).convert("RGB") for path in paths], return_tensors="pt")
    labels = torch.tensor([model.config.label2id[path.parent.name] for path in paths])
    assert model(**inputs, labels=labels).loss.item() == pytest.approx(summary["val_loss_last"], abs=1e-4)


@pytest.mark.soak
def test_private_sites_train_on_their_own_data_without_leases(small_run, tiny_model, chat_file, capsys, start_together):
    start_together(2)
    own = f"--set=worker.us-1.data={chat_file(range(100, 160), 'site.jsonl')}"
    flags = (f"--model={tiny_model()}", f"--data={chat_file()}", "--private-data", own, "--lora-rank=4", "--lr=0.01")
    summary = small_run.finish(small_run.start(*flags, "--workers=us=2", "--tokens=20k", "--step-seconds=0.1"))
    assert small_run.contributors() == {"us-0", "us-1"}
    assert summary["val_loss_last"] < summary["val_loss_first"]
    texts = {
        one["text"] for name in ("us-0", "us-1") for one in small_run.events(name) if one["event"] == "data.prepared"
    }
    assert len(texts) == 2
    assert small_run.count("broker", "shards.leased") == 0

    merged = small_run.run_dir.parent / "merged"
    assert run_command(["export", str(small_run.run_dir), "--merge", f"--output={merged}"]) == 0
    assert (merged / "model.safetensors").exists()
    assert chat_loss(merged, chat_file()) == pytest.approx(
        chat_loss(small_run.run_dir / "model", chat_file()), abs=1e-4
    )
    capsys.readouterr()
    assert run_command(["sample", str(small_run.run_dir), "--prompt=Where?"]) == 0
    assert capsys.readouterr().out.startswith("Where?\n")
    other = small_run.isles("up", small_run.run_dir, f"--model={tiny_model(seed=1)}")
    assert (other.returncode, "content digest" in other.stderr) == (2, True)


@pytest.mark.soak
def test_a_task_with_only_model_data_and_loss_trains(small_run, start_together):
    start_together(2)
    shutil.copy(Path(__file__).parents[2] / "examples" / "minimal_task.py", small_run.run_dir.parent)
    flags = ("--task=minimal_task:Sine", "--workers=2", "--epochs=5", "--batch-size=32", "--lr=0.01")
    summary = small_run.finish(small_run.start(*flags))
    assert len(small_run.contributors()) == 2
    assert summary["tokens_merged"] == 5 * 1900
    assert summary["val_loss_last"] < 0.1 * summary["val_loss_first"]


@pytest.mark.long
def test_running_out_of_memory_names_the_flags_and_restarts_nothing(small_run):
    source = (Path(__file__).parents[2] / "examples" / "minimal_task.py").read_text()
    greedy = source.replace("return nn.functional", "torch.empty(2**60)\n        return nn.functional")
    (small_run.run_dir.parent / "greedy.py").write_text(greedy)
    result = small_run.isles("up", small_run.run_dir, "--task=greedy:Sine", "--workers=us=1", "--no-evaluator")
    assert result.returncode == 1
    assert "Lower --batch-size" in result.stderr
    assert small_run.count("us-0", "process.started") == 1


@pytest.mark.long
def test_a_hub_model_is_pinned_to_a_commit(chat_file):
    from isles.workers.trainer.tasks.discovery import load_task
    from isles.workers.trainer.training.run_task import shared_task_settings

    name, data = "HuggingFaceTB/SmolLM2-135M-Instruct", chat_file(range(3), "held-out.jsonl")
    task = load_task("hf", {"model": name, "data": str(chat_file([3])), "eval_data": str(data), "lora_rank": 8})
    shared = shared_task_settings(task)
    assert (shared["model"], len(shared["revision"])) == (f"hf://{name}", 40)
    model = task.build_model(1).eval()
    assert task.validation_loss(model) == pytest.approx(chat_loss(name, data), abs=1e-4)
    assert "Paris" in task.sample(model, "What is the capital of France?", 12, temperature=0, seed=0)


@pytest.mark.soak
def test_smollm2_with_lora_survives_kills(small_run, chat_file):
    held_out = chat_file(range(50, 56), "held-out.jsonl")
    flags = ("--model=HuggingFaceTB/SmolLM2-135M-Instruct", f"--data={chat_file(range(48))}", f"--eval-data={held_out}")
    summary = train_through_kills(small_run, *flags, "--lora-rank=8", "--epochs=1")
    assert chat_loss(small_run.run_dir / "model", held_out) == pytest.approx(summary["val_loss_last"], abs=1e-4)


@pytest.mark.soak
def test_distilgpt2_fully_fine_tuned_survives_kills(small_run):
    """Trains on the text file in SOAK_TEXT, such as WikiText-2, or else on the licence."""
    from transformers import AutoModelForCausalLM

    from isles.workers.trainer.tasks.discovery import load_task

    data = os.environ.get("SOAK_TEXT") or shutil.copy(
        Path(__file__).parents[2] / "LICENSE", small_run.run_dir.parent / "a.txt"
    )
    settings = {
        "model": "distilbert/distilgpt2",
        "data": str(data),
        "context": 128,
        "batch_size": 2,
        "validation_windows": 8,
    }
    flags = (f"--set=task.{name}={value}" for name, value in settings.items())
    summary = train_through_kills(small_run, *flags, "--tokens=6k")
    model = AutoModelForCausalLM.from_pretrained(small_run.run_dir / "model")
    assert load_task("hf", settings).validation_loss(model) == pytest.approx(summary["val_loss_last"], abs=1e-4)
