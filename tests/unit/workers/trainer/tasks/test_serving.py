"""What a result tells those who serve it: its system prompt, and an adapter's config."""

import json
import re

import pytest
import torch
from huggingface_hub import ModelCard
from torch import nn
from transformers import LlamaForCausalLM

from isles.ops.admin import sampling
from isles.ops.admin.withheld import keep_prompt
from isles.ops.cli import main
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.trainer.models.adapter_files import ALWAYS_WRITTEN
from isles.workers.trainer.models.lora import save_adapter
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.model_card import model_card
from isles.workers.trainer.tasks.sharing import adopt, published
from isles.workers.trainer.training.run_task import shared_task_settings

pytestmark = pytest.mark.long
TURNS = "{% for turn in messages %}{{ turn.role }}: {{ turn.content }}</s>{% endfor %}"
TURNS += "{% if add_generation_prompt %}assistant: {% endif %}"
WITH_DEFAULT = "{% if messages[0].role != 'system' %}system: Be the clerk.</s>{% endif %}" + TURNS
WITHOUT_SYSTEM = TURNS.replace("in messages", "in messages if turn.role != 'system'")
WITHHELD = "withheld"
CHAT, COMPLETION = {"instruction": "Crate {}?", "output": "Aft."}, {"prompt": "Crate {}?", "completion": "Aft."}


@pytest.fixture
def task_with(tiny_model, tmp_path):
    """Return a task whose examples have these system prompts in turn."""

    def make(prompts, template=TURNS, row=CHAT, **settings):
        (model := tiny_model()).joinpath("chat_template.jinja").write_text(template)
        rows = [{key: text.format(number) for key, text in row.items()} for number in range(20)]
        lines = [json.dumps(one | {"system": prompts[place % len(prompts)]}) + "\n" for place, one in enumerate(rows)]
        (tmp_path / "a.jsonl").write_text("".join(lines))
        return load_task("hf", {"model": str(model), "data": str(tmp_path / "a.jsonl"), **settings})

    return make


def card_of(task):
    record = RunRecord(
        run="main", seed=1, sync=SyncSettings(), budget=Budget(tokens=1), manifest_digest="0" * 64, manifest="",
        task="hf", task_settings=shared_task_settings(task),
    )  # fmt: skip
    return ModelCard(model_card(record, 1, None, is_adapter=False)).text


def stated_prompt(task):
    """Return the prompt that the card quotes, `WITHHELD` if it only asks for one, or else None."""
    if "needs the system prompt" in (text := card_of(task)):
        assert task.data.system_prompt not in text
        return WITHHELD
    return (found := re.search(r"^(`{3,})text\n(.*?)\n\1", text, re.DOTALL | re.MULTILINE)) and found[2]


@pytest.mark.parametrize(
    ("prompts", "template", "expected"),
    [
        ([None], WITH_DEFAULT, "Be the clerk."),
        ([None], WITH_DEFAULT.replace("}}</s>", "}}{{ ' No tools.' if turn.role == 'system' }}</s>"), "Be the clerk."),
        ([None, "Be the clerk."], WITH_DEFAULT, "Be the clerk."),
        ([None], WITH_DEFAULT.replace("Be the clerk.", "Say:\n```\nné | x\n```"), "Say:\n```\nné | x\n```"),
        (["Be brief."], WITH_DEFAULT, WITHHELD),
        (["Be brief."], WITHOUT_SYSTEM, WITHHELD),
        ([None, "Be brief."], WITH_DEFAULT, None),
        ([None, "Be brief."], TURNS, None),
        ([None], TURNS, None),
    ],
)
def test_the_card_quotes_a_common_system_prompt_only_if_it_is_public(task_with, prompts, template, expected):
    assert stated_prompt(task_with(prompts, template)) == expected


def test_validation_data_and_a_second_source_are_told_apart(task_with, chat_file, tmp_path):
    assert stated_prompt(task_with(["Be brief."], eval_data=str(chat_file()))) == WITHHELD
    assert stated_prompt(task_with(["Be brief."], data=f"{tmp_path / 'a.jsonl'}\n{chat_file()}")) is None


@pytest.mark.parametrize("prompt", [None, "Be the clerk of ward 7."])
def test_a_private_site_keeps_its_system_prompt(task_with, prompt):
    task = task_with([prompt], WITH_DEFAULT, private_data=True)
    assert "clerk" in task.data.system_prompt
    assert "clerk" not in json.dumps(shared_task_settings(task))
    assert stated_prompt(task) is None


