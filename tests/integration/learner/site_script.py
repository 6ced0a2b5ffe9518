"""A site that trains a shared body under its own head. Arguments: name, broker and number of classes.

Once it has joined, it reads a line. After `pause` it trains a little and waits to be killed; otherwise it trains to
the end. It saves its model at each stage.
"""

import json
import signal
import sys
from collections import OrderedDict
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

from isles import Budget, Learner

BATCH_SIZE = 32


def build(num_classes):
    torch.manual_seed(num_classes)
    body = nn.Sequential(nn.Linear(8, 32), nn.ReLU())
    return nn.Sequential(OrderedDict(body=body, head=nn.Linear(32, num_classes)))


def examples(num_classes, count):
    inputs = torch.randn(count, 8)
    return inputs, inputs[:, :num_classes].abs().argmax(1)


def saved_steps(name):
    index = Path(name, "checkpoint.json")
    return json.loads(index.read_text().splitlines()[1])["num_steps"] if index.exists() else 0


def main(name, broker, num_classes):
    model, budget = build(num_classes), Budget(tokens=1200 * BATCH_SIZE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    options = {"local_tensors": ["head"], "checkpoint_dir": name, "checkpoint_seconds": 0}
    with Learner(model, optimizer, learner=name, broker=broker, budget=budget, **options) as learner:
        Path(f"{name}.joined").touch()
        is_pausing = input() == "pause"
        save_file(model.state_dict(), f"{name}.start")  # after the wait, or the other site would wait for its turn
        while not learner.budget_reached or learner.num_steps < 400:
            inputs, labels = examples(num_classes, BATCH_SIZE)
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(tokens=BATCH_SIZE)
            if is_pausing and learner.num_steps >= 50 and saved_steps(name):
                Path(f"{name}.paused").touch()
                signal.pause()
        assert learner.load_final_weights()
    save_file(model.state_dict(), f"{name}.end")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
