"""Tests that need the fake device. test_fake_device.py runs them in a subprocess."""

import json

import pytest
import torch
from torch import nn

from isles import Budget, Learner
from isles.ops.cli.main import run
from isles.ops.doctor.device import WORKLOAD
from isles.proto.observability.logs import ListLogger
from support.fake_device import DEVICE


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda tensor: tensor + torch.ones(2), "same device"),
        (lambda tensor: tensor.numpy(), "numpy"),
        (lambda tensor: tensor.double(), "float64"),
        (lambda tensor: tensor.to("cpu", torch.float64), "float64"),
        (lambda tensor: tensor.copy_(torch.ones(2).double()), "float64"),
    ],
)
def test_fake_device_refuses_invalid_operations(mistake, text):
    tensor = torch.ones(2, device=DEVICE)
    with pytest.raises((RuntimeError, TypeError), match=text):
        mistake(tensor)


def train(cluster, device, dtype, seed, copies="async"):
    """Train or resume for ten steps. Return the step count and the state of the model and its two optimizers."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1)).to(device, dtype)
    optimizers = [
        torch.optim.AdamW(model[:2].parameters(), lr=0.01, foreach=False),
        torch.optim.SGD(model[2:].parameters(), lr=0.01, momentum=0.9, foreach=False),
    ]
    log = ListLogger()
    with Learner(
        model,
        optimizers,
        learner="us-0",
        sync=cluster.sync,
        budget=Budget(tokens=10_000),
        connect=cluster.transport.connect,
        checkpoint_dir=cluster.folder.with_suffix(".checkpoint"),
        log=log,
        device_copies=copies,
    ) as learner:
        for inputs in torch.randn(10, 16, 4).to(device, dtype):
            (model(inputs) - inputs[:, :1]).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
            model.zero_grad()
            learner.step(tokens=torch.ones(16, dtype=torch.bool, device=device).sum())
    assert {"checkpoint.failed", "checkpoint.damaged", "learner.reset"}.isdisjoint(log.events())
    assert {tensor.device for tensor in model.state_dict().values()} == {torch.device(device)}
    states = [model.state_dict(), *(state for optimizer in optimizers for state in optimizer.state.values())]
    return learner.num_steps, [{name: tensor.cpu() for name, tensor in state.items()} for state in states]


@pytest.mark.parametrize("rule", ["rebase", "blend"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_training_and_a_restart_give_the_same_bits_as_on_the_cpu(make_cluster, dtype, rule):
    on_cpu, on_device = (make_cluster(is_deterministic=True, apply_rule=rule) for _ in range(2))
    for start, copies in enumerate(["async", "blocking", "async"], 1):  # each resumes the other's checkpoint
        _, expected = train(on_cpu, "cpu", dtype, seed=start)
        num_steps, found = train(on_device, DEVICE, dtype, seed=start, copies=copies)
        assert num_steps == 10 * start
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert on_device.status().totals.tokens_merged == 30 * 16
    for fragment in range(3):  # the last one holds the buffers
        assert len(on_device.digests(fragment)) > 2
        assert on_device.digests(fragment) == on_cpu.digests(fragment)


def test_the_example_task_validates_and_samples(pytestconfig, monkeypatch):
    monkeypatch.syspath_prepend(pytestconfig.rootpath / "examples")
    from own_task import make

    task = make({})
    on_cpu, on_device = (
        (task.validation_loss(model), task.sample(model, "0.3 0.1", 1, temperature=1.0, seed=0))
        for model in (task.build_model(0), task.build_model(0).to(DEVICE))
    )
    assert on_device == on_cpu


def test_the_doctor_passes_a_device_without_streams(monkeypatch, capsys):
    monkeypatch.setattr("isles.ops.cli.doctor.choose_device", lambda name: torch.device(DEVICE))
    monkeypatch.setattr("isles.ops.cli.doctor.examine_training", lambda *_: [])  # no other process has this device
    monkeypatch.setattr("isles.ops.doctor.device.WORKLOAD", WORKLOAD._replace(width=18))
    assert run(["doctor", "--device", "cuda", "--json"]) == 0
    verdicts = {one["check"]: one["verdict"] for one in json.loads(capsys.readouterr().out)["findings"]}
    assert verdicts == dict.fromkeys(["device", "float32 blocking", "bfloat16 blocking"], "ok")
