"""`Learner(local_tensors=...)` against a real broker and outer."""

import json
import shutil
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from isles import Budget, SyncSettings
from isles.ops.admin.export import write_model, write_parameters
from isles.ops.admin.sampling import read_parameters
from isles.ops.follow.hints import Hints
from isles.ops.run_dir import RunFolder
from isles.proto.errors import ConfigError, ManifestError, ManifestMismatchError, NonFiniteError, UsageError
from isles.proto.observability.logs import ListLogger
from isles.proto.run.manifest import Manifest
from isles.workers.trainer.training.run_task import make_task

PATTERNS = ["head", "*.norm"]
SHARED = {"body.0.weight", "body.0.bias"}


def network(width=3, dtype=torch.float32):
    """Return a model whose head has a hidden layer of this width, and a frozen bias."""
    body = nn.Sequential(OrderedDict([("0", nn.Linear(4, 8)), ("norm", nn.BatchNorm1d(8)), ("act", nn.Tanh())]))
    model = nn.Sequential(OrderedDict(body=body, head=nn.Sequential(nn.Linear(8, width), nn.Linear(width, 1))))
    model.head[0].bias.requires_grad_(False)
    model.register_forward_pre_hook(lambda _, inputs: inputs[0].to(dtype))
    return model.to(dtype)


def site(cluster, name="us-0", *, seed=0, model=None, **arguments):
    torch.manual_seed(seed)
    return cluster.make(
        name, model=model or network(), **{"local_tensors": PATTERNS, "checkpoint_dir": None, **arguments}
    )


def local_values(toy):
    return {name: value.tolist() for name, value in toy.model.state_dict().items() if name not in SHARED}


def optimizer_values(toy):
    states = toy.optimizer.state_dict()["state"]
    return {(index, key): (value.dtype, value.tolist()) for index in states for key, value in states[index].items()}


def warned(log):
    return [event for level, event, _ in log.records if level == "warning" and event.startswith("checkpoint.")]


