"""A loop over steps, with a rate that it sets by hand and a moving average of the weights. It fits a sine wave.

isles up --workers 2 -- python examples/step_loop.py
"""

import copy
import math

import torch
from torch import nn
from torch.nn import functional

from isles import Learner

MAX_STEPS, BATCH_SIZE, RATE = 3000, 256, 3e-3

torch.set_num_threads(1)  # the model is small, and several workers may share this machine
torch.manual_seed(1)
model = nn.Sequential(nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))
average = copy.deepcopy(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)

learner = Learner(model, optimizer, ema=average)
for step in learner.steps(MAX_STEPS):
    optimizer.param_groups[0]["lr"] = RATE * (1 - step / MAX_STEPS)
    x = 2 * math.pi * torch.rand(BATCH_SIZE, 1)
    loss = functional.mse_loss(model(x), x.sin())
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    torch.optim.swa_utils.get_ema_multi_avg_fn(0.99)(list(average.parameters()), list(model.parameters()), step)
    learner.report(loss=loss)

with torch.no_grad():
    x = torch.linspace(0, 2 * math.pi, BATCH_SIZE).unsqueeze(1)
    print(f"error {functional.mse_loss(average(x), x.sin()).item():.5f}")
