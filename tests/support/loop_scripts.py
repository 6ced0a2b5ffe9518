"""Small scripts for the tests of `Learner.steps` and `Learner.epochs`. Each worker is a thread."""

import threading
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from isles import Learner
from support.wait import WAIT_SECONDS

INPUTS = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))


class Script:
    def __init__(self, cluster=None, name="a", scheduler=None, **options):
        self.model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.scheduler = scheduler and scheduler(self.optimizer)
        self.rates = []
        if cluster is not None:
            options = {"sync": cluster.sync, "join_timeout_seconds": WAIT_SECONDS, **options}
            self.learner = Learner(
                self.model,
                self.optimizer,
                scheduler=self.scheduler,
                learner=name,
                connect=cluster.transport.connect,
                **options,
            )
            cluster.learners.append(self.learner)

    @property
    def rate(self):
        return self.optimizer.param_groups[0]["lr"]

    @rate.setter
    def rate(self, value):
        self.optimizer.param_groups[0]["lr"] = value

    def backward(self, rows=None):
        inputs = INPUTS[torch.randint(len(INPUTS), (8,)) if rows is None else rows]
        loss = (self.model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        loss.backward()
        return loss

    def update(self):
        self.rates.append(self.rate)
        self.optimizer.step()
        self.optimizer.zero_grad()

    def train(self, rows=None):
        loss = self.backward(rows)
        self.update()
        return loss

    @property
    def is_training(self):
        """Whether the present batch counts, unlike one that only stands in for an epoch's or follows the run's end."""
        loop = self.learner._loop
        return not (loop.is_in_last_pass or (hasattr(loop, "_batch") and loop._batch.is_spare))

    def state(self):
        return {name: one.clone() for name, one in self.model.state_dict().items() if one.is_floating_point()}


def loader(num_rows=200, batch_size=8, **options):
    return DataLoader(TensorDataset(torch.arange(num_rows)), batch_size, **options)


def are_equal(*states):
    return all(torch.equal(state[name], states[0][name]) for state in states for name in states[0])


def together(scripts, run):
    """Call `run(script, meet)` on a thread for each. `meet` waits for all of them, the first time that it is called."""
    barrier = threading.Barrier(len(scripts))

    def start(script):
        waits = [barrier.wait]
        try:
            return run(script, lambda: waits and waits.pop()(WAIT_SECONDS))
        except BaseException:
            barrier.abort()
            script.learner.close()
            raise

    with ThreadPoolExecutor(len(scripts)) as pool:
        return list(pool.map(start, scripts))
