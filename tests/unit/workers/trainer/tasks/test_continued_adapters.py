"""A LoRA adapter as `--model` trains further, or is refused by name."""

import json
import shutil
import warnings

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.model_card import model_card
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from support.architectures import auto_class, byte_tokenizer, tiny_architecture

pytestmark = pytest.mark.long
IDS = torch.arange(40, 104).view(2, 32)
ATTENTION = {"target_modules": ["q_proj", "v_proj"]}


@pytest.fixture(autouse=True)
def _without_peft_s_advice():
    warnings.filterwarnings("ignore", module="peft")


def task_of(model, data, **settings):
    return load_task("hf", {"model": str(model), "data": str(data), **settings})


def record_of(task):
    return RunRecord(
        run="main", seed=1, sync=SyncSettings(), budget=Budget(tokens=1000), manifest_digest="0" * 64, manifest="",
        task="hf", task_settings=shared_task_settings(task), corpus_digest=task.corpus_digest,
    )  # fmt: skip


def disturb(model):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.05 * torch.randn_like(parameter)
    return model.eval()


def load(folder, auto=transformers.AutoModelForCausalLM):
    return auto.from_pretrained(folder, dtype=torch.float32)


def in_peft(base, adapter, auto=transformers.AutoModelForCausalLM):
    return peft.PeftModel.from_pretrained(load(base, auto), adapter).eval()


def peft_adapter(base, auto=transformers.AutoModelForCausalLM, **options):
    """Save an adapter as another tool would; return its folder."""
    config = peft.LoraConfig(**{"r": 4, "lora_alpha": 6, "task_type": "CAUSAL_LM"} | options)
    disturb(peft.get_peft_model(load(base, auto), config)).save_pretrained(folder := base.with_name("adapter"))
    return folder


def edit(adapter, **changes):
    path = adapter / "adapter_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def assert_same_logits(first, second):
    torch.testing.assert_close(first(input_ids=IDS).logits, second(input_ids=IDS).logits, atol=2e-5, rtol=1e-4)


def check_continues(base, adapter, data, auto=transformers.AutoModelForCausalLM):
    """The run starts as the adapter is in peft, and both exports equal the model after further changes."""
    task = task_of(adapter, data)
    model = task.build_model(1).eval()
    assert task.validation_loss(model) == pytest.approx(task.validation_loss(in_peft(base, adapter, auto)), abs=1e-5)
    assert {one.dtype for one in model.parameters() if one.requires_grad} == {torch.float32}
    assert f"trains further, on its base {base}" in task.inspect(model)[0]
    task.build_meta_model()
    task.save(disturb(model), further := base.with_name("further"))
    assert json.loads((further / "adapter_config.json").read_text())["base_model_name_or_path"] == str(base)
    assert_same_logits(model, loaded := in_peft(base, further, auto))
    task.save(model, base.with_name("merged"), merge=True, dtype="fp32")
    assert_same_logits(load(base.with_name("merged"), auto), loaded)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("gpt2", {"target_modules": "all-linear", "lora_dropout": 0.1}),
        ("llama", {"target_modules": r".*\.(q|up)_proj", "use_rslora": True, "rank_pattern": {"up_proj": 2}}),
        ("llama", ATTENTION | {"modules_to_save": ["lm_head", "norm"], "layers_to_transform": [1]}),
        ("llama", ATTENTION | {"trainable_token_indices": [70, 45, 60]}),
        ("llama", {"target_modules": ["embed_tokens", "lm_head", "q_proj"]}),
        ("mixtral", {"target_modules": ["q_proj", "w1", "w2", "w3"]}),
    ],
)
def test_another_tool_s_adapter_trains_further(tiny_model, chat_file, kind, options):
    base = tiny_model(kind, dtype=torch.bfloat16, tie_word_embeddings=True)
    check_continues(base, peft_adapter(base, **options), chat_file())


def test_an_adapter_of_isles_trains_further_with_its_template(tiny_model, chat_file, tmp_path):
    base, template = (
        tiny_model("mixtral", dtype=torch.bfloat16),
        "{% for t in messages %}{{ t.content }}</s>{% endfor %}",
    )
    (tmp_path / "own.jinja").write_text(template)
    first = task_of(base, chat_file(), lora_rank=4, chat_template=str(tmp_path / "own.jinja"))
    first.save(disturb(first.build_model(1)), tmp_path / "adapter")
    check_continues(base, tmp_path / "adapter", chat_file())
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "merged").chat_template == template


def test_adapters_on_a_vision_tower_are_kept_but_not_trained(tiny_model, chat_file, tmp_path):
    tiny_architecture("gemma3").save_pretrained(base := tmp_path / "base")
    byte_tokenizer([]).save_pretrained(base)
    adapter = peft_adapter(base, auto_class("gemma3"), **ATTENTION)
    check_continues(base, adapter, chat_file(), auto_class("gemma3"))
    before, after = (load_file(folder / "adapter_model.safetensors") for folder in (adapter, tmp_path / "further"))
    assert {("vision" in name, torch.equal(before[name], after[name])) for name in before} == {
        (True, True),
        (False, False),
    }


def test_a_classifier_s_adapter_keeps_its_head_for_the_same_classes(tiny_model, image_folder, tmp_path):
    images = image_folder()
    first = task_of(tiny_model("vit"), images, lora_rank=4)
    first.export(model := disturb(first.build_model(1)), tmp_path)
    task = task_of(tmp_path / "adapter", images)
    assert task.validation_loss(task.build_model(2).eval()) == pytest.approx(first.validation_loss(model), abs=1e-6)
    other = task_of(tmp_path / "adapter", image_folder("other", ("pink", "red")))
    assert "its head is replaced" in other.inspect(other.build_model(1))[-1]


