"""Stop tokens, untrained tokens, chat templates, multimodal checkpoints and refusals of the language task."""

import json

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.models.token_rows import untrained_tokens
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.sharing import adopt
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from isles.workers.trainer.training.step import InnerStep
from support.architectures import auto_class, byte_tokenizer, tiny_architecture

pytestmark = pytest.mark.slow
TEMPLATE = (
    "{% for turn in messages %}<|turn|>{{ turn.role[0] }}{{ turn.content }}<|over|>{% endfor %}"
    "{% if add_generation_prompt %}<|turn|>a{% endif %}"
)
EOS, TURN, OVER = 2, 259, 260


@pytest.fixture
def base(tmp_path, monkeypatch):
    """Save a base model whose chat tokens are untrained; return the settings of a run on it."""
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    turns = [[("user", f"{number}?"), ("assistant", "ok")] for number in range(10)]
    chats = [{"messages": [{"role": role, "content": text} for role, text in chat]} for chat in turns]
    (tmp_path / "chats.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))

    def make(kind="llama", stored=torch.float32, template=TEMPLATE, **changes):
        model = tiny_architecture(kind, **changes)
        for table in (model.get_input_embeddings(), model.get_output_embeddings()):
            table.weight.data[TURN:] = table.weight.data[TURN].clone()
        model.to(stored).save_pretrained(tmp_path / "base")
        byte_tokenizer(["<|turn|>", "<|over|>"], template).save_pretrained(tmp_path / "base")
        return {"model": str(tmp_path / "base"), "data": str(tmp_path / "chats.jsonl")}

    return make


def record_of(task):
    return RunRecord(
        run="main", seed=1, sync=SyncSettings(), budget=Budget(tokens=1000), manifest_digest="0" * 64, manifest="",
        task="hf", task_settings=shared_task_settings(task), corpus_digest=task.corpus_digest,
    )  # fmt: skip


def train(task, steps):
    model = task.build_model(1).train()
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings())
    batch = task.batches(dict.fromkeys(range(len(task.data.train)), 0), seed=1).next_batch()
    assert all(step.train_on([batch], 1).is_applied for _ in range(steps))
    return model.eval(), " ".join(step.notes)


def exporter(task, model, **own):
    """Return the task of `isles export`, which has only the record, and its model with the trained values."""
    other = load_task("hf", adopt(record_of(task).task_settings, {"model": task.config.model, **own}))
    copy = other.build_for_export(1)
    trained = {name: one for name, one in model.named_parameters() if one.requires_grad}
    assert not copy.load_state_dict(trained, strict=False).unexpected_keys
    return other, copy


def reply(folder):
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype="float32")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    chat = [{"role": "user", "content": "3?"}]
    inputs = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt", return_dict=True)
    return tokenizer.decode(model.generate(**inputs, max_new_tokens=9)[0, inputs["input_ids"].shape[1] :])


def test_untrained_rows_are_duplicates_zeros_or_the_mean(tmp_path):
    head, embeddings = torch.randn(2, 5000, 16, generator=torch.Generator().manual_seed(0)) + 3
    head[10] = head[4999] + 1e-3
    embeddings[11], embeddings[12] = 0, embeddings.mean(dim=0)
    save_file({"head": head.bfloat16(), "embeddings": embeddings.bfloat16()}, tmp_path / "model.safetensors")
    assert untrained_tokens([tmp_path / "model.safetensors"], 5000, [9, 10, 11, 12, 4500]) == [10, 11, 12]


def test_a_row_that_is_still_random_is_untrained(tmp_path):
    noise = 0.02 * torch.randn(2, 2000, 256, generator=torch.Generator().manual_seed(0))
    table = (noise[0] + noise[1, :50].repeat(40, 1)) / 2**0.5  # words have neighbours, and the initial length
    table[1998], table[1999] = noise[0, 1998], 3 * noise[0, 1999]
    for values, expected in ((table, [1998]), (noise[0], [])):
        save_file({"embeddings": values}, tmp_path / "model.safetensors")
        assert untrained_tokens([tmp_path / "model.safetensors"], 2000, [7, 1998, 1999], 0.02) == expected


