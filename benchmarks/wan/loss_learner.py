"""One process of `loss.py`: trains the small GPT with one method, and prints its loss curve as JSON.

Steps are padded with sleep to a fixed length, and synchronisation adds to that. The first learner copies its
parameters as it goes and evaluates the copies afterwards, so that evaluation takes no time from training.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters

from benchmarks.convergence.simulator import shards_of
from benchmarks.quality.training import gpt_task
from benchmarks.wan.learner import Alone, DataParallel, DiLoCo, Method
from benchmarks.wan.loss_rows import TORCHFT
from benchmarks.wan.streaming import StreamingDiLoCo
from isles.proto.run_record import Budget, SyncSettings
from isles.workers.learner import Learner
from isles.workers.learner.sync import costs
from isles.workers.sampling.shards import NUM_SHARDS

POINTS: Final = 25
DEEP: Final = {"layers": 4, "width": 48, "context": 32, "batch_size": 4}
"""The GPT of --limited: enough matrices for the fragments of a large model, and cheap steps."""


class Isles(Alone):
    """A `Learner` with default settings, except for --fragments."""

    def __init__(self, given: argparse.Namespace, model: nn.Module, optimizer: Any, tokens: int) -> None:
        self._tokens = tokens
        budget = Budget(tokens=given.learners * given.steps * tokens)
        sync = SyncSettings(num_fragments=given.fragments) if given.fragments else None
        self._learner = Learner(
            model,
            optimizer,
            broker=given.broker,
            key=Path(given.key),
            learner=f"l{given.site}",
            budget=budget,
            sync=sync,
        )
        # Padded steps stand in for a GPU, beside which isles does not count background coding as overhead.
        with patch.object(costs, "BACKGROUND", () if given.limited else costs.BACKGROUND):
            self._learner.start()

    def after_step(self) -> None:
        self._learner.step(tokens=self._tokens)

    def barrier(self) -> None:
        """Wait until the model holds the work of all learners."""
        deadline = time.monotonic() + 60
        while not (self._learner.flush(0.05) and self._learner.is_finished):
            if time.monotonic() > deadline:
                raise SystemExit("the run did not merge its whole budget")

    def versions(self) -> int:
        return self._learner.versions[0]

    def close(self) -> None:
        self._learner.close()


def make_method(given: argparse.Namespace, model: nn.Module, optimizer: Any, tokens: int) -> Method:
    match given.method:
        case "isles":
            return Isles(given, model, optimizer, tokens)
        case "data-parallel":
            return DataParallel(given, model)
        case "diloco":
            return DiLoCo(given, model, rate=given.diloco_rate, momentum=given.diloco_momentum)
    return StreamingDiLoCo(given, model, optimizer) if given.method.startswith(TORCHFT) else Alone()


def copy_parameters(model: nn.Module, method: Method) -> list[Tensor]:
    """Copy the parameters to evaluate. torchft ends without a last merge, so the better of its two sets counts."""
    local = parameters_to_vector(model.parameters()).detach()
    return [local, method.global_parameters()] if isinstance(method, StreamingDiLoCo) else [local]


def wait_for_all() -> None:
    print("{}", flush=True)
    sys.stdin.readline()


def train(given: argparse.Namespace) -> None:
    """Train, and print a line when ready, half-way, at the end, and with the result."""
    torch.set_num_threads(1)
    task = gpt_task(given.text, given.rate, "adamw", **(DEEP if given.limited else {}))
    model = task.build_model(given.seed)
    optimizer = task.make_optimizer(model)
    count = 1 if given.method.startswith("alone") else given.learners
    batches = task.batches(shards_of(given.site, NUM_SHARDS // count), given.seed)
    num_steps = given.steps * given.learners // (2 if given.method == "alone-half" else count)
    computed_at = 0.0
    # The first hook, so that the time in torchft's hook adds to the step.
    optimizer.register_step_post_hook(lambda *_: time.sleep(max(0.0, computed_at - time.monotonic())))
    method = make_method(given, model, optimizer, task.tokens_per_batch)
    wait_for_all()
    copies: list[tuple[int, float, list[Tensor]]] = []
    begun = time.monotonic()
    for step in range(1, num_steps + 1):
        computed_at = time.monotonic() + given.pace_seconds
        for group in optimizer.param_groups:
            group["lr"] = task.schedule.at((step - 1) / num_steps)
        task.loss(model, batches.next_batch()).backward()  # type: ignore[no-untyped-call]
        computed_at -= time.monotonic()
        method.after_backward()
        computed_at += time.monotonic()
        clip_grad_norm_(model.parameters(), task.gradient_norm_max)
        optimizer.step()
        optimizer.zero_grad()
        method.after_step()
        if step == (num_steps + 1) // 2:
            print("{}", flush=True)
        if step % max(1, num_steps // POINTS) == 0 and step < num_steps:
            copies.append((step, time.monotonic() - begun, copy_parameters(model, method)))
    speed = num_steps * given.pace_seconds / (time.monotonic() - begun)
    method.barrier()
    copies.append((num_steps, time.monotonic() - begun, copy_parameters(model, method)))
    rounds = method.versions()
    wait_for_all()
    method.close()

    def loss_of(values: Tensor) -> float:
        vector_to_parameters(values, model.parameters())
        return task.validation_loss(model)

    curve = [(seconds, min(map(loss_of, sets))) for _, seconds, sets in copies if given.site == 0]
    steps = [step for step, _, _ in copies]
    print(json.dumps({"curve": curve, "steps": steps, "speed": speed, "rounds": rounds}), flush=True)
