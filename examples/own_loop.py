"""A plain PyTorch training loop that joins a run through `Learner`.

isles broker & isles outer &
export ISLES_WORKER__BROKER=127.0.0.1:7700
python examples/own_loop.py us-0 & python examples/own_loop.py eu-0
"""

import math
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional

from isles import Budget, IslesError, Learner, SyncSettings

BATCH_SIZE = 256


def main(name: str, broker: str, tokens: int) -> float:
    """Fit a sine wave on this learner's own random points and return the mean squared error."""
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    sync, budget = SyncSettings(num_fragments=3), Budget(tokens=tokens)

    folder = Path(os.environ.get("ISLES_WORKER__CHECKPOINT_DIR", "checkpoints"), name)
    with Learner(
        model, optimizer, broker=broker, learner=name, sync=sync, budget=budget, checkpoint_dir=folder
    ) as learner:
        while not learner.budget_reached:
            x = 2 * math.pi * torch.rand(BATCH_SIZE, 1)
            loss = functional.mse_loss(model(x), x.sin())
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(tokens=BATCH_SIZE, metrics={"loss": loss})
        learner.load_final_weights()

    with torch.no_grad():
        x = torch.linspace(0, 2 * math.pi, BATCH_SIZE).unsqueeze(1)
        return functional.mse_loss(model(x), x.sin()).item()


if __name__ == "__main__":
    torch.set_num_threads(1)  # the model is small, and there are several learners on this machine
    given = dict(enumerate(sys.argv[1:]))
    name = given.get(0) or os.environ.get("ISLES_WORKER__ID", "us-0")  # `isles up -- COMMAND` sets both variables
    broker = given.get(1) or os.environ.get("ISLES_WORKER__BROKER", "tcp://127.0.0.1:7700")
    try:
        last = main(name, broker, int(given.get(2, 1_000_000)))
    except IslesError as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
    print(f"error {last:.5f}")
