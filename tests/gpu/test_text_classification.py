"""A text classifier trains on a GPU, and its export gives the same loss on the CPU."""

import pytest
import torch

from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.memory_plan import initial_plan
from isles.workers.trainer.training.precision import autocast
from isles.workers.trainer.training.step import InnerStep
from support.text_classifiers import WORDS, pipeline_loss, save_classifier, write_table


def test_a_classifier_trains_samples_and_exports(tmp_path):
    files = {"model": save_classifier(tmp_path / "base"), "data": write_table(tmp_path / "a.csv")}
    device, task = torch.device("cuda", 0), load_task("hf", files | {"lora_rank": 4, "learning_rate": 0.01})
    model = task.build_on(1, device)
    plan = initial_plan(task, model, 16)
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings(precision="bf16"), plan)
    batch = task.batches(dict.fromkeys(range(4), 0), seed=1).next_batch()
    losses = [step.train_on([batch], 1).loss for _ in range(3)]
    assert losses[-1] < losses[0]
    with autocast("bf16", device):
        loss = task.validation_loss(model.eval())
    assert task.sample(model, "cat", 1, temperature=0, seed=0).split()[1] in WORDS
    (folder := tmp_path / "result").mkdir()
    task.export(model, folder)
    assert pipeline_loss(folder, task) == pytest.approx(loss, rel=2**-7)
