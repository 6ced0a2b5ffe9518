from types import SimpleNamespace

import pytest
import torch

from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.training.step import InnerStep


@pytest.mark.parametrize(
    ("loss_of", "is_applied", "scale"),
    [
        pytest.param(lambda output: 4 * output, True, 8192, id="overflow"),
        pytest.param(lambda output: (0 * output).sqrt(), False, 65536, id="NaN gradient"),
        pytest.param(lambda output: torch.nan * output, False, 65536, id="NaN loss"),
    ],
)
def test_the_fp16_scale_falls_only_if_that_helps(loss_of, is_applied, scale):
    model = torch.nn.Linear(1, 1)
    task = SimpleNamespace(loss=lambda _, batch: loss_of(model(batch).float().sum()))
    task.count_tokens, task.gradient_norm_max = len, 1.0
    step = InnerStep(task, model, torch.optim.SGD(model.parameters()), WorkerSettings(precision="fp16"))
    assert step.train_on([torch.ones(1, 1)], 1).is_applied == is_applied
    assert step._scaler.get_scale() == scale
