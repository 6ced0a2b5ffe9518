"""Each architecture trains with its own loss and exports with it, or is refused. `make soak` runs all of them."""

import json
import re
import warnings

import pytest
import torch

from isles.proto.errors import UsageError
from isles.workers.settings import WorkerSettings
from isles.workers.tasks.discovery import load_task
from isles.workers.tensors.inspection import describe
from isles.workers.training.memory_estimate import MemoryEstimator, StepShape
from isles.workers.training.step import InnerStep
from support.architectures import CAUSAL, auto_class, byte_tokenizer, tiny_architecture

pytestmark = pytest.mark.slow

KINDS = ["gemma3", "gpt2", "gpt_oss", "llama4_text", "falcon_h1"]
"""Multimodal and tied; Conv1D layers; stacked experts; experts and a router with their own code; a Mamba hybrid."""
ONLY_MULTIMODAL = ["glm4v", "llava", "mistral3", "mistral4", "qwen2_5_vl", "qwen2_vl", "qwen3_vl", "qwen3_vl_moe"]
REASONS = {
    "neither a causal language model": "bert big_bird camembert data2vec-text electra ernie megatron-bert rembert "
    "roberta roberta-prelayernorm roc_bert roformer xlm xlm-roberta xlm-roberta-xl xmod",
    "does not compare each position with the next token": "bart bigbird_pegasus blenderbot blenderbot-small marian "
    "mbart mvp pegasus plbart prophetnet trocr whisper",
    "depends on later tokens": "bert-generation cpmant xlnet",
    "does not run on text alone": "gemma4_unified_assistant git",
}
REFUSED = {kind: reason for reason, kinds in REASONS.items() for kind in kinds.split()}
UNTRIED = (
    "bailing_hybrid blt cohere_compass_text dbrx dory dots3_note dots3_note_text emu3 gemma3n gemma4_assistant "
    "kolibri1_1 musicgen musicgen_melody qwen4_exp qwen4_exp_text reformer zamba zamba2"
)
"""`tiny_architecture` gives no working model of these. The vision tower of gemma3n needs timm."""
MODES = {"full": (0, torch.float32), "lora": (4, torch.float32), "lora-bf16": (4, torch.bfloat16)}
TEMPLATE = (
    "{% for turn in messages %}<|turn|>{{ turn.role[0] }}{{ turn.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<|turn|>a{% endif %}"
)


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    warnings.filterwarnings("ignore", module="transformers|torch")  # deprecations in the models' own code


def make_task(kind, folder, rank, dtype):
    """Save a checkpoint in which the token that starts a turn is untrained."""
    model, tokenizer = tiny_architecture(kind), byte_tokenizer(["<|turn|>"], TEMPLATE)
    with torch.no_grad():
        for table in (one for one in model.parameters() if one.dim() == 2 and len(one) == 320):
            table[259] = table[260]
    model.to(dtype).save_pretrained(folder / "base")
    tokenizer.save_pretrained(folder / "base")
    turns = [[("user", f"Bay {number}?"), ("assistant", "far " * (1 + number))] for number in range(4)]
    chats = [{"messages": [{"role": role, "content": text} for role, text in chat]} for chat in turns]
    (data := folder / "chats.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
    settings = {"model": str(folder / "base"), "data": str(data), "eval_data": str(data), "context": 64}
    return load_task("hf", settings | {"lora_rank": rank, "learning_rate": 0.01})


def load(kind, folder):
    return auto_class(kind).from_pretrained(folder, dtype=torch.float32)


def check(kind, mode, folder):
    """Return the task, the trained model and the memory estimate."""
    rank, dtype = MODES[mode]
    task = make_task(kind, folder, rank, dtype)
    estimate = MemoryEstimator(task, StepShape("bf16")).step(2, checkpointing=True)
    model = task.build_model(1).train()
    describe(model)
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings())
    batch = task.batches(dict.fromkeys(range(4), 0), seed=1).next_batch()

    published = load(kind, folder / "base").train()
    own = published(**batch, use_cache=False, **({"output_router_logits": True} if task.has_batch_loss else {})).loss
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
        task.save(model, output := folder / f"merged-{merge}", merge=merge)
        with torch.no_grad():
            loaded = load(kind, output)
            logits = loaded(
                input_ids=batch["input_ids"], attention_mask=batch["attention_mask"], use_cache=False
            ).logits
        reloaded = torch.nn.functional.cross_entropy(logits[:, :-1].mT, batch["labels"][:, 1:])
        assert reloaded.item() == pytest.approx(loss, abs=tolerance)
    assert type(loaded) is type(published)
    return task, model, estimate


def is_router(model, path):
    """Go by the class names, which the code under test does not use."""
    parts = path.split(".")
    owners = [model.get_submodule(".".join(parts[:count])) for count in range(1, len(parts) + 1)]
    names = [type(one.get_base_layer() if hasattr(one, "lora_A") else one).__name__ for one in owners]
    return any(re.search("Router|TopKGating|MoEV1Gate", name) for name in names)


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_architecture_trains_with_lora(kind, tmp_path):
    check(kind, "lora-bf16", tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("kind", sorted({*CAUSAL, *ONLY_MULTIMODAL} - {*REFUSED, *UNTRIED.split()}))
def test_every_architecture_trains_and_exports(kind, mode, tmp_path):
    check(kind, mode, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("kind", REFUSED)
def test_the_other_architectures_are_refused_with_a_reason(kind, mode, tmp_path):
    with pytest.raises(UsageError, match=REFUSED[kind]):
        check(kind, mode, tmp_path)
