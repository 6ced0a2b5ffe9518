"""Train a tiny model on a device in each precision and format, and compare it with fp32 on the CPU."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import torch
from torch import nn

from isles.ops.doctor.findings import Finding
from isles.proto.codec.torch_codec import HOST
from isles.proto.run.record import Scalar
from isles.workers.learner.settings import Precision, WorkerSettings
from isles.workers.trainer.models.blocks import offload_blocks
from isles.workers.trainer.tasks.base import PRETRAINED
from isles.workers.trainer.tasks.configured import MicroBatchTask
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.memory_plan import initial_plan
from isles.workers.trainer.training.precision import autocast
from isles.workers.trainer.training.step import InnerStep

NUM_STEPS: Final = 8
TOLERANCE: Final = 0.05
"""Largest difference in loss from the CPU's. Rounding gives a tenth of it; the steps lower the loss by ten times it."""


def check_steps(name: str, settings: Mapping[str, Scalar], device: torch.device, precision: Precision) -> Finding:
    """Train with packing, micro-batches and checkpointing, then validate as an offloaded evaluator does."""
    task = load_task(PRETRAINED, settings).micro_batching
    assert task is not None
    expected = _train(task, HOST, "fp32", is_lean=False)[0]
    losses, model = _train(task, device, precision, is_lean=True)
    evaluated = task.build_model(1).eval()
    evaluated.load_state_dict({key: one for key, one in model.named_parameters() if one.requires_grad}, strict=False)
    expected.append(task.validation_loss(evaluated))
    offload_blocks(evaluated, lambda values: values.to(device))
    with torch.no_grad(), autocast(precision, device):
        losses.append(task.validation_loss(evaluated))
    differences = torch.tensor(losses) - torch.tensor(expected)
    text = f"the loss fell from {losses[0]:.2f} to {losses[-1]:.2f}, within {differences.abs().max():.4f} of the CPU's"
    if bool((differences.abs() <= TOLERANCE).all()) and losses[-1] < losses[0] - TOLERANCE:
        return Finding(name, "ok", text)
    text = f"the loss went from {losses[0]:.2f} to {losses[-1]:.2f}, and on the CPU to {expected[-1]:.2f}"
    return Finding(name, "wrong", text, "train with another --precision, and report this output")


def _train(
    task: MicroBatchTask, device: torch.device, precision: Precision, *, is_lean: bool
) -> tuple[list[float], nn.Module]:
    model = task.build_on(1, device).train()
    adapters = torch.Generator().manual_seed(1)  # equal on all devices, whose own generators differ
    for key, parameter in model.named_parameters():
        if "lora_A" in key:
            parameter.data.copy_(0.1 * torch.randn(parameter.shape, generator=adapters))
    plan = initial_plan(task, model, 0)
    plan = replace(plan, size=2, checkpointing=True) if is_lean else plan
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings(precision=precision), plan)
    stream = task.batches(dict.fromkeys(range(NUM_STEPS * task.config.batch_size), 0), 1)
    return [step.run(stream).loss for _ in range(NUM_STEPS)], model
