"""The task behind `--model`, on small random models."""

import json
import shutil

import pytest
import torch

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from isles.workers.trainer.training.step import InnerStep

pytestmark = pytest.mark.slow
COMMIT = "a" * 40


def task_of(model, data, **settings):
    return load_task("hf", {"model": str(model), "data": str(data), **settings})


def record_of(task, name="hf", **changed):
    return RunRecord(
        run="main", seed=1, sync=SyncSettings(), budget=Budget(tokens=1000), manifest_digest="0" * 64, manifest="",
        task=name, task_settings=shared_task_settings(task) | changed, corpus_digest=task.corpus_digest,
    )  # fmt: skip


def stream_of(task):
    return task.batches(dict.fromkeys(range(len(task.data.train)), 0), seed=1)


def trained(task, steps=3, optimizer=None, **worker):
    model = task.build_model(1).train()
    step = InnerStep(task, model, (optimizer or task.make_optimizer)(model), WorkerSettings(**worker))
    stream = stream_of(task)
    return model, [step.run(stream) for _ in range(steps)]


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


@pytest.fixture
def hub(tiny_model, tmp_path, monkeypatch):
    """A Hub that serves one model under any name; the list of (name, revision) that were asked for."""
    snapshot, asked = shutil.copytree(tiny_model(), tmp_path / COMMIT), []

    def download(name, *, revision, **_):
        asked.append((name, revision))
        return str(snapshot)

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    return asked


@pytest.mark.long
@pytest.mark.parametrize("kind", ["llama", "gpt2", "mixtral"])
@pytest.mark.parametrize(("rank", "merge"), [(0, False), (4, False), (4, True)])
@pytest.mark.in_ci("0-False-mixtral", "4-False-llama", "4-True-gpt2", "4-True-mixtral")
def test_a_saved_model_has_the_same_loss_in_transformers(tiny_model, chat_file, tmp_path, kind, rank, merge):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    task = task_of(tiny_model(kind), chat_file(), lora_rank=rank, learning_rate=0.01)
    model, _ = trained(task)
    loss = task.validation_loss(model.eval())
    assert loss < task.validation_loss(task.build_model(1).eval()) - 0.01
    task.save(model, tmp_path / "out", merge=merge)
    assert (tmp_path / "out" / "adapter_config.json").exists() == (rank > 0 and not merge)
    assert task.validation_loss(AutoModelForCausalLM.from_pretrained(tmp_path / "out")) == pytest.approx(loss, abs=1e-5)
    assert AutoTokenizer.from_pretrained(tmp_path / "out").chat_template


@pytest.mark.long
@pytest.mark.parametrize("rank", [0, 4])
def test_an_image_classifier_gets_a_head_for_the_classes_of_the_data(tiny_model, image_folder, tmp_path, rank):
    from transformers import AutoModelForImageClassification

    images = image_folder()
    task = task_of(tiny_model("vit"), images, lora_rank=rank, learning_rate=0.01, batch_size=8)
    model, _ = trained(task, steps=20)
    metrics = task.validation_metrics(model.eval())
    assert metrics["accuracy"] == 1.0
    assert task.sample(model, str(images / "red" / "0.png"), 1, temperature=0, seed=0).startswith(": red")
    task.save(model, tmp_path / "out", merge=True)
    loaded = AutoModelForImageClassification.from_pretrained(tmp_path / "out")
    assert loaded.config.id2label == {0: "blue", 1: "green", 2: "red"}
    assert task.validation_metrics(loaded) == pytest.approx(metrics, abs=1e-5)


@pytest.mark.long
@pytest.mark.parametrize(("version", "place"), [(2, "out"), (3, "out/adapter")])
def test_an_image_adapter_loads_with_its_base_config(tiny_model, image_folder, tmp_path, version, place):
    from transformers import AutoConfig, AutoModelForImageClassification

    task = task_of(tiny_model("vit"), image_folder(), lora_rank=4, learning_rate=0.01, model_version=version)
    model, _ = trained(task)
    task.export(model, tmp_path / "out")
    config = AutoConfig.from_pretrained(tmp_path / place / "base_config")
    loaded = AutoModelForImageClassification.from_pretrained(
        tmp_path / place, config=config, ignore_mismatched_sizes=True
    )
    assert task.validation_loss(loaded) == pytest.approx(task.validation_loss(model.eval()), abs=1e-5)


