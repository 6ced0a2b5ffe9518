"""Trained heads are kept, and nothing else of a published model changes before the first step."""

import peft
import pytest
import torch
import transformers
from torch.nn import functional

import isles
from isles.proto.errors import ConfigError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.custom import CustomTask
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.head_fit import fitted_classes, head_warnings
from isles.workers.trainer.tasks.sharing import adopt
from isles.workers.trainer.training.step import InnerStep
from support.model_sweep import assert_same, disturb, outputs_of, publish
from support.text_classifiers import WORDS, save_classifier, write_table

INPUTS = {"input_ids": torch.tensor([[5, 6, 7, 2]])}
CLASSIFIER = transformers.AutoModelForSequenceClassification


def own_task(head, folder, changes=(), **settings):
    members = {"auto_class": f"AutoModelFor{head}", "config_changes": dict(changes)}
    return type("Own", (isles.TransformersTask,), members)({"model": str(folder), "lora_rank": 2, **settings})


def numbered_table(folder, count):
    return write_table(folder / "a.csv", {str(number): "abc"[number] * 3 for number in range(count)})


@pytest.mark.parametrize(
    ("own", "labels", "classes", "warning"),
    [
        ("b a c", "a b", "b a c", ""),
        ("YES NO", "no yes", "yes no", ""),
        ("LABEL_0 LABEL_1 LABEL_2", "0 2", "0 1 2", ""),
        ("LABEL_0", "0 1", "0 1", ""),
        ("LABEL_0", "no yes", "no yes", "a high score is taken to mean 'yes'"),
        ("LABEL_0 LABEL_1", "ham spam", "ham spam", "are taken to mean 'ham', 'spam'"),
        ("no yes", "0 1", "0 1", "are taken to mean '0', '1'"),
        ("no yes", "ham spam", "", "replaced: it has 2 labels ('no', 'yes'), and the run has 2 ('ham', 'spam')"),
        ("1 2", "0 1", "", "replaced"),
        ("LABEL_0", "0 1 2", "", "replaced: it has a single score"),
    ],
)
def test_a_head_fits_by_name_or_by_number(own, labels, classes, warning):
    fitted = fitted_classes(own.split(), labels.split())
    assert fitted == (classes.split() or None)
    recorded = fitted or labels.split()
    assert fitted_classes(own.split(), recorded) == fitted  # as a joining worker decides
    warnings = head_warnings("base", own.split(), recorded, is_kept=bool(fitted))
    assert [warning in text for text in warnings] == ([True] if warning else [])


