"""One worker of `rounds.py`: a real `Learner` and AdamW, with noise for gradients, and steps padded with sleep."""

import json
import math
import random
import sys
import time
from pathlib import Path
from typing import Final, NoReturn
from unittest.mock import patch

import torch
from torch import nn

from benchmarks.wan.rounds_cases import Case, worker_name
from benchmarks.wan.rounds_sites import RELAY
from benchmarks.wan.rounds_taps import Trace
from benchmarks.wan.services import BROKER
from isles import Learner
from isles.proto.client.route import Route
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.sync import costs
from isles.workers.trainer.models.gpt import GPT, INIT_STD, GPTConfig

SEED: Final = 2
TOKENS: Final = 256
"""Tokens per step."""
RATE: Final = 0.002
STEP_VALUES_MAX: Final = 8_000_000
"""The tensors of a larger model take turns, so that a step needs little CPU time."""
NOISE_OFFSETS: Final = 1 << 20


def make_model(case: Case) -> nn.Module:
    generator = torch.Generator().manual_seed(SEED)
    if not case.lora_rank:
        return GPT(GPTConfig(case.layers, case.width, heads=4), generator)
    shapes = 2 * case.layers * [(case.lora_rank, case.width), (case.width, case.lora_rank)]
    return nn.ParameterList(INIT_STD * torch.randn(shape, generator=generator) for shape in shapes)


class NoiseGradients:
    """Gaussian gradients that cost no time, since they are views of one vector. All workers share every other one."""

    def __init__(self, model: nn.Module, worker: int) -> None:
        self._parameters = list(model.parameters())
        sizes = [one.numel() for one in self._parameters]
        self._noise = torch.randn(max(sizes) + NOISE_OFFSETS, generator=torch.Generator().manual_seed(SEED))
        self._num_turns = math.ceil(sum(sizes) / STEP_VALUES_MAX)
        self._sources = random.Random("shared"), random.Random(worker)
        self._num_draws = 0

    def draw(self) -> None:
        cycle, turn = divmod(self._num_draws, self._num_turns)
        self._num_draws += 1
        for parameter in self._parameters[turn :: self._num_turns]:
            offset = self._sources[cycle % 2].randrange(NOISE_OFFSETS)
            parameter.grad = self._noise[offset : offset + parameter.numel()].view_as(parameter)


def train(case: Case, worker: int, scratch: Path, trace: Trace) -> NoReturn:
    """Join after one line of standard input, and train from the next until the process is killed."""
    torch.set_num_threads(1)
    model = make_model(case)
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0.1, fused=True)
    gradients = NoiseGradients(model, worker)
    name = worker_name(worker)
    key = scratch / "keys" / f"{name}.key"
    learner = Learner(
        model,
        optimizer,
        broker=Route(None, key, RELAY) if case.has_relay and worker else Route(BROKER, key),
        learner=name,
        budget=Budget(tokens=case.budget_steps * TOKENS),
        sync=SyncSettings(num_fragments=case.fragments) if case.fragments else SyncSettings(),
    )
    _wait_for_all()
    # Padded steps stand in for a GPU, beside which isles does not count background coding as overhead.
    with patch.object(costs, "BACKGROUND", ()):
        learner.start()
    _wait_for_all(parameters=sum(one.numel() for one in model.parameters()), fragments=len(learner.versions))
    while True:
        end = time.monotonic() + case.pace_seconds
        gradients.draw()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0.0, end - time.monotonic()))
        learner.step(tokens=TOKENS)
        trace.add("step")


def _wait_for_all(**facts: int) -> None:
    print(json.dumps(facts), flush=True)
    sys.stdin.readline()
