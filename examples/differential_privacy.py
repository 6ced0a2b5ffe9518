"""Two sites train a classifier with Opacus, and each stops at its own epsilon.

isles broker --min-sites 2 & isles outer &
export ISLES_WORKER__BROKER=127.0.0.1:7700
python examples/differential_privacy.py north 1.0 & python examples/differential_privacy.py south 2.0

What a site has spent stays spent, so in a second run it trains only with a higher epsilon.
"""

import os
import sys
import zlib
from pathlib import Path

import torch
from opacus import PrivacyEngine
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from isles import Budget, IslesError, Learner, PrivacyBudget

DELTA = 1e-4


def records(name: str, count: int) -> TensorDataset:
    """Stand in for a site's own table."""
    features = torch.randn(count, 8, generator=torch.Generator().manual_seed(zlib.crc32(name.encode())))
    return TensorDataset(features, (features.sum(dim=1) > 0).long())


def main(name: str, epsilon: float) -> None:
    """Train until this site's budget is spent, and wait for the final model."""
    classifier = nn.Linear(8, 2)
    engine = PrivacyEngine()
    model, optimizer, loader = engine.make_private_with_epsilon(
        module=classifier,
        optimizer=torch.optim.SGD(classifier.parameters(), lr=0.1),
        data_loader=DataLoader(records(name, 2000), batch_size=50),
        target_epsilon=epsilon,
        target_delta=DELTA,
        epochs=10,
        max_grad_norm=1.0,
    )
    privacy = PrivacyBudget(engine, loader, epsilon=epsilon, delta=DELTA)
    budget = Budget(tokens=50_000)  # a little more than the examples that both sites can afford

    folder = Path("checkpoints", name)
    with Learner(model, optimizer, learner=name, privacy=privacy, budget=budget, checkpoint_dir=folder) as learner:
        for features, labels in privacy.batches():  # Poisson samples, until the budget is spent
            optimizer.zero_grad()
            functional.cross_entropy(model(features), labels).backward()
            optimizer.step()
            learner.step(tokens=len(labels))
        learner.load_final_weights()

    features, labels = records("held out", 1000).tensors
    accuracy = (classifier(features).argmax(dim=1) == labels).float().mean()
    print(f"{name}: accuracy {accuracy:.3f} at epsilon {privacy.epsilon_spent:.3f}")


if __name__ == "__main__":
    torch.set_num_threads(1)  # the model is small, and there are several learners on this machine
    given = dict(enumerate(sys.argv[1:]))
    try:
        main(given.get(0) or os.environ.get("ISLES_WORKER__ID", "north"), float(given.get(1, 1.0)))
    except IslesError as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
