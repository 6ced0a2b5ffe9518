"""Text classification with `--model`."""

import json
import re
import shutil
from pathlib import Path

import datasets
import pytest
import torch
import transformers

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.settings import WorkerSettings
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.data.dataset import load_labelled_text
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.models.pretrained import ModelSource
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import adopt_custom
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from isles.workers.trainer.training.step import InnerStep
from support.text_classifiers import WORDS, save_classifier, write_table


@pytest.fixture
def encoder(tmp_path, tiny_model):
    """A checkpoint for masked tokens, which has no pooler."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny_model())
    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
    config = transformers.BertConfig(vocab_size=len(tokenizer), initializer_range=0.2, **sizes)
    torch.manual_seed(0)
    tokenizer.pad_token = tokenizer.eos_token
    transformers.BertForMaskedLM(config).save_pretrained(tmp_path / "bert")
    tokenizer.save_pretrained(tmp_path / "bert")
    return str(tmp_path / "bert")


@pytest.mark.long
@pytest.mark.parametrize(("is_decoder", "rank"), [(False, 4), (False, 0), (True, 4)])
def test_the_pipeline_loads_what_was_trained(encoder, tiny_model, tmp_path, is_decoder, rank):
    from sklearn.metrics import f1_score

    source = {"model": str(tiny_model()), "layout": "classification"} if is_decoder else {"model": encoder}
    task = load_task("hf", source | {"data": write_table(tmp_path / "a.csv"), "lora_rank": rank, "learning_rate": 0.01})
    model = task.build_model(1).train()
    step, stream = InnerStep(task, model, task.make_optimizer(model), WorkerSettings()), task.batches({}, 1)
    stream.replace(dict.fromkeys(range(stream.num_shards), 0))
    before = task.validation_loss(model.eval())
    for _ in range(20):
        step.run(stream)
    metrics = task.validation_metrics(model)
    assert metrics["loss"] < before
    (folder := tmp_path / "out").mkdir()
    task.export(model, folder)
    assert task.validation_metrics(model) == metrics

    classify = transformers.pipeline("text-classification", str(folder), device="cpu")
    texts = [
        classify.tokenizer.decode(inputs["input_ids"], skip_special_tokens=True) for inputs, _ in task.data.validation
    ]
    labels = [label for _, label in task.data.validation]
    scores = classify(texts, top_k=None, batch_size=4)
    true = torch.tensor(
        [{s["label"]: s["score"] for s in row}[label] for row, label in zip(scores, labels, strict=True)]
    )
    assert float(-true.log().mean()) == pytest.approx(metrics["loss"], abs=1e-4)
    assert f1_score(labels, [row[0]["label"] for row in scores], average="macro") == pytest.approx(metrics["macro_f1"])


@pytest.mark.long
@pytest.mark.parametrize("rank", [0, 4])
@pytest.mark.parametrize(
    ("own", "is_kept"), [(("no", "yes"), False), (("x", "y", "z"), False), (("tool", "x", "colour", "animal"), True)]
)
def test_a_head_is_kept_only_if_it_has_the_labels_of_the_data(tmp_path, own, is_kept, rank):
    base = save_classifier(tmp_path / "base", labels=own)
    task = load_task("hf", {"model": base, "data": write_table(tmp_path / "a.csv"), "lora_rank": rank})
    (folder := tmp_path / "out").mkdir()
    task.export(task.build_model(1), folder)
    old, new = map(transformers.AutoModelForSequenceClassification.from_pretrained, (base, folder))
    assert tuple(new.config.id2label.values()) == (own if is_kept else tuple(WORDS))
    assert torch.equal(new.classifier.weight, old.classifier.weight) == is_kept
    assert torch.equal(new.bert.pooler.dense.weight, old.bert.pooler.dense.weight)


@pytest.mark.long
@pytest.mark.parametrize(
    ("trained", "validated", "settings", "expected"),
    [
        ("0" * 392 + "1" * 8, "", {}, 19 / 39),
        ("0" * 392 + "1" * 8, "", {"validation_windows": 5}, 4 / 9),
        ("0" * 399 + "1", "", {"data_version": 4}, 0.5),
        ("01" * 5, "000", {}, 0.5),
        ("0" * 10, "", {}, 1 / 3),
    ],
    ids=["held out", "sampled", "stored run", "supplied", "one class"],
)
def test_a_constant_answer_never_has_a_high_macro_f1(tmp_path, trained, validated, settings, expected):
    for name, labels in {"data": trained, "eval_data": validated}.items():
        (path := tmp_path / f"{name}.csv").write_text("text,label\n" + "".join(f"{name},{one}\n" for one in labels))
        settings = settings | ({name: str(path)} if labels else {})
    task = load_task("hf", {"model": save_classifier(tmp_path / "base", labels="012"), **settings})
    model = task.build_model(1).eval()
    model.classifier.bias.data[0] = 100
    assert task.validation_metrics(model)["macro_f1"] == pytest.approx(expected)
    assert re.search(r"Cannot train or validate .*'2'", " ".join(task.data_warnings))


def test_only_heads_that_the_model_has_are_said_to_train(encoder, tmp_path):
    task = load_task("hf", {"model": encoder, "data": write_table(tmp_path / "a.csv"), "lora_rank": 4})
    assert task.inspect(task.build_model(1))[0].endswith("; all of classifier, bert.pooler.")


def test_a_pair_reaches_the_model_as_the_pipeline_encodes_it(tmp_path):
    base = save_classifier(tmp_path / "base", initializer_range=0.2)
    letters = {token: number for number, token in enumerate(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcd"])}
    transformers.BertTokenizer(vocab=letters).save_pretrained(base)
    rows = [("a b", "c", "no"), ("d", "a b c", "yes"), ("c c a", "b d", "yes")]
    (path := tmp_path / "a.csv").write_text("\n".join(["premise,hypothesis,label", *map(",".join, rows)]))
    (trained := tmp_path / "b.csv").write_text("premise,hypothesis,label\na d,b c,no\nb d,a c,yes\nc d,d a,yes")
    task = load_task("hf", {"model": base, "data": str(trained), "eval_data": str(path)})
    assert task.data.validation[0][0]["token_type_ids"] == [0, 0, 0, 0, 1, 1]
    classify = transformers.pipeline("text-classification", base, top_k=None)
    answers = classify([{"text": first, "text_pair": second} for first, second, _ in rows])
    true = [s["score"] for answer, row in zip(answers, rows, strict=True) for s in answer if s["label"] == row[2]]
    expected = float(-torch.tensor(true).log().mean())
    assert task.validation_loss(task.build_model(1).eval()) == pytest.approx(expected, abs=1e-4)


def test_a_causal_model_still_trains_on_the_text_of_a_labelled_file(tiny_model, tmp_path):
    (path := tmp_path / "a.csv").write_text("text,label\n" + "some words,yes\nother words,no\n" * 9)
    assert load_task("hf", {"model": str(tiny_model()), "data": str(path)}).data.layout == "text"


def test_the_run_declares_the_labels(encoder, tmp_path):
    task = load_task("hf", {"model": encoder, "data": write_table(tmp_path / "a.csv"), "private_data": True})
    run = NewRun("main", SyncSettings(), Budget(tokens=9), 1, "hf", shared_task_settings(task))
    record = run.record(run.manifest(describe(task.build_model(1))))
    site = make_task(record, "hf", {"model": encoder, "data": write_table(tmp_path / "b.csv", {"tool": "saw"})})
    assert set(site.batches({0: 0}, 1).next_batch()["labels"].tolist()) == {2}
    other = write_table(tmp_path / "c.csv", {"secret": "x"})
    with pytest.raises(ConfigError, match="does not have: 'secret'"):
        make_task(record, "hf", {"model": encoder, "data": other}).data_summary  # noqa: B018


def read(tmp_path, monkeypatch, name, text):
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    (tmp_path / name).write_text(text)
    return load_labelled_text(DataSettings(data=str(tmp_path / name)), None, 99)


def test_numbers_are_labels_and_missing_ones_are_reported(tmp_path, monkeypatch):
    data = read(tmp_path, monkeypatch, "a.csv", "Reviews\n\ntext;stars\n" + "a b;10.0\nc d;2\ne f;-1\ng h;\n" * 3)
    assert data.labels == ("-1", "2", "10")
    assert any("3 rows (no label)" in warning for warning in data.warnings)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_table_as_a_spreadsheet_saves_it_gives_the_same_examples(tmp_path, monkeypatch, encoding):
    rows = [(f"Déjà vu, no. {number}; twice", ("café", "thé")[number % 2]) for number in range(40)]
    clean = read(tmp_path, monkeypatch, "a.csv", "text,topic\n" + "".join(f'"{a}",{b}\n' for a, b in rows))
    saved = "Text;Topic ;\r\n" + "".join(f'"{a}";{b} ;\r\n' for a, b in rows) + ";;\r\n;;\r\n\r\n"
    (path := tmp_path / "b.csv").write_bytes(saved.encode(encoding))
    data = load_labelled_text(DataSettings(data=str(path), encoding=encoding), None, 99)
    assert data.labels == clean.labels == ("café", "thé")
    assert (list(data.train), list(data.validation)) == (list(clean.train), list(clean.validation))
    assert not [warning for warning in data.warnings if "Skipped" in warning]


@pytest.mark.parametrize("writer", ["to_parquet", "save_to_disk"])
def test_a_class_label_column_gives_its_names_in_their_order(tmp_path, monkeypatch, writer):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    names = ("positive", "negative", "unused")
    table = datasets.Dataset.from_dict({"text": [f"a {n}" for n in range(30)], "label": [1, 0, -1] * 10})
    path = str(tmp_path / ("a.parquet" if writer == "to_parquet" else "saved"))
    getattr(table.cast_column("label", datasets.ClassLabel(names=list(names))), writer)(path)
    data = load_labelled_text(DataSettings(data=path), None, 99)
    assert data.labels == names
    assert data.previews[0]["text"] == "a 0\nnegative"
    assert any("10 rows (no label)" in warning for warning in data.warnings)


def test_two_text_columns_are_a_pair_and_the_labels_name_is_no_text(tmp_path, monkeypatch):
    rows = [{"first": f"a {n}", "second": f"b {n}", "label": n % 2, "name": f"is {n % 2}"} for n in range(9)]
    data = read(tmp_path, monkeypatch, "a.jsonl", "\n".join(map(json.dumps, rows)))
    assert data.previews[1]["text"] == "a 1\nb 1\n1"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("text,label\na b,0.5\nc d,1.5\n", "holds scores"),
        ("text,first,second\n" + "".join(f"a {n},{n % 2},{n % 3}\n" for n in range(9)), "which holds the labels"),
        ("".join(f"a {n},class{n % 2}\n" for n in range(9)), "names the columns"),
    ],
)
def test_ambiguous_data_is_refused(tmp_path, monkeypatch, text, message):
    with pytest.raises(UsageError, match=message):
        read(tmp_path, monkeypatch, "a.csv", text)


@pytest.mark.long
def test_a_custom_task_gets_the_readers_lora_and_the_export(encoder, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).parents[5] / "examples"))
    (path := tmp_path / "a.csv").write_text("text;score\n" + "cat;0.5\nred;2\n" * 20)
    given = {"model": encoder, "data": str(path), "lora_rank": 4, "learning_rate": 0.01}
    task = load_task("scoring_task:Scores", given)
    model = task.build_model(1).eval()
    step, stream = InnerStep(task, model, task.make_optimizer(model), WorkerSettings()), task.batches({}, 1)
    stream.replace(dict.fromkeys(range(stream.num_shards), 0))
    before = task.validation_loss(model)
    for _ in range(30):
        step.run(stream)
    assert task.validation_loss(model) < before / 2
    inputs = task.tokenizer("cat", return_tensors="pt")
    expected = model(**inputs).logits.detach()

    exporter = load_task("scoring_task:Scores", adopt_custom(task.shared_settings, {"model": encoder}))
    exporter.pretrained.save(model, tmp_path / "out", merge=True)
    loaded = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(loaded(**inputs).logits, expected, atol=1e-4, rtol=0)


@pytest.fixture
def scores(encoder, tmp_path, monkeypatch):
    """The settings of the example task."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[5] / "examples"))
    (path := tmp_path / "a.csv").write_text("text;score\n" + "cat;0.5\nred;2\n" * 20)
    return {"model": encoder, "data": str(path), "lora_rank": 4}


