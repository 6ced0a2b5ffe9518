"""Defaults for a custom task."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from isles.proto.errors import ConfigError, UsageError
from isles.workers.tasks.base import Task
from isles.workers.tasks.custom import CustomTask
from isles.workers.tasks.sharing import adopt_custom


class Line(Task):
    dataset = TensorDataset(torch.arange(100.0).unsqueeze(1))

    def __init__(self):
        self.seen = []

    def build_model(self, seed):
        return nn.Linear(1, 1)

    def loss(self, model, batch):
        self.seen += batch[0].flatten().tolist()
        return batch[0].mean()


def test_a_dataset_is_split_into_training_and_validation_examples():
    own = Line()
    task = CustomTask(own, {"batch_size": 19})
    assert (task.tokens_per_epoch, task.tokens_per_batch) == (95, 19)
    assert task.validation_loss(None) == pytest.approx(sum(own.seen) / 5)
    stream = task.batches(dict.fromkeys(range(95), 0), 1)
    for _ in range(5):
        task.loss(None, stream.next_batch())
    assert sorted(own.seen) == list(range(100))


def test_the_schedule_peaks_at_the_rate_of_the_tasks_own_optimizer():
    own = Line()
    own.make_optimizer = lambda model: torch.optim.SGD(model.parameters(), lr=0.25)
    assert CustomTask(own, {}).schedule.peak == 0.25
    assert CustomTask(own, {"learning_rate": 0.5}).schedule.peak == 0.5


def test_sampling_names_the_missing_method():
    with pytest.raises(UsageError, match=r"sample\(\)"):
        CustomTask(Line(), {}).sample(None, "", 1, temperature=0, seed=0)


def test_paths_stay_local_and_the_batch_size_is_a_default():
    record = CustomTask(
        Line(), {"width": 3, "data": "/here", "trust_remote_code": True, "batch_size": 8}
    ).shared_settings
    assert adopt_custom(record, {}) == {"width": 3, "batch_size": 8}
    assert adopt_custom(record, {"data": "/there", "batch_size": 2}) == {"width": 3, "data": "/there", "batch_size": 2}


def test_a_list_of_optimizers_is_refused():
    own = Line()
    own.make_optimizer = lambda model: [torch.optim.SGD(model.parameters(), lr=0.25)]
    with pytest.raises(ConfigError, match="make_optimizer returned a list"):
        CustomTask(own, {}).schedule.at(0)
