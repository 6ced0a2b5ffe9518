"""Micro-batches, packing, the chunked loss and casts all give the step of the model's own pass over a padded batch."""

import random

import pytest
import torch
import transformers
from torch.nn import functional

from isles.proto.errors import ConfigError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.models import causal_loss
from isles.workers.trainer.models.causal_loss import Abilities
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, group_by_length, pack
from isles.workers.trainer.training.memory_plan import MemoryPlan
from isles.workers.trainer.training.step import InnerStep
from isles.workers.trainer.training.tensor_memory import TensorMemory

pytestmark = pytest.mark.long

FAMILIES = {
    "llama": ({}, Abilities()),
    "gpt2": ({"attn_pdrop": 0, "embd_pdrop": 0, "resid_pdrop": 0}, Abilities()),
    "opt": ({"dropout": 0, "ffn_dim": 64, "word_embed_proj_dim": 16, "pad_token_id": 0}, Abilities()),
    "mistral": ({"sliding_window": 60}, Abilities()),
    "llama4_text": ({"attention_chunk_size": 60, "intermediate_size_mlp": 64, "head_dim": 16}, Abilities()),
    "gemma2": ({"final_logit_softcapping": 0.5, "head_dim": 16}, Abilities(packing=False)),
    "granite": ({"logits_scaling": 4.0}, Abilities()),
    "cohere": ({"logit_scale": 3.0}, Abilities()),
    "mixtral": ({"router_aux_loss_coef": 1.0}, Abilities()),
    "lfm2": ({"layer_types": ["conv", "full_attention"]}, Abilities(packing=False)),
}


def task_of(model, data, **settings):
    return load_task(
        "hf", {"model": str(model), "data": str(data), "batch_size": 6, "gradient_norm_max": 0, **settings}
    )


def first_batch(task):
    return task.batches(dict.fromkeys(range(len(task.data.train)), 0), seed=1).next_batch()


def step_gradient(task, model, batch, plan=None, **worker):
    """Return the loss of the worker's step and the gradient that its optimizer gets."""
    trained = {name: one for name, one in model.named_parameters() if one.requires_grad}
    gradient = {}
    optimizer = torch.optim.SGD(trained.values(), lr=0)
    optimizer.register_step_pre_hook(lambda *_: gradient.update({name: one.grad for name, one in trained.items()}))
    result = InnerStep(task, model.train(), optimizer, WorkerSettings(**worker), plan).train_on([batch], 1)
    return result.loss, gradient


def own_gradient(model, batch, **options):
    loss = model.train()(**batch, use_cache=False, **options).loss
    trained = {name: one for name, one in model.named_parameters() if one.requires_grad}
    return loss.item(), dict(zip(trained, torch.autograd.grad(loss, list(trained.values())), strict=True))


def assert_same_step(found, expected, tolerance=1e-5):
    assert found[0] == pytest.approx(expected[0], rel=tolerance)
    largest = max(float(one.abs().max()) for one in expected[1].values())
    torch.testing.assert_close(found[1], expected[1], rtol=0, atol=tolerance * largest)


def with_trained_adapters(model):
    generator = torch.Generator().manual_seed(0)
    for name, parameter in model.named_parameters():
        if "lora_" in name:
            torch.nn.init.normal_(parameter, std=0.1, generator=generator)
    return model


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr(causal_loss, "CHUNK_LOGITS", 0)
    monkeypatch.setattr(causal_loss, "CHUNK_POSITIONS_MIN", 50)


@pytest.mark.parametrize("kind", FAMILIES)
@pytest.mark.in_ci("gemma2", "gpt2", "lfm2", "llama", "mixtral")
def test_every_plan_gives_the_loss_and_gradient_of_the_padded_batch(tiny_model, chat_file, small_chunks, kind):
    changes, abilities = FAMILIES[kind]
    task = task_of(tiny_model(kind, **changes), chat_file())
    model, batch = task.build_model(1), first_batch(task)
    assert task.step.abilities(model) == abilities
    expected = own_gradient(model, batch, **({"output_router_logits": True} if kind == "mixtral" else {}))
    for size, checkpointing in [(6, False), (2, True), (1, False)]:
        plan = MemoryPlan(size, task.example_tokens_max, checkpointing)
        assert_same_step(step_gradient(task, model, batch, plan), expected)
        assert model.is_activation_checkpointing == checkpointing


def test_a_loss_with_another_term_stays_the_model_s_own(tiny_model, chat_file, monkeypatch):
    def with_z_loss(logits, labels, **options):
        plain = transformers.loss.loss_utils.ForCausalLMLoss(logits, labels, **options)
        return plain + 1e-4 * logits.logsumexp(-1)[:, :-1][labels[:, 1:] >= 0].square().mean()

    task = task_of(tiny_model(), chat_file())
    model, batch = task.build_model(1), first_batch(task)
    model.loss_function = lambda logits, labels, vocab_size, **_: with_z_loss(logits, labels, vocab_size=vocab_size)
    assert not task.step.abilities(model).chunked_loss
    assert_same_step(step_gradient(task, model, batch, micro_batch_size=2), own_gradient(model, batch))


def test_the_head_sees_only_trained_positions_and_attention_no_mask(tiny_model, chat_file, small_chunks, monkeypatch):
    task = task_of(tiny_model(), chat_file())
    model, batch = task.build_model(1), first_batch(task)
    (part,) = task.split(model, batch, MicroBatchLimit())
    rows, calls, attend = [], [], functional.scaled_dot_product_attention

    def record(query, *rest, attn_mask, is_causal, **options):
        calls.append((query.shape[2], attn_mask, is_causal))
        return attend(query, *rest, attn_mask=attn_mask, is_causal=is_causal, **options)

    monkeypatch.setattr(functional, "scaled_dot_product_attention", record)
    model.lm_head.register_forward_hook(lambda _, __, logits: rows.append(logits.shape[1]))
    task.loss(model, part.batch)
    assert (sum(rows), max(rows)) == (task.count_targets(batch), 50)
    assert sum(length for length, *_ in calls) == 2 * task.count_tokens(batch)
    assert {(mask, is_causal) for _, mask, is_causal in calls} == {(None, True)}