def test_a_custom_task_records_its_defaults_and_no_path(scores, tmp_path):
    task = load_task("scoring_task:Scores", scores)
    record, defaults = task.shared_settings, TaskSettings()
    assert (record["data_version"], record["model_version"]) == (defaults.data_version, defaults.model_version)
    assert (record["learning_rate"], record["meta_autocast_experts"]) == (2e-4, True)
    assert str(tmp_path) not in json.dumps(record)

    copy = shutil.copytree(scores["model"], tmp_path / "copy")
    joiner = load_task("scoring_task:Scores", adopt_custom(record, {"model": str(copy), "data": scores["data"]}))
    joiner.check_model()
    assert joiner.shared_settings == record
    with pytest.raises(ConfigError, match="Pass --model"):
        load_task("scoring_task:Scores", adopt_custom(record, {}))
    other = load_task("scoring_task:Scores", adopt_custom(record, {"model": save_classifier(tmp_path / "other")}))
    with pytest.raises(ConfigError, match="content digest"):
        other.check_model()


def test_a_custom_task_takes_a_hub_model_from_the_run(scores, monkeypatch, tmp_path):
    snapshot, downloads = shutil.copytree(scores["model"], tmp_path / ("ab" * 20)), []

    def download(source, patterns, revision, **_):
        downloads.append((source.name, revision))
        return snapshot

    monkeypatch.setattr(ModelSource, "_download", download)
    record = load_task("scoring_task:Scores", scores | {"model": "owner/bert"}).shared_settings
    downloads.clear()
    load_task("scoring_task:Scores", adopt_custom(record, {})).check_model()
    assert set(downloads) == {("owner/bert", snapshot.name)}
