"""A step on a GPU waits once, builds no cuDNN plans and multiplies experts cheaply, with the model's own gradient."""

import pytest
import torch
from torch.nn import functional

from isles.workers.learner.devices.selection import choose_device
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.sharing import adopt
from isles.workers.trainer.training.step import InnerStep
from support.architectures import byte_tokenizer, tiny_architecture


@pytest.fixture
def task_of(tmp_path, chat_file, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))

    def make(kind, changes=(), **settings):
        tiny_architecture(kind, **dict(changes)).bfloat16().save_pretrained(tmp_path / kind)
        byte_tokenizer().save_pretrained(tmp_path / kind)
        return load_task("hf", {"model": str(tmp_path / kind), "data": str(chat_file()), **settings})

    return make


def stream_of(task):
    return task.batches(dict.fromkeys(range(32), 0), seed=1)


def step_of(task, **worker):
    model = task.build_on(1, choose_device("cuda")).train()
    return InnerStep(task, model, task.make_optimizer(model), WorkerSettings(**worker))


def with_adapters(model):
    generator = torch.Generator().manual_seed(0)
    for name, parameter in model.named_parameters():
        if "lora_" in name:
            parameter.data.copy_(0.1 * torch.randn(parameter.shape, generator=generator))
    return model.train()


def trained(model):
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("mistral", {"sliding_window": 72}),
        ("qwen3_moe", {}),
        ("mixtral", {}),
        ("gpt_oss", {}),
        ("llama4_text", {}),
    ],
)
def test_a_split_lora_step_has_the_gradient_of_the_padded_batch_on_the_cpu(task_of, kind, changes):
    task = task_of(kind, changes, lora_rank=4, gradient_norm_max=0, gradient_checkpointing=True)
    batch, reference = stream_of(task).next_batch(), with_adapters(task.build_model(1))
    lengths = batch["attention_mask"].sum(dim=1)
    assert lengths.min() <= 72 < lengths.max()
    loss = reference(**batch, use_cache=False, output_router_logits=not changes).loss
    loss.backward()
    expected = {name: parameter.grad for name, parameter in trained(reference).items()}

    model, found = with_adapters(task.build_on(1, choose_device("cuda"))), {}
    optimizer = torch.optim.SGD(trained(model).values(), lr=0)
    optimizer.register_step_pre_hook(lambda *_: found.update({k: v.grad.cpu() for k, v in trained(model).items()}))
    step = InnerStep(task, model, optimizer, WorkerSettings(precision="fp32", micro_batch_size=2))
    assert step.train_on([batch], 1).loss == pytest.approx(loss.item(), rel=1e-5)
    largest = max(float(gradient.abs().max()) for gradient in expected.values())
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4 * largest)


@pytest.mark.parametrize(
    ("kind", "settings", "worker"),
    [
        ("llama", {"gradient_checkpointing": True}, {"micro_batch_size": 2, "gradient_accumulation": 2}),
        ("mistral", {"optimizer": "muon"}, {"micro_batch_size": 3, "precision": "fp16"}),
        ("gpt_oss", {}, {"micro_batch_size": 2}),
    ],
)
def test_a_step_waits_for_the_device_once(emulator, task_of, kind, settings, worker):
    task = task_of(kind, lora_rank=4, **settings)
    step, stream = step_of(task, **worker), stream_of(task)
    step.run(stream)
    with emulator.counting() as counts:
        assert step.run(stream).is_applied
    assert {name: count for name, count in counts.items() if name.startswith("sync")} == {"sync": 1, "sync download": 1}


def test_the_next_batch_is_loaded_during_a_step_but_counts_only_when_it_is_trained(task_of, chat_file, monkeypatch):
    sources = "\n".join(str(chat_file(range(first, first + 20), f"{first}.jsonl")) for first in (0, 20))
    task, loads = task_of("llama", lora_rank=4, data=sources), []
    collate = task._collate
    monkeypatch.setattr(task, "_collate", lambda examples: loads.append(examples) or collate(examples))
    step, stream, plain = step_of(task), stream_of(task), stream_of(task)
    for expected_loads in (2, 1):
        tokens = task.count_tokens(plain.next_batch())
        loads.clear()
        assert step.run(stream).tokens == tokens
        assert (len(loads), stream.cursors, stream.metrics()) == (expected_loads, plain.cursors, plain.metrics())


def test_cudnn_gets_only_examples_of_the_full_length(emulator, task_of, tmp_path):
    emulator.configure(capability="9.0")
    (text := tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 200)
    for settings, num_plans in [({}, 0), ({"data": str(text), "context": 32}, 1)]:
        task = task_of("llama", lora_rank=4, **settings)
        step, stream = step_of(task), stream_of(task)
        for _ in range(3):
            step.run(stream)
        assert len({plan[0] for plan in emulator.cudnn_plans}) == num_plans
        assert not torch.backends.cuda.cudnn_sdp_enabled()


def test_adapters_add_no_grouped_products(emulator, task_of):
    task = task_of("qwen3_moe", lora_rank=4)
    step = step_of(task)
    with emulator.counting() as counts:
        step.run(stream_of(task))
    assert counts["grouped products"] == 2 * 4  # two layers of two stacks, forward and backward


@pytest.mark.parametrize("settings", [{}, {"lora_rank": 4, "dtype": "fp32"}])
def test_fp32_experts_are_multiplied_in_the_compute_type_except_in_a_stored_run(task_of, monkeypatch, settings):
    def record(rows, stack, **options):
        types.add(stack.dtype)
        return multiply(rows, stack, **options)

    new, multiply, losses = task_of("qwen3_moe", **settings), functional.grouped_mm, []
    joined, own = new.shared_settings, {"model": new.config.model, "data": new.config.data}
    stored = {name: value for name, value in joined.items() if name != "meta_autocast_experts"}
    monkeypatch.setattr(functional, "grouped_mm", record)
    for values, expected in [(joined, torch.bfloat16), (stored, torch.float32)]:
        task, types = load_task("hf", adopt(values, own)), set()
        step, stream = step_of(task, precision="bf16"), stream_of(task)
        losses.append([step.run(stream).loss for _ in range(2)])
        assert types == {expected}
        assert task.shared_settings == values
    assert losses[0] == pytest.approx(losses[1], abs=0.005)


@pytest.mark.parametrize(("capability", "is_used"), [("8.0", True), ("7.5", False)])
def test_tf32_applies_to_both_passes_of_a_step(emulator, capability, is_used):
    emulator.configure(capability=capability)
    task, seen = load_task("gpt", {"layers": 1, "width": 16, "context": 8}), []
    model = task.build_on(1, choose_device("cuda"))
    model.embedding.register_forward_hook(lambda *_: seen.append(torch.backends.cuda.matmul.allow_tf32))
    model.embedding.weight.register_hook(lambda _: seen.append(torch.backends.cuda.matmul.allow_tf32))
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings(tf32=True))
    step.run(stream_of(task))
    assert [*seen, torch.backends.cuda.matmul.allow_tf32] == [is_used, is_used, False]
    assert any("--tf32 has no effect" in note for note in step.notes) != is_used