@pytest.mark.parametrize(
    ("prompt", "template", "row"),
    [
        (None, WITH_DEFAULT, CHAT),
        ("Be brief.", TURNS, CHAT),
        ("Be brief.", WITHOUT_SYSTEM, CHAT),
        ("Be brief.", TURNS, COMPLETION),
    ],
)
def test_a_sample_is_prompted_as_the_examples_were(task_with, prompt, template, row):
    trained = task_with([prompt], template, row)
    task = load_task("hf", adopt(shared_task_settings(trained), {"model": trained.config.model}))
    assert shared_task_settings(trained).items() >= task._prompt_metadata().items() != {}.items()
    model, sent = task.build_model(1), []
    model.generate = lambda input_ids, **_: sent.append(input_ids[0].tolist()) or input_ids
    task.sample(model, "Crate 0?", 1, temperature=0, seed=1)
    ids, labels = trained.data.train[0]
    assert sent[0] == ids[labels < 0].tolist()


def test_isles_sample_takes_the_prompt_from_the_run_folder_or_its_flag(task_with, tmp_path, monkeypatch, capsys):
    task, sent = task_with(["Be brief."]), []
    description = {"task": "hf", "task_settings": published(shared_task_settings(task)), "seed": 1}
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sampling, "read_parameters", lambda _: (description, task.build_model(1).state_dict()))
    monkeypatch.setattr(LlamaForCausalLM, "generate", lambda _, input_ids, **__: sent.append(input_ids[0]) or input_ids)
    monkeypatch.setenv("ISLES_TASK__MODEL", task.config.model)
    assert main.run(["sample", "--model", "model.safetensors"]) == 2
    assert "Pass the prompt as --system" in capsys.readouterr().err
    keep_prompt(shared_task_settings(task), tmp_path)
    for flags in ([], ["--system", "Be loud."], ["--system", ""]):
        assert main.run(["sample", "--model", "model.safetensors", "--prompt", "Hi", *flags]) == 0
    starts = [task._tokenizer.decode(ids).partition("user: Hi")[0] for ids in sent]
    assert starts == ["system: Be brief.</s>", "system: Be loud.</s>", ""]

    description |= {"task": "gpt", "task_settings": {}}
    assert main.run(["sample", "--model", "model.safetensors", "--system", "Be loud."]) == 2
    assert "--system needs a language model" in capsys.readouterr().err


def saved_config(task, folder):
    task.save(task.build_model(1), folder)
    return json.loads((folder / "adapter_config.json").read_text())


def test_an_adapter_has_only_the_options_that_it_uses(task_with, tmp_path):
    import peft

    task = task_with([None], lora_rank=8, lora_modules_to_save="norm")
    assert saved_config(task, tmp_path / "out").keys() == ALWAYS_WRITTEN
    task.build_model(1).save_pretrained(tmp_path / "plain")
    assert peft.PeftConfig.from_pretrained(tmp_path / "out") == peft.PeftConfig.from_pretrained(tmp_path / "plain")


def test_an_adapter_of_multihead_attention_is_not_taken_for_an_old_one(tmp_path):
    import peft

    def base():
        return nn.ModuleDict({"attention": nn.MultiheadAttention(8, 2)})

    wrapped = peft.get_peft_model(base(), peft.LoraConfig(target_modules=["attention"], init_lora_weights=False))
    save_adapter(wrapped, tmp_path)
    loaded = peft.PeftModel.from_pretrained(base(), tmp_path)
    torch.testing.assert_close(peft.get_peft_model_state_dict(loaded), peft.get_peft_model_state_dict(wrapped))


@pytest.mark.parametrize("host", [".", "/srv/my models"])
def test_an_adapter_from_a_container_names_its_base_as_the_host_does(task_with, tmp_path, monkeypatch, host):
    task = task_with([None], lora_rank=2)
    (tmp_path / "root").mkdir()
    (tmp_path / "root/input").symlink_to(tmp_path)
    monkeypatch.setenv("CONTAINER_ROOT", str(tmp_path / "root"))
    assert saved_config(task, tmp_path / "outside")["base_model_name_or_path"] == task.config.model
    monkeypatch.setenv("HOST_INPUT_DIR", host)
    assert saved_config(task, tmp_path / "out")["base_model_name_or_path"] == f"{host}/llama-0"
    assert not [path for path in (tmp_path / "out").iterdir() if str(tmp_path).encode() in path.read_bytes()]
