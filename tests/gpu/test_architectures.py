"""Each architecture trains, validates, samples and exports on a GPU, with the CPU's losses. `make soak` runs all."""

import warnings
from dataclasses import replace

import pytest
import torch

from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.models.blocks import offload_blocks
from isles.workers.trainer.training.memory_plan import initial_plan
from isles.workers.trainer.training.precision import autocast
from isles.workers.trainer.training.step import InnerStep
from support.architecture_sweep import TRAINED, load, make_task, next_token_loss, own_loss

MODES = {
    "full": ("bf16", {}),
    "lora": ("bf16", {"lora_rank": 4}),
    "4-bit": ("fp16", {"lora_rank": 4, "load_in_4bit": True}),
}
TOLERANCE = 2**-8
"""The relative precision of bf16."""
STEPS_MAX = 8
"""fp16 skips steps until its loss scale is small enough."""


@pytest.fixture(autouse=True)
def _quiet():
    warnings.filterwarnings("ignore", module="transformers|torch|bitsandbytes")  # deprecations in their own code


def copy_to_host(task, model):
    """Build the model on the CPU with the trained values, as the export and an offloading evaluator do."""
    copy = task.build_model(1)
    trained = {name: weight for name, weight in model.named_parameters() if weight.requires_grad}
    copy.load_state_dict(trained, strict=False)
    return copy


def check(kind, mode, folder):
    precision, settings = MODES[mode]
    device, task = torch.device("cuda", 0), make_task(kind, folder, torch.bfloat16, **settings)
    model = task.build_on(1, device)
    plan = replace(initial_plan(task, model, 2), checkpointing=task.can_checkpoint(model))
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings(precision=precision), plan)
    batch = task.batches(dict.fromkeys(range(4), 0), seed=1).next_batch()

    def validate(model):
        with autocast(precision, device):
            return task.validation_loss(model.eval())

    before = validate(model)
    model.train()
    results = (step.train_on([batch], 1) for _ in range(STEPS_MAX))
    result = next(result for result in results if result.is_applied)
    if mode != "4-bit":
        assert result.loss == pytest.approx(own_loss(load(kind, folder / "base").train(), batch).item(), rel=TOLERANCE)
    loss = validate(model)
    assert abs(loss - before) > 1e-4

    assert task.sample(model, "Bay 1?", 3, temperature=0, seed=0).startswith("\n")
    offload_blocks(offloaded := copy_to_host(task, model), lambda values: values.to(device))
    assert validate(offloaded) == pytest.approx(loss, rel=TOLERANCE)
    task.save(copy_to_host(task, model), folder / "result", merge=mode != "full")
    exported = load(kind, folder / "result")
    if mode == "full":
        # Each precision is compared with itself, because autocast moves some recurrent models' loss by 0.6 %.
        on_host = task.validation_loss(copy_to_host(task, model).eval())
        assert next_token_loss(exported, batch) == pytest.approx(on_host, rel=1e-5)
        exported, batch = exported.to(device), {name: values.to(device) for name, values in batch.items()}
    # Nemotron's norms follow the GPU's autocast even on the CPU, so a model there runs without it.
    with autocast(precision if mode == "full" else "fp32", device):
        assert next_token_loss(exported, batch) == pytest.approx(loss, rel=TOLERANCE)


@pytest.mark.parametrize(("kind", "mode"), [("qwen3_moe", "full"), ("gpt_oss", "lora"), ("jamba:dense", "4-bit")])
def test_each_mode_trains_samples_and_exports(kind, mode, tmp_path):
    check(kind, mode, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("kind", TRAINED)
def test_every_architecture_trains_samples_and_exports(kind, mode, tmp_path):
    check(kind, mode, tmp_path)