def test_untrained_tokens_outside_a_streamed_sample_train_or_are_named(base):
    own = base() | {"lora_rank": 4, "streaming": True}
    tokenizer = byte_tokenizer(["<|turn|>", "<|over|>", "<reserved>"], TEMPLATE)
    tokenizer.add_tokens(["<rare>"])
    tokenizer.save_pretrained(own["model"])
    task = load_task("hf", own)
    notes = " ".join(task.inspect(task.build_model(1)))
    assert "<rare>. Their embedding rows train too" in notes
    assert "lacks the untrained tokens <reserved>, so their rows stay frozen" in notes


@pytest.mark.long
@pytest.mark.parametrize(("is_tied", "in_4bit"), [(False, False), (True, False), (False, True)])
def test_a_lora_result_stops_as_an_adapter_and_merged(base, tmp_path, is_tied, in_4bit):
    own = base(stored=torch.bfloat16, tie_word_embeddings=is_tied, initializer_range=0.1)
    task = load_task("hf", own | {"lora_rank": 4, "learning_rate": 0.02, "load_in_4bit": in_4bit})
    model, notes = train(task, 15)
    assert "<|turn|>, <|over|>. Their embedding rows train too" in notes
    assert "does not stop at <|over|>" in notes
    rows = [one for name, one in model.named_parameters() if "tokens_delta" in name]
    assert [one.dtype for one in rows] == [torch.float32] * (1 if is_tied else 2)
    assert not any(torch.equal(one[-1], one[-2]) for one in rows[:1])
    other, copy = exporter(task, model)
    for merge in (False, True):
        other.save(copy, folder := tmp_path / str(merge), merge=merge)
        assert reply(folder) == "ok</s>"
        assert transformers.GenerationConfig.from_pretrained(folder).eos_token_id == [EOS, OVER]


def test_an_adapter_whose_base_never_stops_gets_a_warning(base, tmp_path):
    own = base() | {"lora_rank": 4}
    assert not load_task("hf", own).data_warnings
    (tmp_path / "base" / "generation_config.json").write_text('{"do_sample": true}')
    assert "its adapter will not stop" in load_task("hf", own).data_warnings[-1]


@pytest.mark.long
@pytest.mark.parametrize("is_in_template", [True, False])
def test_a_private_site_s_own_untrained_token_trains_or_is_named(base, tmp_path, is_in_template):
    own = base()
    template = TEMPLATE + "{# <call> #}" * is_in_template
    byte_tokenizer(["<|turn|>", "<|over|>", "<call>"], template).save_pretrained(own["model"])
    (site := tmp_path / "site.jsonl").write_text((tmp_path / "chats.jsonl").read_text().replace("ok", "<call>"))
    record = record_of(load_task("hf", own | {"lora_rank": 4, "private_data": True}))
    _, notes = train(make_task(record, "hf", own | {"data": str(site)}), 1)
    assert ("<call>. Their embedding rows train" if is_in_template else "<call>, whose rows this run does not") in notes


@pytest.mark.long
def test_an_untrained_token_that_stops_the_base_model_is_learnt(base, tmp_path):
    own = base(eos_token_id=[EOS, OVER], initializer_range=0.1)
    task = load_task("hf", own | {"lora_rank": 4, "learning_rate": 0.02})
    model, _ = train(task, 15)
    assert model(torch.tensor(task.data.train[0][0][None, :-1])).logits[0, -1].softmax(0)[OVER] > 0.5
    task.save(model, tmp_path / "out")
    assert reply(tmp_path / "out") == "ok<|over|>"


@pytest.mark.long
def test_a_full_result_stops_at_the_end_of_the_turn(base, tmp_path):
    own = base()
    (tmp_path / "base" / "generation_config.json").write_text('{"eos_token_id": 2, "top_p": 0.5}')  # strictly invalid
    task = load_task("hf", own | {"learning_rate": 0.01})
    other, copy = exporter(task, train(task, 15)[0])
    other.save(copy, tmp_path / "out")
    assert reply(tmp_path / "out") == "ok<|over|>"


def test_fully_trained_embeddings_need_no_rows(base):
    task = load_task("hf", base(tie_word_embeddings=True) | {"lora_rank": 4, "lora_modules_to_save": "lm_head"})
    model, notes = train(task, 1)
    assert not [name for name, _ in model.named_parameters() if "tokens_delta" in name]
    assert "Their embedding rows train too" in notes


