"""A Lightning script that fits a sine wave. Only the callback is specific to isles.

isles up -- python examples/lightning_module.py
"""

from typing import Any

import lightning
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from isles.integrations import IslesLightningCallback

EPOCHS = 5


class Sine(lightning.LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(1, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return functional.mse_loss(self.net(x), y)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=3e-3)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)]


def main() -> None:
    torch.manual_seed(1)
    x = torch.linspace(-3, 3, 4096).unsqueeze(1)
    module = Sine()
    trainer = lightning.Trainer(
        max_epochs=EPOCHS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[IslesLightningCallback()],
    )
    trainer.fit(module, DataLoader(TensorDataset(x, x.sin()), batch_size=32, shuffle=True))
    print(f"loss {module.training_step([x, x.sin()]).item():.4f}")


if __name__ == "__main__":
    main()