def test_private_sites_number_their_classes_as_the_run_does(tiny_model, image_folder):
    model = str(tiny_model("vit"))
    record = record_of(task_of(model, image_folder(), private_data=True))
    own = {"model": model, "data": str(image_folder("site", ("green", "red"))), "batch_size": 24}
    assert set(stream_of(make_task(record, "gpt", own)).next_batch()["labels"].tolist()) == {1, 2}
    with pytest.raises(ConfigError, match="class 'pink'"):
        stream_of(make_task(record, "gpt", own | {"data": str(image_folder("other", ("pink", "red")))}))


@pytest.mark.parametrize(("version", "layout"), [(8, "instruction"), (7, "prompt_completion")])
def test_a_private_site_has_the_runs_layout_or_is_warned(tiny_model, tmp_path, version, layout):
    (path := tmp_path / "a.csv").write_text("prompt,response\n" + "".join(f"q{n},a{n}\n" for n in range(9)))
    own = {"model": str(tiny_model()), "data": str(path)}
    record = record_of(task_of(**own, private_data=True, layout="instruction", data_version=version))
    site = make_task(record, "gpt", own)
    assert site.data.layout == layout
    for text in ("without the run's --layout 'instruction'", "trains without the chat template"):
        assert any(text in warning for warning in site.data_warnings) == (version == 7)
    assert site.data_summary.endswith("; read with the run's --layout 'instruction'") == (version == 8)


def test_a_private_sites_error_names_the_flags_that_it_inherited(tiny_model, tmp_path):
    (path := tmp_path / "a.jsonl").write_text('{"prompt": "q", "response": "a"}\n')
    own = {"model": str(tiny_model()), "data": str(path)}
    record = record_of(task_of(**own, private_data=True, layout="instruction"))
    path.write_text(path.read_text() + '{"text": "some words"}\n')
    with pytest.raises(UsageError, match=r"line 2: .* The run's --layout 'instruction' applies unless"):
        stream_of(make_task(record, "gpt", own))
    assert make_task(record, "gpt", own | {"layout": "auto"}).data.counts["num_examples"] == 2


@pytest.mark.long
def test_accumulation_and_checkpointing_give_the_step_of_one_large_batch(tiny_model, chat_file):
    folder, data = tiny_model(), chat_file()
    large, (whole,) = trained(task_of(folder, data, batch_size=8), 1, sgd)
    task = task_of(folder, data, batch_size=2, gradient_checkpointing=True)
    small, (parts,) = trained(task, 1, sgd, gradient_accumulation=4)
    assert small.is_activation_checkpointing
    assert (parts.tokens, parts.loss) == (whole.tokens, pytest.approx(whole.loss))
    torch.testing.assert_close(small.state_dict(), large.state_dict())


