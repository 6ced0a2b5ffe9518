"""Each architecture trains with its own loss and exports with it, or is refused. `make soak` runs all of them."""

import re
import warnings

import pytest
import torch

from isles.proto.errors import UsageError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.memory_estimate import MemoryEstimator, StepShape
from isles.workers.trainer.training.step import InnerStep
from support.architecture_sweep import REFUSED, TRAINED, load, make_task, next_token_loss, own_loss

pytestmark = pytest.mark.long

KINDS = ["gemma3", "gpt2", "gpt_oss", "llama4_text", "falcon_h1", "granitemoehybrid:dense"]
"""Multimodal and tied; Conv1D layers; stacked experts; experts and a router with their own code; a Mamba hybrid;
a router's settings without a router."""
ALWAYS_MERGED = ["inkling2_loop_text", "inkling2_text", "laguna"]
"""transformers renames some tensors of their adapters wrongly when it loads them."""
MODES = {"full": (0, torch.float32), "lora": (4, torch.float32), "lora-bf16": (4, torch.bfloat16)}


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    warnings.filterwarnings("ignore", module="transformers|torch")  # deprecations in the models' own code


def check(kind, mode, folder):
    """Return the task, the trained model and the memory estimate."""
    rank, dtype = MODES[mode]
    task = make_task(kind, folder, dtype, lora_rank=rank)
    estimate = MemoryEstimator(task, StepShape("bf16")).step(2, checkpointing=True)
    model = task.build_model(1).train()
    describe(model)
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings())
    batch = task.batches(dict.fromkeys(range(4), 0), seed=1).next_batch()

    published = load(kind, folder / "base").train()
    own = own_loss(published, batch)
    before = task.validation_loss(model.eval())
    model.train()
    result = step.train_on([batch], 1)
    assert result.loss == pytest.approx(own.item(), rel=1e-3 if dtype == torch.bfloat16 else 1e-5)
    if not rank:
        own.backward()
        norm = torch.nn.utils.get_total_norm([one.grad for one in published.parameters() if one.grad is not None])
        assert result.gradient_norm == pytest.approx(float(norm), rel=1e-3)
    if dtype == torch.bfloat16:  # as on a small GPU
        lean = InnerStep(task, model, task.make_optimizer(model), WorkerSettings(precision="bf16", micro_batch_size=1))
        task.set_checkpointing(model, task.can_checkpoint(model))
        assert lean.train_on([batch], 1).is_applied
    assert not [name for name, one in model.named_modules() if hasattr(one, "lora_A") and is_router(model, name)]

    loss = task.validation_loss(model.eval())
    assert abs(loss - before) > 1e-4
    tolerance = 0.1 * abs(loss - before) if dtype == torch.bfloat16 else 5e-5  # merging rounds to 16 bits
    for merge in (False, True) if rank else (False,):
        output = folder / f"merged-{merge}"
        if merge:
            task.save(model, output, merge=True)
        else:
            task.export(model, output)
        assert (output / "adapter_config.json").exists() == bool(rank and not merge and kind not in ALWAYS_MERGED)
        loaded = load(kind, output)
        assert next_token_loss(loaded, batch) == pytest.approx(loss, abs=tolerance)
    assert type(loaded) is type(published)
    return task, model, estimate


def is_router(model, path):
    """Go by the class names, which the code under test does not use."""
    parts = path.split(".")
    owners = [model.get_submodule(".".join(parts[:count])) for count in range(1, len(parts) + 1)]
    names = [type(one.get_base_layer() if hasattr(one, "lora_A") else one).__name__ for one in owners]
    return any(re.search("Router|TopKGating|MoEV1Gate", name) for name in names)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.in_ci("gemma3", "gpt2", "gpt_oss", "granitemoehybrid:dense")
def test_each_kind_of_architecture_trains_with_lora(kind, tmp_path):
    check(kind, "lora-bf16", tmp_path)


def test_an_adapter_that_would_load_only_in_part_is_merged(tmp_path):
    task, _, _ = check("laguna", "lora", tmp_path)
    assert (tmp_path / "merged-False/adapter/adapter_model.safetensors").is_file()
    assert re.search("will be a merged model.*shared_experts", " ".join(task.inspect(task.build_model(1))))
    settings = {"model": str(tmp_path / "merged-False/adapter"), "data": str(tmp_path / "chats.jsonl")}
    with pytest.raises(UsageError, match="Pass the merged model"):
        load_task("hf", {**settings, "context": 64}).build_model(1)


@pytest.mark.parametrize("kind", ["mixtral", "laguna"])
def test_a_compiled_model_exports_the_same_weights(kind, tmp_path):
    task = make_task(kind, tmp_path, torch.float32, lora_rank=4)
    model = task.build_model(1)
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.1)
    task.export(model, tmp_path / "plain")
    task.export(torch.compile(model, backend="eager"), tmp_path / "compiled")
    (weights,) = (tmp_path / "plain").glob("*.safetensors")
    assert (tmp_path / "compiled" / weights.name).read_bytes() == weights.read_bytes()


def test_a_merged_export_never_drops_a_trained_tensor(tmp_path):
    task = make_task("laguna", tmp_path, torch.float32, lora_rank=4)
    model = task.build_model(1)
    model.temperature = torch.nn.Parameter(torch.ones(()))
    with pytest.raises(UsageError, match="trained tensor 'temperature'"):
        task.export(model, tmp_path / "result")


def test_an_adapter_on_other_layers_of_that_model_stays_an_adapter(tmp_path):
    task = make_task("laguna", tmp_path, torch.float32, lora_rank=4, lora_target_modules="q_proj")
    model = task.build_model(1)
    task.export(model, tmp_path / "result")
    assert (tmp_path / "result/adapter_config.json").is_file()
    assert "merged" not in " ".join(task.inspect(model))


@pytest.mark.parametrize("kind", ["prophetnet", "git"], ids=["embedding returns a tuple", "head shares its name"])
def test_an_unusual_layer_does_not_hide_the_reason_for_a_refusal(kind, tmp_path):
    with pytest.raises(UsageError, match=REFUSED[kind]):
        check(kind, "lora-bf16", tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("kind", TRAINED)
def test_every_architecture_trains_and_exports(kind, mode, tmp_path):
    check(kind, mode, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("kind", REFUSED)
def test_the_other_architectures_are_refused_with_a_reason(kind, mode, tmp_path):
    with pytest.raises(UsageError, match=REFUSED[kind]):
        check(kind, mode, tmp_path)
