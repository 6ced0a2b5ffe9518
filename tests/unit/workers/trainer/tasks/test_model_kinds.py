"""A class and a row add a kind of model, as CONTRIBUTING.md says."""

import re
from pathlib import Path

import pytest
import torch
import transformers

from isles.proto.errors import UsageError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.data.dataset import load_text
from isles.workers.trainer.models.pretrained import ModelHead
from isles.workers.trainer.tasks import model_kinds
from isles.workers.trainer.tasks.configured import TextTask
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.pretrained_base import PretrainedTask
from isles.workers.trainer.tasks.sharing import MODEL_KIND
from isles.workers.trainer.training.step import InnerStep
from support.text_classifiers import save_classifier


class OddTokens(PretrainedTask, TextTask):
    @classmethod
    def read_data(cls, settings, source, context):
        return load_text(settings, source.tokenizer, context)

    def loss(self, model, batch):
        return model(**batch | {"labels": batch["input_ids"] % 2}).loss


ROW = model_kinds.ModelKind(
    "token-classification",
    lambda config: config.model_type == "bert",
    ModelHead("AutoModelForTokenClassification", "TOKEN_CLS"),
    OddTokens,
    architecture="ForTokenClassification",
)


def test_a_row_at_the_end_is_chosen_recorded_trained_and_exported(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    load = transformers.AutoModelForTokenClassification.from_pretrained
    base = save_classifier(tmp_path / "base")
    load(base).save_pretrained(base)
    (data := tmp_path / "a.txt").write_text("some words " * 40)
    with monkeypatch.context() as patch:
        patch.setattr(model_kinds, "MODEL_KINDS", (*model_kinds.MODEL_KINDS, ROW))
        task = load_task("hf", {"model": base, "data": str(data), "context": 16})
        stored = task.shared_settings | {"model": base}
        assert stored[MODEL_KIND] == ROW.name
        assert isinstance(load_task("hf", stored), OddTokens)
    with pytest.raises(UsageError, match="Upgrade isles"):
        load_task("hf", stored)

    model = task.build_model(1)
    InnerStep(task, model, task.make_optimizer(model), WorkerSettings()).run(task.batches({0: 0}, 1))
    task.export(model, tmp_path / "result")
    assert not torch.equal(model.classifier.weight, load(base).classifier.weight)
    assert task.validation_loss(load(tmp_path / "result")) == pytest.approx(task.validation_loss(model.eval()))


def test_the_page_names_every_abstract_member():
    page = (Path(__file__).parents[5] / "CONTRIBUTING.md").read_text()
    section = page.partition("## Add a task")[2].partition("\n## ")[0]
    assert PretrainedTask.__abstractmethods__ <= set(re.findall(r"`(\w+)`", section))
