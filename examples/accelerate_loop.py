"""An Accelerate loop with gradient accumulation that fits a sine wave, on data that `LeasedSampler` divides.

isles up -- python examples/accelerate_loop.py
"""

import torch
from accelerate import Accelerator
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from isles import Budget, Learner
from isles.integrations import LeasedSampler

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
    model, optimizer = accelerator.prepare(model, optimizer)
    budget = Budget(tokens=EPOCHS * len(dataset))

    with Learner(model, optimizer, scheduler=scheduler, scheduler_steps=STEPS, budget=budget) as learner:
        sampler = LeasedSampler(learner, dataset, BATCH_SIZE)
        loader = DataLoader(dataset, batch_sampler=sampler)  # not prepared: the sampler divides among ranks
        for x, y in sampler.batches(loader):
            with accelerator.accumulate(model):
                loss = functional.mse_loss(model(x.to(accelerator.device)), y.to(accelerator.device))
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                sampler.step(tokens=BATCH_SIZE * ACCUMULATION, metrics={"loss": loss})
        learner.load_final_weights()

    points = points.to(accelerator.device)
    accelerator.print(f"loss {functional.mse_loss(model(points), points.sin()).item():.4f}")
    accelerator.end_training()


if __name__ == "__main__":
    main()
