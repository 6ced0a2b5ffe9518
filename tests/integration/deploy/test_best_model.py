"""A LoRA run overfits and stops early, and the commands of its summary give the best loss in plain transformers."""

# ruff: noqa: T201 - with `pytest -s`, this shows what the user sees

import json
import os
import random
import re
import shlex
from pathlib import Path

import pytest
import torch

from support.compose import LocalProject
from support.wait import WAIT_SECONDS

# In CI, test_early_stopping.py and test_compose_services.py hand over a best model.
pytestmark = [pytest.mark.soak, pytest.mark.timeout(2400)]

FLAGS = "--data ./rows.jsonl --eval-data ./held.jsonl --lora-rank 8 --lr-scheduler-type constant --warmup-ratio 0"
TINY = "--lr 0.01 --epochs 400 --step-seconds 0.1 --early-stopping-patience 8 --set evaluator.quiet_seconds=1"
REAL = "--lr 0.002 --epochs 40 --batch-size 4 --early-stopping-patience 3"


def write_rows(folder):
    """Codes whose form can be learnt, and whose content can only be memorised."""
    chance = random.Random(0)
    for name in ("rows.jsonl", "held.jsonl"):
        pairs = ((f"{chance.randrange(10**4):04}=", "".join(chance.choices("abcdefgh", k=12))) for _ in range(16))
        rows = (json.dumps({"prompt": prompt, "completion": completion}) + "\n" for prompt, completion in pairs)
        (folder / name).write_text("".join(rows))


@torch.no_grad()
def loss_of(folder, held):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer, losses = AutoTokenizer.from_pretrained(folder), []
    for row in map(json.loads, held.read_text().splitlines()):
        start = len(tokenizer(row["prompt"]).input_ids)
        ids = torch.tensor(tokenizer(row["prompt"] + row["completion"] + tokenizer.eos_token).input_ids)
        logits = model(ids[None]).logits[0]
        losses.append(torch.nn.functional.cross_entropy(logits[start - 1 : -1], ids[start:], reduction="none"))
    return float(torch.cat(losses).mean())


def check_hints(output, results, run_isles):
    """Run the summary's commands with `run_isles`, and compare the merged model with the reported losses."""
    from transformers import AutoConfig

    print(output)
    summary = json.loads((results / "summary.json").read_text())
    best = min(point["value"] for point in summary["losses"])
    assert summary["early_stop"]["stretch"] == "epoch"
    assert summary["best"]["loss"] == best < summary["val_loss_last"]
    assert re.search(r"best adapter +\S*models/best\n", output)
    sample, merge = (shlex.split(re.search(rf"isles ({name} .*)", output)[1]) for name in ("sample", "export"))
    assert "--best" in sample
    run_isles(*sample, "--num-tokens=3")
    run_isles(*merge)
    merged = loss_of(folder := results / Path(merge[-1]).name, results.parent / "held.jsonl")
    print(f"merged: {merged:.4f}, best: {best:.4f}, last: {summary['val_loss_last']:.4f}")
    is_rounded = AutoConfig.from_pretrained(folder).dtype != torch.float32  # a merge takes the base model's type
    assert merged == pytest.approx(best, abs=0.02 if is_rounded else 1e-3)


@pytest.fixture
def write_task(request, tiny_model):
    """Write the model and the data into a folder, and return the flags that train them."""

    def write(folder):
        write_rows(folder)
        if request.param == "tiny":
            tiny_model(initializer_range=0.2).rename(folder / "base")
        else:
            from huggingface_hub import snapshot_download

            patterns = ["*.json", "*.txt", "*.safetensors"]
            snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", local_dir=folder / "base", allow_patterns=patterns)
        return f"--model ./base {FLAGS} {TINY if request.param == 'tiny' else REAL}"

    return write


@pytest.mark.parametrize("write_task", ["tiny", "real"], indirect=True)
def test_isles_up_hands_over_the_best_model(write_task, start, tmp_path):
    def run_isles(*arguments):
        process = start("isles", *arguments, HF_HUB_OFFLINE="1")
        process.wait(5 * WAIT_SECONDS)
        return process.finish()

    output = run_isles("up", "run", *shlex.split(write_task(tmp_path)), "--workers=1", "--port=0")
    check_hints(output, tmp_path / "run", run_isles)


@pytest.mark.parametrize("write_task", ["tiny", "real"], indirect=True)
def test_compose_leaves_the_best_model_on_the_host(write_task, start, deploy, tmp_path):
    project = LocalProject(start, tmp_path, deploy.parent)
    (project.folder / ".env").write_text(f'FLAGS="{write_task(project.folder)}"\nEU=0\n')
    try:
        assert project.up() is None
        waiting, follower = project.wait(), project.services()["follower"]
        waiting.wait(5 * WAIT_SECONDS)
        mount = os.fspath(tmp_path / "containers/wait-run")  # which stands for / in that container
        output = waiting.finish().replace(mount, "")
        check_hints(
            output, project.folder / "results", lambda *words: project.run("follower", follower, words).finish()
        )
    finally:
        project.down()
