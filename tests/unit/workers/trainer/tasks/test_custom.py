"""Defaults for a custom task."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from isles.proto.errors import ConfigError, RefusedError, UsageError
from isles.workers.trainer.tasks.adapter import as_task
from isles.workers.trainer.tasks.base import EXPORTS_FOLDER, BaseTask, Task
from isles.workers.trainer.tasks.custom import CustomTask
from isles.workers.trainer.tasks.sharing import adopt_custom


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
    assert (task.num_train_examples, task.tokens_per_epoch, task.tokens_per_batch) == (95, 95, 19)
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


def test_a_run_cannot_allow_remote_code():
    record = {"model": "some/repository", "trust_remote_code": True}
    assert adopt_custom(record, {}) == {"model": "some/repository"}
    assert adopt_custom(record, {"trust_remote_code": True}) == record


def test_a_recorded_model_must_be_the_same_everywhere():
    record = CustomTask(Line(), {"model": "small"}).shared_settings
    assert adopt_custom(record, {}) == adopt_custom(record, {"model": "small"}) == {"model": "small"}
    with pytest.raises(RefusedError, match="'small' in this run and 'large' here"):
        adopt_custom(record, {"model": "large"})


def test_a_list_of_optimizers_is_refused():
    own = Line()
    own.make_optimizer = lambda model: [torch.optim.SGD(model.parameters(), lr=0.25)]
    with pytest.raises(ConfigError, match="make_optimizer returned a list"):
        CustomTask(own, {}).schedule.at(0)


@pytest.mark.parametrize("adapt", [as_task, lambda own: CustomTask(own, {})])
def test_the_defaults_use_the_tasks_members_but_not_those_that_only_share_a_name(adapt):
    own = Line()
    own.count_tokens, own.validation_loss = len, lambda model: 0.5
    own.export = own.check_model = own.pretrained = own.default_epochs = "means something else"
    task = adapt(own)
    assert (task.count_targets("abc"), task.validation_metrics(None)) == (3, {"loss": 0.5})
    assert (task.exports_folder, task.check_model(), task.pretrained, task.default_epochs) == (False, None, None, None)


def test_a_subclass_of_the_base_class_gets_the_defaults_and_may_assign_members():
    class Saved(BaseTask):
        dataset = Line.dataset

        def __init__(self):
            self.data_summary = "100 points"

        def export(self, model, folder):
            folder.append(model)

    task, folder = CustomTask(Saved(), {"width": 3}), []
    task.export("model", folder)
    assert (task.data_summary, task.num_train_examples, folder) == ("100 points", 95, ["model"])
    assert task.shared_settings == {"width": 3, EXPORTS_FOLDER: True}
