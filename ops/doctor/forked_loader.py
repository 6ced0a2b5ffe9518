"""A training loop whose DataLoader forks while copies are under way. `isles doctor --device` runs it as a worker."""

import sys
from typing import Final

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from isles import Learner, SyncSettings
from isles.workers.learner.devices.selection import choose_device

BATCH_SIZE: Final = 8
STEPS_PER_EPOCH: Final = 3


def train(device: torch.device) -> None:
    """Train to the run's budget. Every step sends a fragment, and every third is followed by a fork."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 1)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = TensorDataset(torch.randn(BATCH_SIZE * STEPS_PER_EPOCH, 16))
    with Learner(model, optimizer, sync=SyncSettings(interval_steps=2, num_fragments=2)) as learner:
        while not learner.budget_reached:
            for (inputs,) in DataLoader(data, BATCH_SIZE, num_workers=1, multiprocessing_context="fork"):
                loss = model(inputs.to(device)).square().mean()
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                learner.step(tokens=BATCH_SIZE, metrics={"loss": loss})


if __name__ == "__main__":
    train(choose_device(sys.argv[1]))