@pytest.mark.long
def test_an_adapter_without_names_keeps_a_head_of_another_size_than_its_bases(tmp_path):
    base = save_classifier(tmp_path / "base")
    model = CLASSIFIER.from_pretrained(base, num_labels=3, ignore_mismatched_sizes=True)
    model = disturb(peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS")))
    model.save_pretrained(tmp_path / "adapter")
    own = {"model": str(tmp_path / "adapter"), "data": numbered_table(tmp_path, 3)}
    first = load_task("hf", own)
    for task in (first, load_task("hf", adopt(first.shared_settings, own))):
        assert_same(outputs_of(task.build_model(1), INPUTS), outputs_of(model, INPUTS), "the start")
        assert "head" not in " ".join(task.data_warnings).replace(str(tmp_path), "")


@pytest.mark.long
@pytest.mark.parametrize("rank", [0, 2])
def test_a_reranker_trains_and_exports_its_single_score(tmp_path, rank):
    base = save_classifier(tmp_path / "base", labels=("LABEL_0",), initializer_range=0.2)
    task = load_task("hf", {"model": base, "data": numbered_table(tmp_path, 2), "lora_rank": rank})
    model, score = task.build_model(1).eval(), outputs_of(CLASSIFIER.from_pretrained(base), INPUTS)
    loss = task.loss(model, INPUTS | {"labels": torch.tensor([1])})
    torch.testing.assert_close(loss, functional.binary_cross_entropy_with_logits(score, torch.ones(1)))
    (folder := tmp_path / "out").mkdir()
    task.export(disturb(model), folder)
    assert_same(outputs_of(CLASSIFIER.from_pretrained(folder), INPUTS), outputs_of(model, INPUTS), "the result")


def test_a_stored_run_keeps_the_head_that_replaced_a_single_score(tmp_path):
    base = save_classifier(tmp_path / "base", labels=("LABEL_0",))
    task = load_task("hf", {"model": base, "data": numbered_table(tmp_path, 2), "model_version": 2})
    assert task.build_model(1).classifier.out_features == 2


def test_only_a_trained_head_is_replaced_with_a_warning(tmp_path):
    data, bare = write_table(tmp_path / "a.csv"), publish(tmp_path / "bare", "MaskedLM", "bert", True).folder
    for base, is_trained in ((save_classifier(tmp_path / "base"), True), (str(bare), False)):
        custom = own_task("SequenceClassification", base, {"num_labels": 3}, data=data)
        for task in (load_task("hf", {"model": base, "data": data}), custom):
            assert any("is replaced: it has 2 labels" in text for text in task.data_warnings) == is_trained


@pytest.mark.long
@pytest.mark.parametrize(
    "damage",
    [
        lambda layer: layer.weight.detach()[1, 1].zero_(),
        lambda layer: layer.weight.data.mul_(2),
        lambda layer: setattr(layer, "weight", torch.nn.Parameter(torch.ones_like(layer.weight))),
    ],
)
def test_a_start_stops_if_adapting_changed_a_loaded_tensor(tmp_path, monkeypatch, damage):
    wrap = peft.get_peft_model

    def wrap_badly(model, *arguments, **options):
        damage(model.get_input_embeddings())
        return wrap(model, *arguments, **options)

    monkeypatch.setattr(peft, "get_peft_model", wrap_badly)
    with pytest.raises(ConfigError, match=r"tensors bert\.embeddings\.word_embeddings\.weight\. "):
        own_task("SequenceClassification", save_classifier(tmp_path / "base")).build_model(1)


@pytest.mark.long
@pytest.mark.parametrize(("head", "kind"), [("Seq2SeqLM", "t5"), ("Seq2SeqLM", "bart"), ("MaskedLM", "bert")])
def test_a_stored_run_on_zeroed_embeddings_is_refused(tmp_path, head, kind):
    base = publish(tmp_path, head, kind, True).folder
    with pytest.raises(ConfigError, match=r"0\.4\.0, which set \S+weight.* to zero.*Train again"):
        own_task(head, base, model_version=2).check_model()
    own_task(head, base, model_version=2, lora_rank=0).check_model()


def test_an_undamaged_stored_run_trains_the_same_tensors(tmp_path):
    base = publish(tmp_path, "MaskedLM", "bert", False).folder
    assert own_task("MaskedLM", base, model_version=2).build_model(1).active_peft_config.modules_to_save == ["cls"]


@pytest.mark.long
@pytest.mark.parametrize("head", ["QuestionAnswering", "MaskedLM"])
def test_a_head_that_the_checkpoint_lacks_is_in_the_adapter(tmp_path, head):
    task = own_task(head, save_classifier(tmp_path / "base", tie_word_embeddings=False))
    task.export(model := disturb(task.build_model(1)), tmp_path / "out")
    loaded = peft.AutoPeftModel.from_pretrained(tmp_path / "out")
    assert_same(outputs_of(loaded, INPUTS), outputs_of(model, INPUTS), "the adapter")


def test_a_custom_task_says_what_it_trains_counts_and_offers(tmp_path):
    own = own_task("QuestionAnswering", save_classifier(tmp_path / "base"))
    task = CustomTask(own, {})
    model = task.build_model(1)
    lora, *_, new = InnerStep(task, model, task.make_optimizer(model), WorkerSettings()).notes
    assert lora.endswith("rank 2 on query, key, value, dense; all of qa_outputs.")
    assert new == "These layers start with new weights: qa_outputs."
    assert (task.counts_examples, task.can_sample) == (True, False)
    type(own).count_tokens = type(own).sample = print
    assert (task.counts_examples, task.can_sample) == (False, True)


@pytest.mark.long
@pytest.mark.parametrize("rank", [0, 2])
def test_a_multi_label_head_stays_multi_label(tmp_path, rank):
    base = save_classifier(tmp_path / "base", labels=WORDS, problem_type="multi_label_classification")
    own = {"model": base, "data": write_table(tmp_path / "a.csv"), "lora_rank": rank}
    task = load_task("hf", own)
    model, batch = task.build_model(1).eval(), next(task._validation_batches())
    (folder := tmp_path / "out").mkdir()
    task.export(model, folder)
    result = CLASSIFIER.from_pretrained(folder)
    assert result.config.problem_type == "multi_label_classification"
    expected = result(**batch | {"labels": functional.one_hot(batch["labels"], 3).float()}).loss
    assert task.loss(model, batch).item() == pytest.approx(expected.item(), abs=1e-5)
    assert "no other label applies" in " ".join(task.data_warnings)

    other_labels = {"data": write_table(tmp_path / "b.csv", {"ham": "a", "spam": "b"})}
    for changes in (other_labels, {"data_version": 11}):
        task = load_task("hf", own | changes)
        assert task.build_model(1).config.problem_type == "single_label_classification"
        assert "will choose one label" in " ".join(task.data_warnings)
