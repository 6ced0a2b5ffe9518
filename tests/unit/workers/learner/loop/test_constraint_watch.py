"""Tell a script that writes to its parameters after each step from one that does not."""

import pytest
import torch
from torch import nn

from isles.workers.learner.loop.constraint_watch import ConstraintWatch


def watch_steps(after_step, num_steps=20, hook=None, dtype=torch.float32):
    torch.manual_seed(0)
    model = nn.Linear(4, 4, dtype=dtype)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if hook is not None:
        optimizer.register_step_post_hook(lambda *_: hook(model.weight))
    watch = ConstraintWatch([optimizer])
    for step in range(num_steps):
        watch.begin_pass(step / num_steps)
        model.weight.grad = torch.randn_like(model.weight)
        optimizer.step()
        with torch.no_grad():
            after_step(model.weight, step)
        watch.end_step()
    watch.close()
    return watch


WRITES = {
    "through data": lambda weight, _: weight.data.clamp_(min=0),
    "new data": lambda weight, _: setattr(weight, "data", weight.data.clamp(min=0)),
    "without an effect": lambda weight, _: weight.clamp_(-100, 100),
    "only near the end": lambda weight, step: step >= 195 and weight.data[0].zero_(),
}


@pytest.mark.parametrize("name", WRITES)
def test_a_write_after_each_step_is_seen(name):
    assert watch_steps(WRITES[name], 200).has_seen


def test_a_write_in_a_hook_of_the_optimizer_is_seen_also_in_16_bits():
    assert watch_steps(lambda *_: None, hook=lambda weight: weight.data[0].zero_(), dtype=torch.bfloat16).has_seen


def test_reads_and_a_single_load_are_no_constraint():
    assert not watch_steps(lambda weight, step: weight.zero_() if step == 3 else weight.norm()).has_seen


def test_a_long_run_has_few_looks():
    assert watch_steps(lambda *_: None, 2000).num_looks < 100
