"""A script on several ranks ends on one model that obeys its constraints."""

import sys

import pytest
import torch
from safetensors.torch import load_file

SCRIPT = """
import sys

import torch
from safetensors.torch import save_file
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from isles import Learner

distributed.init_process_group("gloo")
torch.manual_seed(0)
points = torch.randn(800, 4)
data = TensorDataset(points, points.sum(1, keepdim=True))
plain = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1))
if sys.argv[1] == "fsdp":
    model = fully_shard(plain, mesh=init_device_mesh("cpu", (2,)))
else:
    model = nn.parallel.DistributedDataParallel(plain)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
learner = Learner(model, optimizer)
loader = learner.share(DataLoader(data, 4, sampler=DistributedSampler(data)))
for epoch in learner.epochs(3):
    for inputs, targets in loader:
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            plain[0].weight.div_(plain[0].weight.norm(dim=1, keepdim=True))
state = {key: getattr(one, "full_tensor", one.clone)() for key, one in plain.state_dict().items()}
save_file(state, f"own-{learner.name}-{distributed.get_rank()}.safetensors")
distributed.destroy_process_group()
"""


@pytest.mark.soak
@pytest.mark.timeout(400)
@pytest.mark.parametrize("parallel", ["ddp", "fsdp"])
def test_all_ranks_and_the_export_have_one_normalised_model(small_run, tmp_path, parallel):
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = "--workers=2", "--ranks=2"
    result = small_run.isles("up", small_run.run_dir, *flags, "--", sys.executable, "train.py", parallel)
    assert result.returncode == 0, result.stderr
    final, saved = load_file(small_run.run_dir / "model.safetensors"), list(tmp_path.glob("own-*"))
    torch.testing.assert_close(final["0.weight"].norm(dim=1), torch.ones(16), rtol=0, atol=1e-6)
    assert len(saved) == 4
    for path in saved:
        torch.testing.assert_close(load_file(path), final, rtol=0, atol=0)
    assert small_run.isles("check", small_run.run_dir).returncode == 0
    assert "constraints, by" in small_run.isles("history", small_run.run_dir).stdout