def test_a_joining_worker_takes_the_pinned_adapter_and_base(tiny_model, chat_file, tmp_path, monkeypatch):
    base, asked = tiny_model(), set()
    edit(adapter := peft_adapter(base, lora_dropout=0.1, **ATTENTION), base_model_name_or_path="owner/base")
    hub = {"owner/base": base.rename(tmp_path / ("b" * 40)), "owner/adapter": adapter.rename(tmp_path / ("a" * 40))}

    def download(name, *, revision, **_):
        asked.add((name, revision))
        return str(hub[name])

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    assert task_of("owner/adapter", chat_file()).config.lora_dropout == 0.1
    record = record_of(task_of("owner/adapter", chat_file(), lora_dropout=0.0))
    asked.clear()
    joined = make_task(record, "gpt", {"data": str(chat_file())})
    assert asked == {("owner/adapter", "a" * 40), ("owner/base", "b" * 40)}
    assert (joined.config.lora_rank, joined.config.lora_alpha, joined.config.lora_dropout) == (4, 6, 0)
    card = model_card(record, 1, None, is_adapter=True)
    assert 'base_model: "owner/base"' in card
    assert "| Continued from | `owner/adapter`" in card


def test_local_copies_of_adapter_and_base_are_compared_by_content(tiny_model, chat_file, tmp_path):
    adapter = peft_adapter(base := tiny_model(), **ATTENTION)
    record = record_of(task_of(adapter, chat_file()))
    assert str(tmp_path) not in record.model_dump_json()
    own = {"model": str(shutil.copytree(adapter, tmp_path / "copy")), "data": str(chat_file())}
    moved = base.rename(tmp_path / "moved")
    with pytest.raises(UsageError, match=r"its base model .*llama-0 is neither.*--base-model"):
        make_task(record, "hf", own)
    assert shared_task_settings(make_task(record, "hf", own | {"base_model": str(moved)})) == record.task_settings
    with pytest.raises(ConfigError, match="has content digest"):
        make_task(record, "hf", own | {"base_model": str(tiny_model(seed=1))})
    edit(tmp_path / "copy", use_rslora=True)
    with pytest.raises(ConfigError, match="has content digest"):
        make_task(record, "hf", own | {"base_model": str(moved)})


def test_flags_must_agree_with_the_adapter(tiny_model, chat_file):
    adapter = peft_adapter(base := tiny_model(), **ATTENTION)
    task_of(adapter, chat_file(), lora_rank=4, lora_alpha=6, lora_target_modules="v_proj, q_proj")
    for settings, message in [
        ({"lora_rank": 8}, "--lora-rank 8 contradicts the adapter .* which has 4"),
        ({"lora_rank": 0}, "--lora-rank 0 contradicts"),
        ({"lora_alpha": 8}, "--lora-alpha 8.0 contradicts"),
        ({"lora_target_modules": "q_proj"}, "which has q_proj,v_proj"),
        ({"lora_modules_to_save": "lm_head"}, "which has none"),
        ({"from_scratch": True}, "would discard the adapter"),
    ]:
        with pytest.raises(ConfigError, match=message):
            task_of(adapter, chat_file(), **settings)
    with pytest.raises(ConfigError, match="is not a LoRA adapter"):
        task_of(base, chat_file(), base_model=str(base))


def test_other_kinds_of_adapter_are_refused_by_name(tiny_model, chat_file):
    adapter = peft_adapter(tiny_model(), **ATTENTION)
    plain = (adapter / "adapter_config.json").read_text()
    for changes, message in [
        ({"peft_type": "IA3"}, "type IA3"),
        ({"peft_type": "PROMPT_TUNING"}, "type PROMPT_TUNING"),
        ({"peft_type": None}, "no peft_type"),
        ({"use_dora": True}, "uses DoRA"),
        ({"init_lora_weights": "pissa"}, "pissa"),
        ({"bias": "all"}, 'bias = "all"'),
        ({"layer_replication": [[0, 2]]}, "layer_replication"),
        ({"option_of_a_later_peft": 1}, "option_of_a_later_peft"),
        ({"task_type": "TOKEN_CLS"}, "task TOKEN_CLS"),
        ({"base_model_name_or_path": None}, "names no base model"),
        ({"r": 2}, "does not fit its base model"),
        ({"target_modules": ["q_proj"]}, "has the tensor .*v_proj"),
        ({"target_modules": ["q_proj", "k_proj", "v_proj"]}, "lacks the tensor .*k_proj"),
        ({"modules_to_save": ["lm_head"]}, "lacks the tensor .*lm_head"),
    ]:
        edit(adapter, **changes)
        with pytest.raises(UsageError, match=message):
            task_of(adapter, chat_file()).build_model(1)
        (adapter / "adapter_config.json").write_text(plain)
    weights = adapter / "adapter_model.safetensors"
    save_file(load_file(weights) | {"base_model.model.lm_head.weight": torch.ones(257, 32)}, weights)
    with pytest.raises(UsageError, match="also replaces the base model's tensor"):
        task_of(adapter, chat_file()).build_model(1)
    weights.rename(adapter / "adapter_model.bin")
    with pytest.raises(UsageError, match=r"pickled adapter_model\.bin"):
        task_of(adapter, chat_file()).build_model(1)


@pytest.mark.parametrize("name", ["config.json", "adapter_config.json"])
def test_a_run_folder_as_the_model_names_its_result(tmp_path, name):
    (result := tmp_path / "run/model").mkdir(parents=True)
    (result / name).touch()
    with pytest.raises(UsageError, match=r"Pass .*run/model\.$"):
        task_of(result.parent, "")