class MasterSGD(torch.optim.Optimizer):
    """Steps float32 copies of the parameters."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in (parameter for parameter in group["params"] if parameter.grad is not None):
                master = self.state[parameter].setdefault("master", parameter.float())
                parameter.copy_(master.sub_(parameter.grad, alpha=group["lr"]))


@pytest.mark.long
def test_sites_end_with_one_body_and_their_own_heads(make_cluster):
    cluster, budget = make_cluster(), Budget(tokens=400)
    toys = [site(cluster, name, model=network(width), budget=budget) for name, width in {"a": 3, "b": 5}.items()]
    first = [local_values(toy) for toy in toys]
    with toys[0], toys[1], ThreadPoolExecutor(2) as pool:
        assert [local_values(toy) for toy in toys] == first
        while not all(toy.learner.budget_reached for toy in toys):
            for toy in toys:
                toy.train()
        trained = [local_values(toy) for toy in toys]
        assert all(pool.map(lambda toy: toy.learner.load_final_weights(), toys))
    record = toys[0].learner.record
    assert Manifest.from_text(record.manifest).names == SHARED
    for toy, before, after in zip(toys, first, trained, strict=True):
        assert local_values(toy) == after
        assert [name for name in after if after[name] == before[name]] == ["head.0.bias"]
        for name, exported in cluster.parameters(record).tensors().items():
            assert torch.equal(toy.model.state_dict()[name], exported)


@pytest.mark.long
@pytest.mark.parametrize(("dtype", "optimizer"), [(torch.float32, torch.optim.AdamW), (torch.bfloat16, MasterSGD)])
def test_a_restart_restores_local_tensors_and_their_optimizer_state(make_cluster, tmp_path, dtype, optimizer):
    cluster, log = make_cluster(), ListLogger()
    options = {"checkpoint_dir": tmp_path / "own", "optimizer": optimizer, "log": log}
    with site(cluster, model=network(dtype=dtype), **options) as first:
        first.train_to(1)
    with site(cluster, model=network(dtype=dtype), **options) as again:
        assert local_values(again) == local_values(first)
        assert optimizer_values(again) == optimizer_values(first)
    assert warned(log) == []


@pytest.mark.long
def test_lost_training_is_never_silent(make_cluster, tmp_path):
    cluster, own, backup = make_cluster(), tmp_path / "own", tmp_path / "backup"

    def start(folder, state=None):
        toy = site(cluster, checkpoint_dir=folder, log=(log := ListLogger()))
        if state:
            toy.learner.load_state_dict(state)
        with toy:
            values = local_values(toy)
            toy.train(8)
        return toy, values, warned(log)

    first, _, warnings = start(own)
    assert warnings == []
    shutil.copytree(own, backup)
    assert start(own)[2] == []
    assert start(backup)[1:] == (local_values(first), ["checkpoint.behind"])
    for folder in (None, tmp_path / "empty"):
        with pytest.raises(ConfigError, match="has no checkpoint, so its local tensors would lose"):
            start(folder)
    assert start(None, first.learner.state_dict())[2] == []
    (tmp_path / "empty" / "start-over").touch()
    assert start(tmp_path / "empty")[2] == []
    assert not (tmp_path / "empty" / "start-over").exists()


def test_local_tensors_that_nothing_would_save_are_refused(cluster):
    with pytest.raises(ConfigError, match="Pass checkpoint_dir="):
        cluster.make(model=network(), local_tensors=PATTERNS)


@pytest.mark.long
def test_a_crash_before_the_first_periodic_checkpoint_does_not_prevent_a_restart(make_cluster, tmp_path):
    cluster, options = make_cluster(), {"checkpoint_dir": tmp_path / "own", "checkpoint_seconds": 3600.0}
    with site(cluster, **options) as first:
        initial = local_values(first)
        first.train_to(1)
        first.learner.close()
    with site(cluster, seed=1, log=(log := ListLogger()), **options) as again:
        assert local_values(again) == initial
    assert warned(log) == ["checkpoint.behind"]


@pytest.mark.long
@pytest.mark.parametrize("fault", ["shape", "added", "damaged"])
def test_a_checkpoint_that_cannot_restore_the_head_is_refused_and_kept(make_cluster, tmp_path, fault):
    cluster, folder, model = make_cluster(), tmp_path / "own", network(5 if fault == "shape" else 3)
    with site(cluster, checkpoint_dir=folder) as first:
        first.train(2)
    if fault == "added":
        model.head.gain = nn.Parameter(torch.ones(1))
    if fault == "damaged":
        next(folder.glob("*.safetensors")).write_bytes(b"cut")
    files = {path: path.read_bytes() for path in folder.glob("checkpoint*")}
    text = {"shape": r"shape \(5,\) in the model, but .* \(3,\)", "added": "absent", "damaged": "only copy"}[fault]
    with pytest.raises(ConfigError, match=text):
        site(cluster, model=model, checkpoint_dir=folder).learner.start()
    assert {path: path.read_bytes() for path in folder.glob("checkpoint*")} == files


@pytest.mark.long
@pytest.mark.parametrize("checkpoint_seconds", [0, 1000])
def test_a_diverged_head_stops_the_learner_and_spares_its_checkpoint(make_cluster, tmp_path, checkpoint_seconds):
    cluster, folder = make_cluster(), tmp_path / "own"
    with site(cluster, checkpoint_dir=folder) as first:
        first.train(2)
    second = site(cluster, checkpoint_dir=folder, checkpoint_seconds=checkpoint_seconds)
    second.learner.start()
    second.model.head[1].bias.data.fill_(torch.nan)
    with pytest.raises(NonFiniteError, match="local tensor"):
        second.train_until(lambda: False)
    second.learner.close()
    with site(cluster, checkpoint_dir=folder) as third:
        assert local_values(third) == local_values(first)


@pytest.mark.parametrize(
    ("patterns", "error", "text"),
    [
        (["head", "tail"], ManifestError, "'tail' of local_tensors matches no tensor"),
        ("norm", ManifestError, r"use '\*.norm'"),
        ("hea", ManifestError, "matches no tensor"),
        ("*", ManifestError, "would share nothing"),
        (["head", ""], ConfigError, "is invalid"),
        ([nn.Linear(1, 1)], ConfigError, "is invalid"),
        (None, ConfigError, "is invalid"),
    ],
)
def test_bad_patterns_fail_before_any_connection(cluster, patterns, error, text):
    with pytest.raises(error, match=text):
        site(cluster, local_tensors=patterns, connect=pytest.fail).learner.start()


def test_all_names_of_a_tied_tensor_must_match(cluster):
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))
    model[2].weight = model[0].weight
    with pytest.raises(ManifestError, match=r"matches '2\.weight' but not '0\.weight'"):
        site(cluster, model=model, local_tensors="2").learner.start()
    with site(cluster, model=model, local_tensors="[02]") as toy:
        assert Manifest.from_text(toy.learner.record.manifest).names == {"1.weight", "1.bias"}


@pytest.mark.long
@pytest.mark.parametrize(("first", "second"), [(PATTERNS, ["head"]), (PATTERNS, []), ([], PATTERNS)])
def test_a_learner_with_other_patterns_is_refused(cluster, first, second):
    refusal = pytest.raises(ManifestMismatchError, match=r"has local_tensors = .* but this worker has")
    with site(cluster, "a", local_tensors=first), site(cluster, "b", local_tensors=first[::-1]), refusal:
        site(cluster, "c", local_tensors=second).learner.start()


def test_every_reader_says_what_the_global_parameters_lack(cluster, tmp_path):
    with site(cluster) as toy:
        record = toy.learner.record
    parameters, folder = cluster.parameters(record), RunFolder(tmp_path)
    lack = "the tensors that stay at each site (local_tensors = ['*.norm', 'head'])"
    assert lack in write_parameters(parameters, folder.model)
    assert load_file(folder.model).keys() == SHARED
    assert lack in dict(Hints().next_steps(folder, "finished", "", record.budget))["parameters"]
    for read in (
        lambda: read_parameters(folder.model),
        lambda: write_model(parameters, tmp_path / "model", {}, None, 1, merge=False),
        lambda: make_task(record, "gpt", {}),
    ):
        with pytest.raises(UsageError) as caught:
            read()
        assert lack in str(caught.value)


def test_step_scaling_leaves_the_head_at_its_rate(cluster):
    def movements():
        before = [first.model.body[0].bias.clone(), first.model.head[1].bias.clone()]
        for parameter in first.model.parameters():
            parameter.grad = torch.ones_like(parameter)  # Adam then moves each value by its rate
        first.optimizer.step()
        after = [first.model.body[0].bias, first.model.head[1].bias]
        moved = [round((old - new).mean().item() / 1e-4) for old, new in zip(before, after, strict=True)]
        first.learner.step(tokens=10)
        return moved

    cluster.start_outer()
    options = {"sync": SyncSettings(), "optimizer": lambda parameters, lr: torch.optim.Adam(parameters, lr=1e-4)}
    with site(cluster, "a", **options) as first, site(cluster, "b", **options) as second:
        groups = json.dumps(first.optimizer.state_dict()["param_groups"])
        second.train_until(lambda: movements() == [2, 1])
        assert json.dumps(first.optimizer.state_dict()["param_groups"]) == groups
