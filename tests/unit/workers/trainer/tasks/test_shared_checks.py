"""The checks of the model and of the tokens, on every kind of task."""

import json

import pytest
import torch
import transformers

import isles
from isles.proto.errors import UsageError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.models.overflow import Fp16OverflowError
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.measurement import measure
from isles.workers.trainer.training.step import InnerStep
from support.model_sweep import built_in_task, publish

pytestmark = pytest.mark.long

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "we", "need", "lamps", "say", "in", "english", ":"]
TEXT_KINDS = [("CausalLM", "llama"), ("Seq2SeqLM", "t5"), ("SequenceClassification", "bert")]


class Custom(isles.TransformersTask):
    auto_class = "AutoModelForMaskedLM"

    def collate(self, records):
        return self.tokenizer([record["text"] for record in records], return_tensors="pt")["input_ids"]

    def compute_loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))


def prepare(task, model, precision="fp32"):
    return InnerStep(task, model, task.make_optimizer(model), WorkerSettings(precision=precision))


def write_rows(folder, rows):
    (path := folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def rows_for(head, text):
    first, second = ("text", "label") if "Classification" in head else ("prompt", "completion")
    return [{first: text, second: name} for name in ["we", "need"] * 5]


def save_words(folder, added=()):
    tokenizer = transformers.BertTokenizer(vocab={word: number for number, word in enumerate(WORDS)}, eos_token="[SEP]")
    tokenizer.add_tokens(list(added))
    tokenizer.save_pretrained(folder)


@pytest.mark.parametrize(("head", "kind"), [*TEXT_KINDS, ("ImageClassification", "vit"), ("MaskedLM", "bert")])
def test_an_overflow_in_fp16_is_found_before_training(tmp_path, head, kind):
    published = publish(tmp_path / "base", head, kind, True)
    if head == "ImageClassification":
        processor = {"image_processor_type": "ViTImageProcessor", "size": 32}
        (published.folder / "preprocessor_config.json").write_text(json.dumps(processor))
    if head == "MaskedLM":
        task = Custom({"model": str(published.folder), "data": write_rows(tmp_path, [{"text": "a b"}] * 3)})
    else:
        task = built_in_task(published, 0, None)
    model = task.build_model(1)
    random_state = torch.get_rng_state()
    prepare(task, model.train(), "fp16")
    assert model.training
    assert torch.equal(torch.get_rng_state(), random_state)

    widening = next(one for one in model.modules() if isinstance(one, torch.nn.Linear) and one.weight.shape[0] > 64)
    widening.weight.data *= 1e7
    prepare(task, model, "bf16")
    with pytest.raises(Fp16OverflowError, match="--precision fp32"):
        prepare(task, model, "fp16")


def test_an_overflow_that_the_model_hides_is_found(tmp_path):
    task = built_in_task(publish(tmp_path / "base", "Seq2SeqLM", "t5", True), 0, None)
    model = task.build_model(1)
    feed_forward = model.encoder.block[0].layer[1].DenseReluDense
    feed_forward.wo.weight.data *= 1e5
    feed_forward.register_forward_hook(lambda _, __, output: output.nan_to_num())
    with torch.autocast("cpu", torch.float16):
        assert task.validation_loss(model.eval()) < 100
    with pytest.raises(Fp16OverflowError):
        prepare(task, model, "fp16")
    assert measure(task, model, "fp16") == measure(task, model, "fp32")


@pytest.mark.parametrize(("head", "kind"), TEXT_KINDS)
def test_a_model_that_does_not_overflow_is_validated_in_fp16(tmp_path, head, kind):
    task = built_in_task(publish(tmp_path / "base", head, kind, True), 0, None)
    assert measure(task, task.build_model(1).eval(), "fp16")[1] == "fp16"


def test_an_overflow_that_only_padding_causes_is_found(tmp_path):
    task = built_in_task(publish(tmp_path / "base", "Seq2SeqLM", "longt5", True), 0, None)
    with pytest.raises(Fp16OverflowError):
        prepare(task, task.build_model(1), "fp16")


def test_a_decoder_that_sees_its_labels_is_refused(tmp_path, monkeypatch):
    task = built_in_task(publish(tmp_path / "base", "Seq2SeqLM", "t5", True), 0, None)
    model = task.build_model(1)
    monkeypatch.setattr(model, "prepare_decoder_input_ids_from_labels", lambda labels: labels)
    with pytest.raises(UsageError, match="depends on later tokens"):
        prepare(task, model)


def test_a_custom_task_is_told_that_its_model_sees_later_tokens(tmp_path):
    published = publish(tmp_path / "base", "CausalLM", "llama", True)
    task = type("Causal", (Custom,), {"auto_class": "AutoModelForCausalLM"})({"model": str(published.folder)})
    model = task.build_model(1)
    model.model.norm.register_forward_hook(lambda _, __, hidden: hidden.flip(1))
    assert "depends on later tokens" in prepare(task, model).notes[0]


def test_a_classifier_that_rejects_its_input_is_refused(tmp_path):
    task = built_in_task(publish(tmp_path / "base", "SequenceClassification", "xmod", True), 0, None)
    model = task.build_model(1)
    model.config.default_language = None
    with pytest.raises(UsageError, match=r"does not run on this data \(ValueError: Input language unknown"):
        prepare(task, model)


@pytest.mark.parametrize(("head", "kind"), TEXT_KINDS)
def test_inputs_that_become_unknown_tokens_are_reported(tmp_path, head, kind):
    save_words(folder := publish(tmp_path / "base", head, kind, True).folder)

    def is_reported(rows):
        warnings = load_task("hf", {"model": str(folder), "data": write_rows(tmp_path, rows)}).data_warnings
        return "Kept 10 texts (the tokenizer turns a third or more into its unknown token)" in " ".join(warnings)

    assert is_reported(rows_for(head, "我们今天需要三个灯 "))
    assert is_reported(rows_for(head, "say in english: Привет "))
    assert not is_reported(rows_for(head, "We need lamps, we need lamps 😀 "))
    assert not is_reported(rows_for(head, "[UNK] [UNK] lamps "))
    if head == "CausalLM":
        assert is_reported([{"text": "我们今天需要三个灯"}] * 10)
        assert is_reported([{"instruction": "我们今天需要三个灯" * 3, "output": "lamps"}] * 10)


@pytest.mark.parametrize(("head", "kind"), TEXT_KINDS)
def test_a_token_without_an_embedding_is_refused(tmp_path, head, kind):
    folder = publish(tmp_path / "base", head, kind, True).folder
    save_words(folder, [f"<{number}>" for number in range(2000)])
    task = load_task("hf", {"model": str(folder), "data": write_rows(tmp_path, rows_for(head, "we <1999> "))})
    with pytest.raises(UsageError, match=r"line 1: the tokenizer has the added token '<1999>'"):
        task.data_summary  # noqa: B018


@pytest.mark.parametrize(("head", "kind"), TEXT_KINDS)
def test_an_untrained_token_under_lora_is_named(tmp_path, head, kind):
    folder = publish(tmp_path / "base", head, kind, True).folder
    save_words(folder, ["<new>", "<known>"])
    model = getattr(transformers, f"AutoModelFor{head}").from_pretrained(folder)
    model.get_input_embeddings().weight.data[len(WORDS)] = 0
    model.save_pretrained(folder)
    data = write_rows(tmp_path, rows_for(head, "we <new> <known> "))
    task = load_task("hf", {"model": str(folder), "data": data, "lora_rank": 2})
    (note,) = [text for text in prepare(task, task.build_model(1)).notes if "has not learnt" in text]
    assert "<new>" in note
    assert "<known>" not in note
