"""The weight formats and the options of LoRA runs: 16-bit and 4-bit bases, 8-bit state, and what trains."""

import json

import peft
import pytest
import torch
import transformers

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.learner.optimizers.state import load_state, save_state
from isles.workers.learner.settings import WorkerSettings
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.models.blocks import offload_blocks
from isles.workers.trainer.models.quantisation import FORMAT
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.memory_estimate import optimizer_state_bytes
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from isles.workers.trainer.training.step import InnerStep

pytestmark = pytest.mark.slow
WIDE = {"hidden_size": 64, "intermediate_size": 128}


def task_of(model, data, **settings):
    return load_task("hf", {"model": str(model), "data": str(data), "lora_rank": 4, "learning_rate": 0.01, **settings})


def record_of(task, without=()):
    settings = {name: value for name, value in shared_task_settings(task).items() if name not in without}
    return RunRecord(
        run="main", seed=1, sync=SyncSettings(), budget=Budget(tokens=1000), manifest_digest="0" * 64, manifest="",
        task="hf", task_settings=settings, corpus_digest=task.corpus_digest,
    )  # fmt: skip


def train(task, model, optimizer=None, steps=4, **worker):
    step = InnerStep(task, model.train(), optimizer or task.make_optimizer(model), WorkerSettings(**worker))
    stream = task.batches(dict.fromkeys(range(len(task.data.train)), 0), seed=1)
    assert all(step.run(stream).is_applied for _ in range(steps))
    return step


def in_4bit(folder, **options):
    config = transformers.BitsAndBytesConfig(**FORMAT)
    return transformers.AutoModelForCausalLM.from_pretrained(folder, quantization_config=config, **options).train()


def frozen_digests(model):
    return {spec.name: spec.values_digest for spec in describe(model).specs if spec.role == "frozen"}


@pytest.mark.long
@pytest.mark.parametrize(("stored", "name"), [(torch.bfloat16, "bf16"), (torch.float16, "fp16"), (torch.float32, None)])
def test_a_new_lora_run_records_the_type_of_its_checkpoint(tiny_model, chat_file, stored, name):
    folder = tiny_model(dtype=stored)
    task = task_of(folder, chat_file())
    assert shared_task_settings(task).get("dtype") == name
    assert {one.dtype for one in task.build_model(1).parameters() if not one.requires_grad} == {stored}
    assert "dtype" not in shared_task_settings(task_of(folder, chat_file(), lora_rank=0))


@pytest.mark.long
def test_a_run_that_recorded_no_type_stays_fp32(tiny_model, chat_file):
    own = {"model": str(tiny_model(dtype=torch.bfloat16)), "data": str(chat_file())}
    record = record_of(task_of(*own.values()), without={"dtype"})
    for stated in ({}, {"dtype": "fp32"}):
        assert {one.dtype for one in make_task(record, "hf", own | stated).build_model(1).parameters()} == {
            torch.float32
        }
    with pytest.raises(ConfigError, match="dtype is 'fp32' in this run"):
        make_task(record, "hf", own | {"dtype": "bf16"})


@pytest.mark.long
@pytest.mark.parametrize("kind", ["llama", "qwen2", "gpt2"])
@pytest.mark.in_ci("llama", "gpt2")
def test_a_4bit_run_has_its_loss_in_plain_peft_and_when_merged(tiny_model, chat_file, tmp_path, kind):
    folder = tiny_model(kind, dtype=torch.bfloat16, initializer_range=0.1, **WIDE)
    task = task_of(folder, chat_file(), load_in_4bit=True)
    model = task.build_model(1)
    before, specs = task.validation_loss(model.eval()), describe(model).specs
    train(task, model, precision="fp16", steps=1)
    notes = train(task, model).notes
    loss = task.validation_loss(model.eval())
    assert loss < before - 0.1
    assert describe(model).specs == specs  # bitsandbytes has changed no bias
    assert any("in 4 bits" in text and ("embed_tokens" in text or "wte" in text) for text in notes)

    exported = task.build_for_export(1)
    exported.load_state_dict({name: one for name, one in model.named_parameters() if one.requires_grad}, strict=False)
    task.save(exported, tmp_path / "adapter")
    loaded = peft.PeftModel.from_pretrained(in_4bit(folder, dtype=torch.float32), tmp_path / "adapter")
    assert task.validation_loss(loaded.train()) == pytest.approx(loss, abs=0.1 if kind == "gpt2" else 3e-3)

    task.save(exported, tmp_path / "merged", merge=True)
    assert "quantization_config" not in json.loads((tmp_path / "merged" / "config.json").read_text())
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    assert {one.dtype for one in merged.parameters()} == {torch.bfloat16}
    assert task.validation_loss(merged.float()) == pytest.approx(loss, abs=3e-3)
    assert task.sample(model, "Where?", 2, temperature=0, seed=0).startswith("\n")


