"""Each of transformers' text classifiers trains with LoRA, and its export gives the loss that was validated."""

import warnings

import pytest
from transformers.models.auto.modeling_auto import MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES

from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.step import InnerStep
from support.architecture_sweep import JAMBA_LAYERS
from support.text_classifiers import pipeline_loss, save_classifier, write_table

pytestmark = pytest.mark.soak

CHANGES = {
    "deberta": {"pooler_hidden_size": 64},
    "deberta-v2": {"pooler_hidden_size": 64},
    "distilbert": {"hidden_dim": 96, "dim": 64},
    "jamba": JAMBA_LAYERS,
    "luke": {"entity_vocab_size": 8},
    "t5": {"decoder_start_token_id": 0},
    "xmod": {"default_language": "en_XX"},
    "yoso": {"initializer_range": 0.1},
}
"""Config values that a tiny model of these types needs."""
UNTRIED = "cohere_compass_text layoutlmv2 layoutlmv3 lilt perceiver reformer zamba zamba2"
"""`save_classifier` gives no working model of these."""
WITHOUT_LORA = ("ibert", "squeezebert")
"""These have no linear layers, so they train fully."""
SEES_PADDING = ("fnet", "funnel", "t5gemma", "t5gemma2", "yoso")
"""Padding changes their scores, so they are validated on texts of equal length."""


@pytest.mark.parametrize("kind", sorted({*MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES} - {*UNTRIED.split()}))
def test_every_architecture_trains_and_exports(kind, tmp_path):
    warnings.filterwarnings("ignore", module="transformers|torch")  # deprecations in their own code
    base = save_classifier(tmp_path / "base", kind, **CHANGES.get(kind, {}))
    settings = {"model": base, "data": write_table(tmp_path / "a.csv"), "learning_rate": 0.01, "context": 32}
    settings |= {"lora_rank": 0 if kind in WITHOUT_LORA else 4, "batch_size": 4}
    if kind in SEES_PADDING:
        (tmp_path / "b.csv").write_text("question,topic\na cat,animal\na saw,tool\n")
        settings["eval_data"] = str(tmp_path / "b.csv")
    task = load_task("hf", settings)
    model = task.build_model(1)
    before = task.validation_loss(model.eval())
    step = InnerStep(task, model.train(), task.make_optimizer(model), WorkerSettings())
    step.train_on([task.batches(dict.fromkeys(range(4), 0), seed=1).next_batch()], 1)
    loss = task.validation_loss(model.eval())
    assert abs(loss - before) > 1e-4
    (folder := tmp_path / "result").mkdir()
    task.export(model, folder)
    assert pipeline_loss(folder, task) == pytest.approx(loss, rel=1e-3)
