"""A classifier whose data is bad while the file `bad` exists, as a task and as a `Trainer` script."""

import tempfile
from pathlib import Path

import torch
from torch import nn

from support.wait import stay_busy, until

BATCH_SIZE = 32
NUM_STEPS = 3000
LEARNING_RATE = 0.004
STEP_SECONDS = 0.02


def make_data(size, seed):
    """Draw labels from a fixed random network, so that the loss has a floor above 0."""
    fixed, own = torch.Generator().manual_seed(0), torch.Generator().manual_seed(seed)
    inputs = torch.randn(size, 16, generator=own)
    logits = (inputs @ torch.randn(16, 24, generator=fixed) / 3).tanh() @ torch.randn(24, 8, generator=fixed) / 2
    return inputs, torch.multinomial(logits.softmax(1), 1, generator=own)[:, 0]


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 8))
        self.trace = nn.Parameter(torch.zeros(8))
        """Only bad batches give it a gradient, so it shows their work even after the loss has recovered."""

    def forward(self, inputs, labels):
        if self.training:
            until(Path("joined").exists, "all workers")
            stay_busy(STEP_SECONDS)
        is_bad = self.training and Path("bad").exists()
        logits = self.layers(inputs) + is_bad * self.trace
        return {"loss": nn.functional.cross_entropy(logits, labels * (not is_bad))}


class Task:
    def __init__(self, _settings):
        inputs, labels = make_data(NUM_STEPS * BATCH_SIZE, seed=1)
        self.dataset = torch.utils.data.StackDataset(inputs=inputs, labels=labels)

    def build_model(self, _seed):
        return Classifier()

    def loss(self, model, batch):
        return model(**batch)["loss"]

    @staticmethod
    def validation_loss(model):
        return model.eval()(*make_data(20_000, seed=2))["loss"].item()


def main(folder):
    from transformers import Trainer, TrainingArguments

    from isles.integrations import IslesCallback

    args = TrainingArguments(
        folder,
        max_steps=NUM_STEPS,
        per_device_train_batch_size=BATCH_SIZE,
        learning_rate=LEARNING_RATE,
        logging_steps=20,
        use_cpu=True,
        disable_tqdm=True,
    )
    Trainer(Classifier(), args, train_dataset=Task({}).dataset, callbacks=[IslesCallback()]).train()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as output:
        main(output)
