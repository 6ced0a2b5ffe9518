"""An Accelerate loop with gradient accumulation that fits a sine wave.

isles up -- python examples/accelerate_loop.py
"""

import torch
from accelerate import Accelerator
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from isles import Learner

POINTS, BATCH_SIZE, ACCUMULATION, EPOCHS, RATE = 4096, 16, 2, 5, 3e-3
STEPS = EPOCHS * POINTS // (BATCH_SIZE * ACCUMULATION)


def main() -> None:
    accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATION, cpu=not torch.cuda.is_available())
    torch.manual_seed(1)
    points = torch.linspace(-3, 3, POINTS).unsqueeze(1)
    dataset = TensorDataset(points, points.sin())
    model = nn.Sequential(nn.Linear(1, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)
    loader = DataLoader(dataset, BATCH_SIZE, shuffle=True)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)

    learner = Learner(model, optimizer, scheduler=scheduler)
    loader = learner.share(loader)
    for _ in learner.epochs(EPOCHS):
        for x, y in loader:
            with accelerator.accumulate(model):
                loss = functional.mse_loss(model(x), y)
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            learner.report(loss=loss)

    points = points.to(accelerator.device)
    accelerator.print(f"loss {functional.mse_loss(model(points), points.sin()).item():.4f}")
    accelerator.end_training()


if __name__ == "__main__":
    main()
