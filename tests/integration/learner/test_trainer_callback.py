"""The guide's callback, in a stand-in for the trainer that it is written for: one that calls in the same order."""

from __future__ import annotations

import re
from functools import partial
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.nn import functional

from isles.proto.run_record import Budget
from isles.workers.learner import Learner

GUIDE = Path(__file__).resolve().parents[3] / "docs/guides/training-loop.md"
TOKENS = 10
NUM_STEPS = 20


class Trainer:
    """Steps of the optimizer, the schedule and the callbacks, until one of these says that it is enough."""

    def __init__(self, model: Any, args: Any, *, train_dataset: Any, callbacks: Any, optimizers: Any) -> None:
        self.model, self.args, self.rows, self.callbacks = model, args, train_dataset, callbacks
        self.optimizer, self.schedule = optimizers

    def train(self) -> None:
        control = SimpleNamespace(should_training_stop=False)
        for step in range(self.args.max_steps):
            functional.mse_loss(self.model(self.rows), self.rows.sum(1, keepdim=True)).backward()
            self.optimizer.step()
            self.schedule.step()
            self.model.zero_grad()
            for one in self.callbacks:
                one.on_step_end(self.args, SimpleNamespace(global_step=step), control, model=self.model)
            if control.should_training_stop:
                return


def run_the_guide(world: Any, name: str) -> Any:
    """Runs the guide's program as this learner in the current folder; returns the module with all its names."""
    (program,) = re.findall(r"```python\n(class LearnerCallback.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)
    path = Path("guide_loop.py")
    path.write_text(program, encoding="utf-8")
    spec = spec_from_file_location("guide_loop", path)
    assert spec is not None
    assert spec.loader is not None
    loop = module_from_spec(spec)
    vars(loop).update(
        Learner=partial(Learner, connect=world.transport.connect, sync=world.sync),
        Path=Path,
        TOKENS_PER_STEP=TOKENS,
        Trainer=Trainer,
        TrainerCallback=object,
        TrainingArguments=SimpleNamespace,
        broker="tcp://127.0.0.1:7700",
        budget=Budget(tokens=NUM_STEPS * TOKENS),
        model=torch.nn.Linear(4, 1),
        name=name,
        rows=torch.randn(16, 4),
        torch=torch,
    )
    spec.loader.exec_module(loop)
    return loop


def test_the_guides_trainer_ends_with_the_budget_and_leaves_a_finished_run_alone(
    make_world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    world = make_world()
    first = run_the_guide(world, "us-0")
    assert first.learner.is_finished
    assert first.learner.tokens == first.learner.num_steps * TOKENS == NUM_STEPS * TOKENS
    first.rate.step()
    assert first.optimizer.param_groups[0]["lr"] == 0.0, "the rate falls with the run's progress, which is complete"
    late = run_the_guide(world, "eu-0")
    assert late.learner.num_steps == 0
    assert late.learner.versions == first.learner.versions
    assert torch.allclose(late.model.weight, first.model.weight, atol=1e-2)