@pytest.mark.long
@pytest.mark.parametrize("is_private", [False, True])
def test_a_chat_template_file_is_compared_by_content_and_saved(base, tmp_path, is_private):
    own, (first, copy, other) = base(template=None), (tmp_path / f"{name}.jinja" for name in "abc")
    for path, text in ((first, TEMPLATE), (copy, "\ufeff" + TEMPLATE), (other, TEMPLATE + " ")):
        path.write_text(text, encoding="utf-8")
    task = load_task("hf", own | {"chat_template": str(first), "private_data": is_private})
    record = record_of(task)
    assert str(tmp_path) not in record.model_dump_json()
    assert shared_task_settings(make_task(record, "hf", own | {"chat_template": str(copy)})) == record.task_settings
    for given, message in (({}, "none was given"), ({"chat_template": str(other)}, "c.jinja has")):
        with pytest.raises(ConfigError, match=f"{message}.*Pass --chat-template"):
            make_task(record, "hf", own | given)
    with pytest.raises(ConfigError, match="Leave out --chat-template"):
        make_task(record_of(load_task("hf", own)), "hf", own | {"chat_template": str(first)})
    exporting, model = exporter(task, task.build_model(1), chat_template=str(copy))
    exporting.save(model, tmp_path / "out")
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "out").chat_template == TEMPLATE


def test_a_private_site_is_told_of_a_stop_token_that_the_run_lacks(base, tmp_path):
    own = base()
    (tmp_path / "pairs.jsonl").write_text('{"prompt": "a", "completion": "b"}\n{"prompt": "c", "completion": "d"}\n')
    record = record_of(load_task("hf", own | {"data": str(tmp_path / "pairs.jsonl"), "private_data": True}))
    assert "Replies at this site end with <|over|>" in make_task(record, "hf", own).data_warnings[-1]


@pytest.mark.long
@pytest.mark.parametrize(("rank", "in_4bit"), [(0, False), (4, False), (4, True)])
def test_a_multimodal_result_replaces_the_published_folder(base, tmp_path, rank, in_4bit):
    own, published = base("qwen3_5", torch.bfloat16, template=None), tmp_path / "base"
    weights = load_file(published / "model.safetensors") | {"mtp.fc.weight": torch.ones(2, 2)}
    save_file(weights, published / "model.safetensors", {"format": "pt"})
    kept = {"LICENSE": "Terms", "preprocessor_config.json": "{}", "video_preprocessor_config.json": "{}"}
    kept["chat_template.json"] = json.dumps({"chat_template": TEMPLATE})
    for name, text in (kept | {"consolidated.safetensors": "", "pytorch_model.bin": "", "notes.txt": ""}).items():
        (published / name).write_text(text)
    settings = {"lora_rank": rank, "learning_rate": 0.01, "weight_decay": 0.1} | (
        {"load_in_4bit": True} if in_4bit else {}
    )
    task = load_task("hf", own | settings)
    model, notes = train(task, 1)
    assert "Frozen: model.visual." in notes
    assert not [name for name, one in model.named_parameters() if "visual" in name and one.requires_grad]
    other, copy = exporter(task, model)
    other.save(copy, out := tmp_path / "out", merge=True)

    found = {name: one for path in out.glob("*.safetensors") for name, one in load_file(path).items()}
    assert found.keys() == weights.keys()
    changed = [name for name in weights if not torch.equal(found[name].float(), weights[name].float())]
    assert changed
    assert not [name for name in changed if "visual" in name or "mtp" in name]
    assert {name: (out / name).read_text() for name in kept} == kept
    assert not {"consolidated.safetensors", "pytorch_model.bin", "notes.txt"} & {path.name for path in out.iterdir()}
    assert auto_class("qwen3_5").from_pretrained(out).config.architectures == ["Qwen3_5ForConditionalGeneration"]
    assert transformers.AutoTokenizer.from_pretrained(out).chat_template == TEMPLATE


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "changes", "reason"),
    [
        ("gemma3_text", {"use_bidirectional_attention": True}, "depends on later tokens"),
        ("marian", {}, "its own loss does not compare each position with the next token"),
    ],
)
def test_a_model_that_would_learn_something_else_is_refused(base, kind, changes, reason):
    own = base(kind, **changes)
    with pytest.raises(UsageError, match=reason):
        train(load_task("hf", own), 0)
    assert reason in train(load_task("hf", own | {"model_version": 1}), 1)[1]  # a stored run goes on
