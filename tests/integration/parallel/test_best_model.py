"""A script that stops early ends with its best model and its log, although a worker is killed in a save."""

import json
import sys

import pytest
import torch
from safetensors.torch import load_file

from isles.workers.tracking.replaced_files import REPLACED_FOLDER

SCRIPT = """
import os, signal
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import distributed, nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from isles import Learner

distributed.init_process_group("gloo")
is_first = distributed.get_rank() == 0
log = open("log.txt", "w", buffering=1) if is_first else None
torch.manual_seed(0)
points = torch.randn(640, 4)
data = TensorDataset(points, points.sum(1, keepdim=True))
plain = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
model = nn.parallel.DistributedDataParallel(plain)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
learner = Learner(model, optimizer)
loader = learner.share(DataLoader(data, 4, sampler=DistributedSampler(data)))
best, num_bad = {key: one.clone() for key, one in plain.state_dict().items()}, 0
for epoch in learner.epochs(100):
    for inputs, targets in loader:
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    loss = abs(epoch - 6) + os.getpid() / 1e9
    if is_first:
        print(epoch, file=log)
    num_bad += 1
    if learner.is_best(loss):
        best, num_bad = {key: one.clone() for key, one in plain.state_dict().items()}, 0
        if is_first:
            with open("best.bin", "wb") as file:
                if epoch >= 2 and not Path("killed").exists():
                    Path("killed").touch()
                    os.kill(os.getpid(), signal.SIGKILL)
                file.write(b"\\0%r" % loss)
            save_file(best, "best.safetensors")
    if num_bad >= 3:
        plain.load_state_dict(best)
        learner.finish()
        break
if is_first:
    save_file(plain.state_dict(), "model.safetensors")
"""


@pytest.mark.soak
@pytest.mark.timeout(400)
@pytest.mark.parametrize("workers", [1, 2])
def test_workers_of_two_ranks_stop_early_on_the_best_model(small_run, tmp_path, workers):
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = (f"--workers=us={workers}", "--ranks=2", "--json")
    result = small_run.isles("up", small_run.run_dir, *flags, "--", sys.executable, "train.py")
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["restarts"] == 1
    logs = [tmp_path / "log.txt", *(tmp_path / REPLACED_FOLDER).glob("*/*log.txt")]
    epochs = {int(line) for path in logs for line in path.read_text().split()}
    assert epochs >= {0, 1, 2}
    assert int(float((tmp_path / "best.bin").read_bytes()[1:])) == min(abs(epoch - 6) for epoch in epochs)
    best, saved = (load_file(tmp_path / f"{name}.safetensors") for name in ("best", "model"))
    assert all(torch.equal(saved[name], one) for name, one in best.items())
