"""A loop over epochs, with a scheduler and a validation after each. It fits a sine wave.

isles up --workers 2 -- python examples/epoch_loop.py
"""

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from isles import Learner

EPOCHS = 10

torch.set_num_threads(1)  # the model is small, and several workers may share this machine
torch.manual_seed(1)
points, held_out = 6 * torch.rand(8192, 1) - 3, torch.linspace(-3, 3, 256).unsqueeze(1)
loader = DataLoader(TensorDataset(points, points.sin()), batch_size=32, shuffle=True)
model = nn.Sequential(nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=EPOCHS)

learner = Learner(model, optimizer, scheduler=scheduler)
loader = learner.share(loader)
for epoch in learner.epochs(EPOCHS):
    for x, y in loader:
        loss = functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.report(loss=loss)
    scheduler.step()
    with learner.validation() as metrics, torch.no_grad():
        metrics["loss"] = functional.mse_loss(model(held_out), held_out.sin())
    print(f"epoch {epoch}: loss {metrics['loss']:.5f}")
