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

import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters

from benchmarks.convergence.simulator import shards_of
from benchmarks.quality.training import gpt_task
from benchmarks.wan.learner import Alone, DataParallel, DiLoCo, Method
from isles.proto.run_record import Budget
from isles.workers.learner import Learner
from isles.workers.sampling.shards import NUM_SHARDS

POINTS: Final = 25


class Isles(Alone):
    """A `Learner` with default settings."""

    def __init__(self, given: argparse.Namespace, model: nn.Module, optimizer: Any, tokens: int) -> None:
        self._tokens = tokens
        budget = Budget(tokens=given.learners * given.steps * tokens)
        self._learner = Learner(
            model, optimizer, broker=given.broker, key=Path(given.key), learner=f"l{given.site}", budget=budget
        )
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
    return Alone()


def train(given: argparse.Namespace) -> None:
    """Report readiness, wait for a line on standard input, and train."""
    torch.set_num_threads(1)
    task = gpt_task(given.text, given.rate, "adamw")
    model = task.build_model(given.seed)
    optimizer = task.make_optimizer(model)
    count = 1 if given.method == "alone" else given.learners
    batches = task.batches(shards_of(given.site, NUM_SHARDS // count), given.seed)
    num_steps = given.steps * given.learners // count
    method = make_method(given, model, optimizer, task.tokens_per_batch)
    print("{}", flush=True)
    sys.stdin.readline()
    copies: list[tuple[float, Tensor]] = []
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
        time.sleep(max(0.0, computed_at - time.monotonic()))
        method.after_step()
        if step % max(1, num_steps // POINTS) == 0 and step < num_steps:
            copies.append((time.monotonic() - begun, parameters_to_vector(model.parameters()).detach()))
    speed = num_steps * given.pace_seconds / (time.monotonic() - begun)
    method.barrier()
    copies.append((time.monotonic() - begun, parameters_to_vector(model.parameters()).detach()))
    rounds, curve = method.versions(), []
    method.close()
    for seconds, values in copies if given.site == 0 else ():
        vector_to_parameters(values, model.parameters())
        curve.append((seconds, task.validation_loss(model)))
    print(json.dumps({"curve": curve, "speed": speed, "rounds": rounds}), flush=True)