@pytest.mark.long
def test_padding_counts_neither_as_tokens_nor_in_the_loss(tiny_model, chat_file):
    folder, data, held_out = tiny_model(), chat_file(), str(chat_file(range(40, 47), "held-out.jsonl"))
    task, single = (task_of(folder, data, eval_data=held_out, batch_size=size) for size in (4, 1))
    model, results = trained(task, steps=10)
    assert sum(result.tokens for result in results) == sum(len(task.data.train[n][0]) for n in range(40))
    assert task.validation_loss(model.eval()) == pytest.approx(single.validation_loss(model), abs=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_mixed_precision_keeps_fp32_parameters_and_skips_no_batch(tiny_model, chat_file, precision):
    task = task_of(tiny_model(), chat_file())
    model, mixed = trained(task, precision=precision)
    _, exact = trained(task)
    assert {parameter.dtype for parameter in model.parameters()} == {torch.float32}
    norms, exact_norms = ([result.gradient_norm for result in results] for results in (mixed, exact))
    assert norms != exact_norms
    assert norms == pytest.approx(exact_norms, rel=0.02)


def test_adapters_of_a_bf16_model_are_fp32(tiny_model, chat_file):
    model, _ = trained(task_of(tiny_model(), chat_file(), dtype="bf16", lora_rank=2), steps=1)
    assert {(p.requires_grad, p.dtype) for p in model.parameters()} == {(True, torch.float32), (False, torch.bfloat16)}


def test_the_router_loss_is_trained_but_not_validated(tiny_model, chat_file):
    task = task_of(tiny_model("mixtral"), chat_file(), data_version=6)  # on whose first batch both round alike
    model, batch = task.build_model(1), stream_of(task).next_batch()
    assert task.loss(model.train(), batch) > task.loss(model.eval(), batch) == model(**batch).loss


def test_from_scratch_needs_no_weights_and_follows_the_seed(tiny_model, chat_file):
    folder = tiny_model()
    (folder / "model.safetensors").unlink()
    task = task_of(folder, chat_file(), from_scratch=True)
    first, again, other = (task.build_model(seed).lm_head.weight for seed in (1, 1, 2))
    assert torch.equal(first, again)
    assert not torch.equal(first, other)
    with pytest.raises(UsageError, match="no safetensors weights"):
        task_of(folder, chat_file()).build_model(1)


def test_a_worker_takes_the_pinned_hub_model_even_if_a_folder_has_its_name(hub, chat_file, tmp_path, monkeypatch):
    record = record_of(task_of("owner/model", chat_file(), lora_rank=4))
    (tmp_path / "owner" / "model").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    hub.clear()
    task = make_task(record, "gpt", {"data": str(chat_file()), "batch_size": 1})
    assert set(hub) == {("owner/model", COMMIT)}
    assert (task.settings["lora_rank"], task.settings["batch_size"], task.schedule.peak) == (4, 1, 2e-4)


def test_local_copies_are_compared_by_content(hub, tiny_model, chat_file):
    record = record_of(task_of("owner/model", chat_file()))
    own = {"model": str(tiny_model()), "data": str(chat_file(name="copy.jsonl"))}
    assert make_task(record, "hf", own).corpus_digest == record.corpus_digest
    for other, message in [
        ({"model": str(tiny_model(seed=1))}, "--model .* has content digest"),
        ({"data": str(chat_file(range(39), "less.jsonl"))}, "--data .* has content digest"),
        ({"lora_rank": 2}, "task.lora_rank is 0 in this run and 2 here"),
    ]:
        with pytest.raises(ConfigError, match=message):
            make_task(record, "hf", own | other)


def test_local_paths_are_neither_recorded_nor_taken_from_a_record(tiny_model, chat_file, tmp_path):
    model, data = str(tiny_model()), str(chat_file())
    task = task_of(model, data)
    assert str(tmp_path) not in record_of(task).model_dump_json()
    record = record_of(task, model=model, revision=COMMIT, data=data, data_revision=COMMIT)
    with pytest.raises(ConfigError, match="Pass --data"):
        make_task(record, "gpt", {"model": model})
    with pytest.raises(ConfigError, match="Pass --model"):
        make_task(record, "gpt", {"data": data})


def test_the_record_cannot_allow_remote_code(tiny_model, chat_file):
    folder, data = tiny_model(), chat_file()
    record = record_of(task_of(folder, data), trust_remote_code=True)
    (folder / "config.json").write_text(json.dumps({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}))
    with pytest.raises(UsageError, match="--trust-remote-code"):
        make_task(record, "hf", {"model": str(folder), "data": str(data)})


@pytest.mark.parametrize(
    ("kind", "settings", "message"),
    [
        ("bert", {"layout": "messages"}, "neither a causal language model"),
        ("llama", {"context": 129}, "exceeds the 128 positions"),
        ("llama", {"layers": 2}, "only to the built-in GPT"),
        ("llama", {"dtype": "bf16"}, "rounded away"),
        ("llama", {"lora_rank": 2, "from_scratch": True}, "would freeze random weights"),
    ],
)
def test_untrainable_models_and_settings_are_refused(tiny_model, chat_file, kind, settings, message):
    with pytest.raises(UsageError, match=message):
        task_of(tiny_model(kind), chat_file(), **settings)


def test_an_incomplete_checkpoint_is_refused(tiny_model, chat_file):
    config = tiny_model() / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"num_hidden_layers": 3}))
    with pytest.raises(UsageError, match=r"no weights for 9 tensors, such as 'model\.layers\.2"):
        task_of(config.parent, chat_file()).build_model(1)


def test_the_built_in_gpt_trains_on_data_and_asks_a_joining_worker_for_it(chat_file, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    task = load_task("gpt", {"data": str(chat_file()), "layers": 1, "width": 32})
    model, _ = trained(task, steps=8)
    assert task.validation_loss(model) < task.validation_loss(task.build_model(1)) - 0.1
    with pytest.raises(ConfigError, match="Pass --data"):
        make_task(record_of(task, "gpt"), "gpt", {})


def test_a_plain_gpt_run_records_only_the_usual_settings():
    assert " ".join(sorted(shared_task_settings(load_task("gpt")))) == (
        "batch_size beta1 beta2 context corpus floor_fraction gradient_norm_max heads layers learning_rate "
        "validation_windows warmup_fraction weight_decay width"
    )