@pytest.mark.parametrize("size", [1, 6])
def test_a_gpu_without_flash_attention_gets_no_grouped_heads(tiny_model, chat_file, monkeypatch, size):
    task = task_of(tiny_model(num_attention_heads=4), chat_file())
    model, batch = task.build_model(1), first_batch(task)
    expected, calls, attend = own_gradient(model, batch), set(), functional.scaled_dot_product_attention
    task.step.abilities(model)

    def record(query, key, value, **options):
        calls.add((key.shape[1], options.get("enable_gqa", False)))
        return attend(query, key, value, **options)

    monkeypatch.setattr(functional, "scaled_dot_product_attention", record)
    monkeypatch.setattr("isles.workers.trainer.models.packing.has_fused_grouped_attention", lambda _: False)
    assert_same_step(step_gradient(task, model, batch, micro_batch_size=size), expected)
    assert calls == {(4, False)}


def test_a_model_that_overflows_in_fp16_is_told_to_use_fp32(tiny_model, chat_file):
    task = task_of(tiny_model(), chat_file())
    model, batch = task.build_model(1), first_batch(task)
    model.model.layers[0].mlp.down_proj.weight.data *= 1e8
    with pytest.raises(ConfigError, match="--precision fp32"):
        step_gradient(task, model, batch, precision="fp16")


def test_a_stored_bf16_run_still_computes_in_bf16(tiny_model, chat_file):
    task = task_of(tiny_model(), chat_file(), lora_rank=2, dtype="bf16", model_version=1)
    assert task.build_model(1)(input_ids=first_batch(task)["input_ids"]).logits.dtype == torch.bfloat16


@pytest.mark.parametrize("divide", [group_by_length, pack])
def test_groups_hold_each_example_once_within_the_limit_and_with_little_padding(divide):
    generator = random.Random(0)
    for _ in range(200):
        lengths = [generator.randint(200, 1024) for _ in range(generator.randint(1, 16))]
        limit = MicroBatchLimit(tokens=generator.choice([1024, 3000, 10**6]), examples=generator.choice([2, 99]))
        groups = divide(lengths, limit)
        assert sorted(index for group in groups for index in group) == list(range(len(lengths)))
        sizes = [[lengths[index] for index in group] for group in groups]
        computed = [sum(one) if divide is pack else max(one) * len(one) for one in sizes]
        assert max(computed) <= limit.tokens
        assert max(map(len, groups)) <= limit.examples
        assert sum(lengths) >= 0.9 * sum(computed)


@pytest.mark.parametrize("name", ["gpt", "gpt on chats", "vit"])
def test_the_other_built_in_tasks_split_too(tiny_model, chat_file, image_folder, name):
    if name == "vit":
        task = task_of(tiny_model("vit"), image_folder(), batch_size=5)
    else:
        task = load_task(
            "gpt",
            {
                "layers": 1,
                "width": 16,
                "batch_size": 5,
                **({} if name == "gpt" else {"data": str(chat_file()), "context": 128}),
            },
        )
    model = task.build_model(1)
    batch = task.batches(dict.fromkeys(range(8), 0), seed=1).next_batch()
    assert len(task.split(model, batch, MicroBatchLimit(examples=2))) == 3
    assert_same_step(step_gradient(task, model, batch, micro_batch_size=2), step_gradient(task, model, batch))


@pytest.mark.parametrize("kind", ["llama", pytest.param("gpt2", marks=pytest.mark.soak), "mixtral"])
@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.in_ci("True-llama", "False-mixtral")
def test_16_bit_weights_compute_as_their_fp32_copy(tiny_model, chat_file, small_chunks, kind, checkpointing):
    folder, data = tiny_model(kind, dtype=torch.bfloat16, **FAMILIES[kind][0]), chat_file()
    half = task_of(folder, data, lora_rank=4, gradient_checkpointing=checkpointing)
    full = task_of(folder, data, lora_rank=4, dtype="fp32")
    model, batch = with_trained_adapters(half.build_model(1)), first_batch(half)
    expected = step_gradient(full, with_trained_adapters(full.build_model(1)), batch)
    assert_same_step(step_gradient(half, model, batch), expected)
    for precision in ("fp16", "bf16"):
        assert_same_step(step_gradient(half, model, batch, precision=precision), expected, tolerance=0.1)
    assert {one.dtype for one in model.parameters() if not one.requires_grad} == {torch.bfloat16}


@pytest.mark.parametrize("precision", ["fp32", "fp16"])
def test_the_forward_pass_keeps_no_cast_of_the_weights(tiny_model, chat_file, precision):
    task = task_of(tiny_model(dtype=torch.bfloat16, hidden_size=256, intermediate_size=1024), chat_file(), lora_rank=2)
    model, ids = task.build_model(1), torch.ones(1, 4, dtype=torch.long)
    task.step.abilities(model)
    with TensorMemory(model.parameters()) as memory, torch.autocast("cpu", torch.float16, enabled=precision == "fp16"):
        loss = task.loss(model, {"input_ids": ids, "labels": ids, "attention_mask": ids})
    assert loss.requires_grad
    assert memory.bytes < 0.1 * sum(one.nbytes for one in model.parameters())