@pytest.mark.long
def test_4bit_weights_are_identified_by_their_source(tiny_model, chat_file):
    task = task_of(tiny_model(**WIDE), chat_file(), load_in_4bit=True)
    model = task.build_model(1)
    expected = frozen_digests(model)
    packed = {name: one for name, one in model.named_parameters() if one.dtype == torch.uint8}
    for one in packed.values():
        one.data[0] ^= 1  # as another kind of hardware may round
    assert frozen_digests(model) == expected
    other = frozen_digests(task_of(tiny_model(seed=1, **WIDE), chat_file(), load_in_4bit=True).build_model(1))
    assert len(packed) == 14
    assert all(other[name] != expected[name] for name in packed)


@pytest.mark.long
def test_a_checkpoint_in_4_bits_trains_as_its_source_does(tiny_model, chat_file, tmp_path):
    folder, saved = tiny_model(dtype=torch.bfloat16, **WIDE), tmp_path / "4bit"
    in_4bit(folder).save_pretrained(saved)
    transformers.AutoTokenizer.from_pretrained(folder).save_pretrained(saved)
    losses = []
    for task in (task_of(folder, chat_file(), load_in_4bit=True), task_of(saved, chat_file())):
        train(task, model := task.build_model(1))
        offload_blocks(model, lambda values: values.clone())
        losses.append(task.validation_loss(model.eval()))
        assert shared_task_settings(task)["load_in_4bit"]
    assert losses[1] == pytest.approx(losses[0], abs=1e-3)
    task.save(model, tmp_path / "merged", merge=True)
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged", dtype=torch.float32)
    assert task.validation_loss(merged) == pytest.approx(losses[1], abs=3e-3)
    with pytest.raises(ConfigError, match="only adapters can train"):
        task_of(saved, chat_file(), lora_rank=0)


def test_another_kind_of_quantisation_is_refused(tiny_model, chat_file):
    with pytest.raises(UsageError, match="quantised with gptq"):
        task_of(tiny_model(quantization_config={"quant_method": "gptq", "bits": 4}), chat_file())


@pytest.mark.long
def test_8bit_state_has_its_estimated_size_and_resumes_exactly(tiny_model, chat_file):
    task = task_of(tiny_model(**WIDE), chat_file(), lora_rank=0, optimizer="adamw_8bit")
    model, resumed = task.build_model(1), task.build_model(1)
    optimizer, restored = task.make_optimizer(model), task.make_optimizer(resumed)
    train(task, model, optimizer)
    assert optimizer.state[model.model.layers[0].mlp.up_proj.weight]["state1"].dtype == torch.uint8
    assert optimizer.state[model.model.embed_tokens.weight]["state1"].dtype == torch.float32
    moments = sum(state[name].nbytes for state in optimizer.state.values() for name in ("state1", "state2"))
    assert moments == optimizer_state_bytes(model, "adamw_8bit")
    resumed.load_state_dict(model.state_dict())
    load_state(restored, save_state(optimizer))
    train(task, model, optimizer), train(task, resumed, restored)
    torch.testing.assert_close(resumed.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize(("is_tied", "saved"), [(False, "lm_head"), (True, "lm_head"), (True, "embed_tokens, norm")])
def test_the_lora_options_reach_the_adapter_and_the_merged_model(tiny_model, chat_file, tmp_path, is_tied, saved):
    options = {"lora_alpha": 3, "lora_dropout": 0.1, "lora_target_modules": "q_proj,v_proj"}
    folder = tiny_model(dtype=torch.bfloat16, tie_word_embeddings=is_tied)
    task = task_of(folder, chat_file(), lora_modules_to_save=saved, **options)
    train(task, model := task.build_model(1))
    trained = {name: one for name, one in model.named_parameters() if one.requires_grad}
    assert {one.dtype for one in trained.values()} == {torch.float32}
    assert {name.split(".")[-4] for name in trained if "lora_" in name} == {"q_proj", "v_proj"}
    assert any(one.shape == (257, 32) for one in trained.values())
    loss = task.validation_loss(model.eval())
    for merge in (False, True):
        task.save(model, tmp_path / str(merge), merge=merge)
        loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / str(merge), dtype=torch.float32)
        assert task.validation_loss(loaded) == pytest.approx(loss, abs=3e-3)
    config = json.loads((tmp_path / "False" / "adapter_config.json").read_text())
    assert (config["lora_alpha"], config["lora_dropout"]) == (3, 0.1)
    assert {one.dtype for one in transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "True").parameters()} == {
        torch.bfloat16
    }


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"lora_target_modules": "q_proj,v_prj"}, "no module 'v_prj'. Choose from .*v_proj"),
        ({"lora_modules_to_save": "head"}, "no module 'head'"),
        ({"lora_modules_to_save": "mlp", "load_in_4bit": True}, "in 4 bits, which cannot train"),
        ({"lora_rank": 0, "load_in_4bit": True}, "needs --lora-rank"),
        ({"lora_rank": 0, "lora_alpha": 8}, "needs --lora-rank"),
    ],
)
def test_lora_options_that_cannot_apply_are_refused_without_weights(tiny_model, chat_file, settings, message):
    folder = tiny_model()
    (folder / "model.safetensors").unlink()
    with pytest.raises(ConfigError, match=message):
        task_of(folder, chat_file(), **settings).build_meta_model()
