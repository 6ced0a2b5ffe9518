"""Which layers get adapters, how large those are at full size, and how stacked experts compute them."""

import json

import peft
import pytest
import torch
import transformers

from isles.proto.errors import ConfigError
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.memory_estimate import MemoryEstimator, StepShape
from support.architectures import byte_tokenizer, tiny_architecture

pytestmark = pytest.mark.long
IDS = torch.arange(40, 60).view(2, 10)
BATCH = {"input_ids": IDS, "labels": IDS, "attention_mask": torch.ones_like(IDS)}


@pytest.fixture
def task_of(tmp_path, chat_file, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))

    def make(kind, stored=torch.float32, **settings):
        tiny_architecture(kind).to(stored).save_pretrained(tmp_path / kind)
        byte_tokenizer().save_pretrained(tmp_path / kind)
        return load_task("hf", {"model": str(tmp_path / kind), "data": str(chat_file()), "lora_rank": 4, **settings})

    return make


def with_updates(model, size):
    torch.manual_seed(0)
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=size)
    return model.eval()


def test_the_run_says_which_layers_train(task_of):
    task = task_of("gpt_oss")
    trains, frozen, *_ = task.inspect(task.build_model(1))
    assert trains.endswith(
        "rank 4 on q_proj, k_proj, v_proj, o_proj; adapters of rank 2 on each expert's down_proj, gate_up_proj."
    )
    assert frozen == "These have no adapter: embed_tokens, router, lm_head."


@pytest.mark.parametrize("kind", ["bamba", "jamba"])
def test_a_state_space_mixer_has_an_adapter_only_on_its_input(task_of, kind):
    names = [name for name, one in task_of(kind).build_meta_model().named_parameters() if one.requires_grad]
    assert {name.split(".")[-4] for name in names if ".mamba." in name} == {"in_proj"}


@pytest.mark.parametrize(
    ("kind", "names", "expected"),
    [
        ("qwen3_moe", "q_proj", "rank 4 on q_proj."),
        ("qwen3_moe", "experts", "rank 2 on each expert's down_proj, gate_up_proj."),
        ("qwen3_moe", "gate_up_proj", "rank 2 on each expert's gate_up_proj."),
        ("llama4_text", "router", "rank 4 on router."),
    ],
)
def test_explicit_targets_win(task_of, tmp_path, kind, names, expected):
    task = task_of(kind, lora_target_modules=names)
    model = with_updates(task.build_model(1), 0.5)
    assert task.inspect(model)[0].partition("values: adapters of ")[2] == expected
    task.save(model, tmp_path / "out")
    loaded = peft.PeftModel.from_pretrained(tiny_architecture(kind), tmp_path / "out")
    torch.testing.assert_close(loaded(IDS).logits, model(IDS).logits)


def test_a_misspelt_target_lists_the_stacks(task_of):
    with pytest.raises(ConfigError, match=r"no module 'up_proj'. Choose from .*gate_up_proj"):
        task_of("qwen3_moe", lora_target_modules="up_proj").build_meta_model()


def test_dropout_applies_to_the_layers_beside_stacked_experts(task_of):
    model = task_of("qwen3_moe", lora_dropout=0.25).build_meta_model()
    assert model.get_base_model().model.layers[0].self_attn.q_proj.lora_dropout["default"].p == 0.25


@pytest.mark.parametrize("kind", ["gpt_oss", "qwen3_moe", "llama4_text"])
def test_expert_adapters_have_the_gradient_of_plain_peft(task_of, tmp_path, kind):
    task = task_of(kind)
    task.save(model := with_updates(task.build_model(1), 0.1), tmp_path / "out")
    plain = peft.PeftModel.from_pretrained(tiny_architecture(kind), tmp_path / "out", is_trainable=True).eval()
    task.loss(model, BATCH).backward()
    plain(**BATCH).loss.backward()
    found, expected = (
        {name: p.grad for name, p in one.named_parameters() if p.requires_grad} for one in (model, plain)
    )
    torch.testing.assert_close(found, expected)


@pytest.mark.parametrize("kind", ["qwen3_moe", "llama4_text"])
def test_an_update_below_the_resolution_of_bf16_weights_still_acts(task_of, kind):
    model = with_updates(task_of(kind, torch.bfloat16, lora_target_modules="experts").build_model(1), 1e-4)
    experts = next(one for name, one in model.named_modules() if name.endswith("experts"))
    stack = experts.get_base_layer().down_proj
    signs = stack.data.fill_(1) if kind == "llama4_text" else stack.data.fill_(1).mT
    signs[:, ::2] = -1  # equal inputs cancel, so that only the update remains
    experts.get_base_layer().gate_up_proj.data.fill_(2**-6)
    experts.base_layer.lora_B["default"].weight.data.zero_()
    routes = (torch.zeros(6, 1, dtype=torch.long), torch.ones(6, 1)) if kind == "qwen3_moe" else ()
    with torch.autocast("cpu", torch.bfloat16):
        output = experts(torch.ones(6, 64), *routes)
    assert 0 < output.abs().max() < 0.01


@pytest.mark.parametrize(
    ("config", "millions"),
    [
        (transformers.GptOssConfig(num_hidden_layers=24, num_local_experts=32), 52.2),
        pytest.param(transformers.Qwen3MoeConfig(num_hidden_layers=48, head_dim=128), 92.0, marks=pytest.mark.soak),
    ],
    ids=["gpt-oss-20b", "Qwen3-30B-A3B"],
)
def test_adapters_of_full_size_experts_stay_small(tmp_path, config, millions):
    config.save_pretrained(tmp_path)
    path = tmp_path / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"dtype": "bfloat16"}))
    estimator = MemoryEstimator(load_task("hf", {"model": str(tmp_path), "lora_rank": 16}), StepShape("bf16"))
    assert estimator.trained_bytes / 4e6 == pytest.approx(millions, abs=0.1)
    estimate = estimator.step(1, checkpointing=False)
    assert not estimate.is_rough
    assert estimate.activations < estimate.weights / 2  # no second copy of the experts
