"""Muon against its definition by singular values, its parameter groups, and `task.optimizer`."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from isles.ops.cli.options import load_config
from isles.ops.launcher.prepare import derived_keys
from isles.ops.settings import section_models
from isles.proto.errors import ConfigError
from isles.workers.learner.optimizers.inner import InnerOptimizers
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.optim import muon
from isles.workers.trainer.optim.muon import Muon, orthogonalise, parameter_groups
from isles.workers.trainer.tasks.custom import CustomTask
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.sharing import ALWAYS_RECORDED, adopt
from isles.workers.trainer.training.run_task import own_task_settings
from isles.workers.trainer.training.step import InnerStep

TINY = {"layers": 2, "width": 8, "heads": 1, "context": 16, "learning_rate": 0.002}


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def by_svd(matrices):
    left, values, right = torch.linalg.svd(matrices.double(), full_matrices=False)
    values = values / values.norm(dim=-1, keepdim=True)
    for _ in range(5):
        values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
    return (left * values.unsqueeze(-2) @ right).float()


def gpt(**settings):
    task = load_task("gpt", TINY | {"optimizer": "muon"} | settings)
    model = task.build_model(1)
    return task, model, task.make_optimizer(model)


def step(model, optimizer, seed):
    torch.manual_seed(seed)
    for one in model.parameters():
        one.grad = torch.randn_like(one)
    optimizer.step()


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def hidden(model):
    names = {one: name for name, one in model.named_parameters() if one.requires_grad}
    rules = {names.pop(one): group["rule"] for group in parameter_groups(model) for one in group["params"]}
    assert not names
    return {name.removesuffix(".weight"): rule for name, rule in rules.items() if rule != "adamw"}


@pytest.mark.parametrize("shape", [(64, 64), (80, 64), (128, 512), (512, 128)])
@pytest.mark.parametrize("decay", [1.0, 0.7, 0.0], ids=["full rank", "ill-conditioned", "rank one"])
def test_orthogonalisation_applies_the_polynomial_to_the_singular_values(shape, decay):
    rank = min(shape)
    matrices = torch.randn(2, shape[0], rank) * decay ** torch.arange(rank) @ torch.randn(2, rank, shape[1])
    matrices[1] *= 1e-6
    expected = by_svd(matrices)
    assert (orthogonalise(matrices) - expected).norm() < 2e-3 * expected.norm()


@pytest.mark.parametrize("limit", [100, 1000])
@pytest.mark.parametrize(
    ("rule", "shape", "view"),
    [("matrix", (12, 4), (12, 4)), ("matrix", (4, 5, 3, 3), (4, 45)), ("stack", (9, 4, 6), (9, 4, 6))],
)
def test_steps_follow_the_definition_in_batches_of_any_size(monkeypatch, limit, rule, shape, view):
    monkeypatch.setattr(muon, "BATCH_VALUES_MAX", limit)
    expected, momentum = torch.randn(3, *shape), 0
    model = nn.ParameterList(one.clone() for one in expected)
    optimizer = Muon([{"params": model, "rule": rule}], lr=1.0, betas=(0.8, 0.9), weight_decay=0.5)
    for seed, rate in enumerate([0.1, 0.3, 0.2], start=1):
        optimizer.param_groups[0]["lr"] = rate
        step(model, optimizer, seed)
        gradient = torch.stack([one.grad for one in model])
        momentum = 0.8 * momentum + gradient
        update = by_svd((gradient + 0.8 * momentum).view(3, *view)).view_as(expected)
        expected = expected * (1 - 0.5 * rate) - rate * 0.2 * max(view[-2:]) ** 0.5 * update
    torch.testing.assert_close(flat(model), expected.flatten(), atol=1e-4, rtol=0)


def test_embedding_and_head_get_exactly_the_steps_of_adamw():
    (_, model, optimizer), (_, other, adamw) = gpt(), gpt(optimizer="adamw")
    for seed in range(3):
        step(model, optimizer, seed)
        step(other, adamw, seed)
    for name, one in model.named_parameters():
        assert torch.equal(one, other.get_parameter(name)) == (one.dim() < 2 or not name.startswith("blocks"))


def test_a_zero_gradient_only_decays_and_a_missing_one_changes_nothing():
    zero, missing = (nn.Parameter(torch.ones(2, 8)) for _ in range(2))
    zero.grad = torch.zeros(2, 8)
    optimizer = Muon([zero, missing], lr=0.5, weight_decay=0.5)
    assert optimizer.step(lambda: 3.0) == 3.0
    assert (zero.unique().tolist(), missing.unique().tolist()) == ([0.75], [1.0])
    assert missing not in optimizer.state


@pytest.mark.parametrize(("rule", "text"), [("matrix", r"shape \(3,\)"), ("sgd", "Unknown optimizer rule")])
def test_a_wrong_rule_is_refused(rule, text):
    with pytest.raises(ConfigError, match=text):
        Muon([{"params": [torch.ones(3)], "rule": rule}], lr=0.1)


@pytest.mark.parametrize("is_reset", [False, True])
def test_saved_state_resumes_exactly_and_cleared_state_starts_afresh(is_reset):
    (_, model, optimizer), (_, other, fresh) = gpt(), gpt()
    step(model, optimizer, 1)
    other.load_state_dict(model.state_dict())
    if is_reset:
        InnerOptimizers(optimizer).forget(list(model.parameters()))
    else:
        InnerOptimizers(fresh).load(InnerOptimizers(optimizer).save(), {})
    step(model, optimizer, 2)
    step(other, fresh, 2)
    assert torch.equal(flat(model), flat(other))


@pytest.mark.parametrize(("precision", "tolerance"), [("fp32", 1e-3), ("fp16", 0.05), ("bf16", 0.2)])
def test_accumulation_and_mixed_precision_give_the_update_of_one_large_batch(precision, tolerance):
    tokens = torch.randint(256, (8, 17))

    def update(parts, precision):
        task, model, optimizer = gpt()
        step(model, torch.optim.SGD(model.parameters(), lr=0.1), 1)  # zero weights would block gradients
        model.zero_grad()
        before = flat(model.blocks)
        inner = InnerStep(task, model, optimizer, WorkerSettings(precision=precision))
        inner.train_on([(one[:, :-1], one[:, 1:]) for one in tokens.chunk(parts)], parts)
        return flat(model.blocks) - before

    expected = update(1, "fp32")
    assert (update(2, precision) - expected).norm() < tolerance * expected.norm()


def test_only_hidden_linear_maps_use_muon():
    model = nn.ModuleDict({name: nn.Linear(8, 8) for name in ("gate_proj", "gate", "classifier", "out", "frozen")})
    model.update({"table": nn.Embedding(8, 8), "tied": nn.Linear(8, 8), "score": nn.Linear(8, 1)})
    model.update({"stem": nn.Conv2d(3, 8, 3), "depthwise": nn.Conv2d(8, 8, 3, groups=8), "mix": nn.Conv2d(8, 8, 1)})
    model.experts = nn.ParameterDict({"up": torch.ones(2, 8, 8), "up_bias": torch.ones(2, 8)})
    model.positions = nn.Parameter(torch.ones(1, 8, 8))
    model.tied.weight = model.table.weight
    model.frozen.requires_grad_(False)
    model.get_output_embeddings = lambda: model.out
    assert hidden(model) == {"gate_proj": "matrix", "mix": "matrix", "experts.up": "stack"}
    for group in Muon(parameter_groups(model), lr=0.1, weight_decay=0.5).param_groups:
        assert {0.5 if one.dim() > 1 else 0.0 for one in group["params"]} == {group["weight_decay"]}


@pytest.mark.parametrize("chosen", ["adamw", "muon"])
def test_a_run_keeps_its_optimizer(chosen):
    def name_of(settings):
        task = load_task("gpt", settings)
        return type(task.make_optimizer(task.build_model(1))).__name__.lower()

    record = gpt(optimizer=chosen)[0].shared_settings
    assert record.keys() - ALWAYS_RECORDED - {"corpus"} == ({"optimizer"} if chosen == "muon" else set())
    assert name_of(TINY) == "adamw"
    assert name_of(adopt(record, {})) == name_of(adopt(record, {"optimizer": chosen})) == chosen
    with pytest.raises(ConfigError, match=f"optimizer is '{chosen}' in this run"):
        adopt(record, {"optimizer": "muon" if chosen == "adamw" else "adamw"})


@pytest.mark.parametrize(
    ("flags", "rate"),
    [([], 0.002), (["task.optimizer=muon"], 0.008), (["task.optimizer=muon", "task.learning_rate=0.002"], 0.002)],
)
def test_the_default_rate_of_the_gpt_follows_its_optimizer_also_through_a_run_folder(tmp_path, flags, rate):
    given = load_config(section_models(), file=None, stated=[], assignments=flags)
    (tmp_path / "config.toml").write_text(given.to_toml(derived_keys(given)))
    for config in (given, load_config(section_models(), file=tmp_path / "config.toml", stated=[])):
        record = load_task("gpt", own_task_settings(config)).shared_settings
        assert record["learning_rate"] == load_task("gpt", adopt(record, {})).schedule.peak == rate


def test_a_custom_task_obeys_the_setting_unless_it_makes_its_own_optimizer():
    task = CustomTask(SimpleNamespace(settings={}), {"optimizer": "muon"})
    assert type(task.make_optimizer(nn.Linear(2, 2))) is Muon
    assert task.shared_settings == {"optimizer": "muon"}
    assert CustomTask(SimpleNamespace(make_optimizer=lambda _: "own"), {"optimizer": "sgd"}).make_optimizer(0) == "own"


@pytest.mark.slow
def test_a_pretrained_model_uses_muon_only_if_asked(tiny_model):
    adamw = torch.optim.AdamW
    for settings, kind in [({}, adamw), ({"from_scratch": True}, adamw), ({"optimizer": "muon"}, Muon)]:
        task = load_task("hf", {"model": str(tiny_model()), **settings})
        assert type(task.make_optimizer(nn.Linear(2, 2))) is kind


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "rank", "expected"),
    [
        ("gpt2", 0, {"c_attn", "c_proj", "c_fc"}),
        ("mixtral", 0, {"q_proj", "k_proj", "v_proj", "o_proj", "gate_up_proj", "down_proj"}),
        ("llama", 4, {"lora_A", "lora_B"}),
    ],
)
def test_the_hidden_matrices_of_transformers_models_are_found(tiny_model, kind, rank, expected):
    task = load_task("hf", {"model": str(tiny_model(kind)), "lora_rank": rank, "meta_is_chat": False})
    rules = hidden(task.build_model(1))
    assert {name.removesuffix(".default").rpartition(".")[2] for name in rules} == expected
    assert all((rule == "stack") == ("experts" in name) for name, rule in rules.items())


@pytest.mark.parametrize("shape", [(8, 8), (8, 32), (32, 8)])
@pytest.mark.parametrize("decayed", [1e-20, 1e-39])
def test_the_momentum_of_a_dead_unit_brings_no_subnormal_number_into_a_product(monkeypatch, shape, decayed):
    matrices, operands, bmm = torch.randn(2, *shape), [], torch.bmm
    matrices[0, 1] *= decayed
    matrices[1, :, 1] *= decayed
    monkeypatch.setattr(torch, "bmm", lambda *pair: operands.extend(pair) or bmm(*pair))
    torch.testing.assert_close(orthogonalise(matrices.clone()), by_svd(matrices), atol=1e-4, rtol=0)
    smallest = min(one[one != 0].abs().min().item() for one in operands)
    assert smallest**2 > torch.finfo(torch.float32).smallest_normal
