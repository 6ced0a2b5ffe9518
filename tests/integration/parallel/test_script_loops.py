"""`isles up` runs a script's loop without a budget flag: with several ranks, and through a kill."""

import json
import sys

import pytest
import torch
from safetensors.torch import load_file

SCRIPT = """
import copy, json, os, signal, sys
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from isles import Learner

loop, parallel = sys.argv[1:]
distributed.init_process_group("gloo")
torch.manual_seed(0)
points = torch.randn(403, 4)
data = TensorDataset(torch.arange(403), points, points.sum(1, keepdim=True))
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
plain = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
average = copy.deepcopy(plain)
if parallel == "fsdp":
    mesh = init_device_mesh("cpu", (distributed.get_world_size(),))
    model, average = fully_shard(plain, mesh=mesh), fully_shard(average, mesh=mesh)
else:
    model = nn.parallel.DistributedDataParallel(plain)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.01, 204)
learner = Learner(model, optimizer, scheduler=scheduler, ema=average, checkpoint_seconds=0.1)
loader = learner.share(loader)
seen = []


def whole(module):
    return {key: getattr(one, "full_tensor", one.clone)() for key, one in module.state_dict().items()}


def train(number, rows, inputs, targets):
    loss = nn.functional.mse_loss(model(inputs), targets)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    with torch.no_grad():
        for slow, fast in zip(average.parameters(), plain.parameters()):
            slow.lerp_(fast, 0.05)
    learner.report(loss=loss)
    seen.append([number, rows.tolist(), optimizer.param_groups[0]["lr"]])
    if learner.step_number > 100 and distributed.get_rank() == 0 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def save():
    state, averaged = whole(plain), whole(average)
    if distributed.get_rank() == 0:
        save_file(state, "own.safetensors")
        save_file(averaged, "average.safetensors")


if loop != "steps":
    for epoch in learner.epochs(4):
        for batch in loader:
            train(epoch, *batch)
        save()
else:
    batches = (batch for _ in range(100) for batch in loader)
    for step in learner.steps(204):
        train(step, *next(batches))
        if step == 203:
            save()
Path(f"seen-{learner.name}-{distributed.get_rank()}.json").write_text(json.dumps(seen))
distributed.destroy_process_group()
"""


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("loop", "parallel", "workers"),
    [
        pytest.param("epochs", "ddp", 1, marks=pytest.mark.long),
        pytest.param("steps", "fsdp", 1, marks=pytest.mark.soak),
        pytest.param("epochs", "fsdp", 2, marks=pytest.mark.soak),
    ],
)
def test_a_loop_on_two_ranks_survives_a_kill_and_saves_the_runs_model(small_run, tmp_path, loop, parallel, workers):
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = (f"--workers=us={workers}", "--ranks=2", "--json")
    result = small_run.isles("up", small_run.run_dir, *flags, "--", sys.executable, "train.py", loop, parallel)
    assert result.returncode == 0, result.stderr
    summary = json.loads(result.stdout)
    assert (summary["status"], summary["progress"], summary["restarts"]) == ("finished", 1, 1)
    final, own = load_file(small_run.run_dir / "model.safetensors"), load_file(tmp_path / "own.safetensors")
    assert all(torch.equal(own[name], one) for name, one in final.items() if one.is_floating_point())
    average = load_file(tmp_path / "average.safetensors")
    assert torch.allclose(average["3.weight"], final["3.weight"], atol=0.1)

    first, second = (json.loads((tmp_path / f"seen-us-0-{rank}.json").read_text()) for rank in range(2))
    assert [(number, rate) for number, _, rate in first] == [(number, rate) for number, _, rate in second]
    assert all(set(one[1]).isdisjoint(other[1]) for one, other in zip(first, second, strict=True))
    assert first[-1][0] == (203 if loop == "steps" else 3)
    assert first[-1][2] < 0.001
