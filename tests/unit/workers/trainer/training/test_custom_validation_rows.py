"""Which rows of its `validation_dataset` a custom task validates on."""

import sys
from types import SimpleNamespace

import pytest
import torch

from isles import Budget, SyncSettings
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.training.run_task import make_task


def test_a_new_run_sees_both_of_two_alternating_labels_and_a_stored_run_keeps_its_rows(monkeypatch):
    labels, model = torch.arange(400.0) % 2, torch.nn.Linear(2, 2)
    task = SimpleNamespace(
        dataset=labels, validation_dataset=labels, build_model=lambda _: model, loss=lambda _, batch: batch.mean()
    )
    monkeypatch.setitem(sys.modules, "alternating", SimpleNamespace(make=lambda _: task))
    sync, settings = SyncSettings(num_fragments=1), {"validation_windows": 200}
    run = NewRun("main", sync, Budget(tokens=100), task="alternating:make", task_settings=settings)
    record = run.record(run.manifest(describe(model)))
    stored = RunRecord.model_validate(record.model_dump(exclude={"has_random_validation"}))
    assert make_task(record, run.task, {}).validation_loss(model) == pytest.approx(0.5, abs=0.1)
    assert make_task(stored, run.task, {}).validation_loss(model) == 0
