"""A small recommender with sparse tables, a scheduler and a ranking metric. It generates its own clicks.

isles up --workers 2 --tokens 1M -- python examples/recommender/train.py --lr 0.03
"""

import argparse

import torch
from sklearn.metrics import top_k_accuracy_score
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader, TensorDataset

from isles import Learner

NUM_USERS = 5_000
NUM_ITEMS = 1_000
CLICKS_PER_USER = 40
NUM_HELD_OUT = 4_000
WIDTH = 16
SCHEDULE_STEPS = 1_000  # the learner stretches them over the run's budget


class Recommender(nn.Module):
    """Scores every item for a user."""

    def __init__(self) -> None:
        super().__init__()
        self.users = nn.Embedding(NUM_USERS, WIDTH, sparse=True)
        self.items = nn.Embedding(NUM_ITEMS, WIDTH, sparse=True)
        for table in (self.users, self.items):
            nn.init.normal_(table.weight, std=0.05)

    def forward(self, users: Tensor, items: Tensor) -> Tensor:
        scores: Tensor = self.users(users) @ self.items(items).T
        return scores


def generate_clicks() -> Tensor:
    """Return shuffled rows of user and item. Each user prefers the items that match a hidden taste."""
    tastes, traits = torch.randn(NUM_USERS, 8), functional.normalize(torch.randn(NUM_ITEMS, 8))
    items = torch.multinomial((2.5 * tastes @ traits.T).softmax(dim=1), CLICKS_PER_USER, replacement=True)
    clicks = torch.stack([torch.arange(NUM_USERS).repeat_interleave(CLICKS_PER_USER), items.flatten()], dim=1)
    return clicks[torch.randperm(len(clicks))]


def batch_loss(model: Recommender, clicks: Tensor) -> Tensor:
    """Rank each click's item against the other items of the batch."""
    return functional.cross_entropy(model(clicks[:, 0], clicks[:, 1]), torch.arange(len(clicks)))


@torch.no_grad()
def evaluate(model: Recommender, clicks: Tensor) -> dict[str, float]:
    """Rank all items. A random order has a recall of 0.02."""
    scores, items = model(clicks[:, 0], torch.arange(NUM_ITEMS)), clicks[:, 1]
    recall = top_k_accuracy_score(items.numpy(), scores.numpy(), k=20, labels=range(NUM_ITEMS))
    return {"loss": functional.cross_entropy(scores, items).item(), "recall_at_20": recall}


def main() -> None:
    parser = argparse.ArgumentParser(description="Train a recommender on generated clicks.")
    parser.add_argument("--lr", type=float, default=0.03, help="peak learning rate")
    parser.add_argument("--batch-size", type=int, default=512)
    arguments = parser.parse_args()

    torch.set_num_threads(1)  # the model is small, and several workers may share this machine
    torch.manual_seed(0)  # so all workers generate the same clicks, and hold out the same ones
    clicks = generate_clicks()
    held_out, training = clicks[:NUM_HELD_OUT], clicks[NUM_HELD_OUT:]
    loader = DataLoader(TensorDataset(training), batch_size=arguments.batch_size, shuffle=True, drop_last=True)
    model = Recommender()
    optimizer = torch.optim.SparseAdam(model.parameters(), lr=arguments.lr)
    scheduler = CosineAnnealingLR(optimizer, T_max=SCHEDULE_STEPS)

    with Learner(model, optimizer, scheduler=scheduler, scheduler_steps=SCHEDULE_STEPS) as learner:
        while not learner.budget_reached:
            for (batch,) in loader:
                if learner.is_validation_due:
                    with learner.validation() as metrics:
                        metrics.update(evaluate(model, held_out))
                loss = batch_loss(model, batch)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                learner.step(tokens=len(batch), metrics={"loss": loss})
                if learner.budget_reached:
                    break  # type: ignore[unreachable]
        if learner.load_final_weights():
            with learner.validation() as metrics:
                metrics.update(evaluate(model, held_out))


if __name__ == "__main__":
    main()
