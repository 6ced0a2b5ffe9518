"""A site that trains a small model with Opacus. Run as a program, it takes as many steps as each input line says."""

import sys
import warnings
from pathlib import Path

import torch
from opacus import PrivacyEngine
from opacus.accountants import RDPAccountant
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from isles import Budget, Learner, PrivacyBudget, SyncSettings

NUM_ROWS, BATCH_SIZE, NOISE, DELTA = 40, 2, 1.5, 1e-3
SAMPLE_RATE = BATCH_SIZE / NUM_ROWS
SYNC = SyncSettings(num_fragments=1, interval_steps=4, merge_rule="mean", grace_max_seconds=0.01)
ORDERS = [2, 4, 8, 12, 16, 24]
"""The accountant is much faster with a few whole orders."""
IGNORED_WARNINGS = ("Secure RNG turned off", "Full backward hook", "Optimal order is the")


def epsilon_of(*runs):
    """Ask Opacus for the epsilon of runs of (noise multiplier, sample rate, steps)."""
    accountant = RDPAccountant()
    accountant.DEFAULT_ALPHAS, accountant.history = ORDERS, list(runs)
    return accountant.get_epsilon(DELTA)


def epsilon_for(num_steps):
    """Return a limit that allows exactly this many steps."""
    return epsilon_of((NOISE, SAMPLE_RATE, num_steps)) + 1e-9


class Site:
    """Everything is seeded alike at each start. `privacy` and `opacus` are further arguments of those two."""

    def __init__(self, folder, name="north", *, epsilon=50.0, model=None, privacy=None, opacus=None, **arguments):
        torch.manual_seed(0)
        self.plain = model or nn.Linear(4, 2)
        self.device = next(self.plain.parameters()).device
        self.inner = arguments.pop("optimizer", torch.optim.SGD)(self.plain.parameters(), lr=1e-3)
        num_rows = arguments.pop("num_rows", NUM_ROWS)
        rows = TensorDataset(torch.randn(num_rows, 4), torch.arange(num_rows))
        self.plain_loader = DataLoader(rows, batch_size=arguments.pop("rows_per_batch", BATCH_SIZE))
        self.engine = PrivacyEngine(accountant=arguments.pop("accountant", "rdp"))
        self.engine.accountant.DEFAULT_ALPHAS = ORDERS
        self.model, self.optimizer, self.loader = self.engine.make_private(
            module=self.plain,
            optimizer=self.inner,
            data_loader=self.plain_loader,
            **{"noise_multiplier": NOISE, "max_grad_norm": 1.0, **(opacus or {})},
        )
        self.privacy = PrivacyBudget(self.engine, self.loader, epsilon=epsilon, delta=DELTA, **(privacy or {}))
        defaults = {"sync": SYNC, "budget": Budget(tokens=100_000), "checkpoint_dir": folder and folder / name}
        self.learner = Learner(
            self.model, self.optimizer, privacy=self.privacy, **defaults | {"learner": name} | arguments
        )
        self.batches = []
        """The rows of each step."""

    @property
    def values(self):
        return nn.utils.parameters_to_vector(self.plain.parameters()).detach().cpu()

    def backward(self, loader=None):
        features, rows = next(iter(loader or self.loader))
        self.optimizer.zero_grad()
        loss = nn.functional.cross_entropy(self.model(features.to(self.device)), (rows % 2).to(self.device))
        loss.backward()
        return rows.tolist(), loss

    def train(self, num_steps=sys.maxsize):
        """Take that many steps, or as many as the budgets allow."""
        for _ in range(num_steps):
            if self.learner.budget_reached:
                return
            rows, loss = self.backward()
            self.optimizer.step()
            self.batches.append(rows)
            self.learner.step(tokens=len(rows), metrics={"loss": loss.nan_to_num()})


if __name__ == "__main__":
    for text in IGNORED_WARNINGS:
        warnings.filterwarnings("ignore", text)
    site = Site(Path(sys.argv[2]), broker=sys.argv[1], epsilon=float(sys.argv[3]), checkpoint_seconds=0.05)
    with site.learner:
        print(site.privacy.epsilon_spent, flush=True)  # noqa: T201
        for line in sys.stdin:
            site.train(int(line))
        site.train()
        assert site.learner.load_final_weights()
    print(site.privacy.epsilon_spent, flush=True)  # noqa: T201
