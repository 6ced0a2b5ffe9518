"""Of two workers whose splits, batches or sets cannot go together, the later one is stopped."""

import itertools
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from isles.proto.errors import ManifestMismatchError, SameBatchesError
from isles.workers.learner.checks import owner
from isles.workers.learner.comm.new_run import NewRun
from support.wait import until

pytestmark = pytest.mark.long

STEPS = 12
ALL_STEPS = 2 * (STEPS + 2)


def rows(seed=0):
    generator = torch.Generator().manual_seed(seed)
    return TensorDataset(torch.randn(400, 4, generator=generator), torch.randint(2, (400,), generator=generator))


class Augmented(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        for number, (inputs, label) in enumerate(self.data):
            yield {"inputs": inputs + torch.randn(4), "label": label, "number": number, "class": number % 10}


def epochs(loader):
    return itertools.chain.from_iterable(itertools.repeat(loader))


def split(order):
    return epochs(DataLoader(Subset(rows(), order[:360]), 8, shuffle=True))


def with_validation(number):
    """Draw a batch that all workers share in each step, as an architecture search does."""
    return zip(epochs(DataLoader(rows(), 8, shuffle=True)), epochs(DataLoader(rows(9), 8)), strict=False)


def train(cluster, make_batches, **options):
    """Train two workers in turn, each until the broker has answered its report. Return their steps."""
    with cluster.make("a", **options) as first, cluster.make("b", **options) as second:
        for number, toy in enumerate((first, second)):
            for _ in itertools.islice(make_batches(number), STEPS):
                toy.train()
            for steps in (STEPS, STEPS + 1):
                until(lambda: steps_of(cluster, toy) >= steps, "the report", between=toy.learner.poll)  # noqa: B023
                toy.train()
        return first.learner.num_steps + second.learner.num_steps


def steps_of(cluster, toy):
    return next(info.steps for info in cluster.status().learners if info.learner == toy.name)


def unseeded_split(_):
    return split(np.random.permutation(400))  # after the start, where NumPy's generator is the worker's own


def test_a_worker_with_another_split_is_stopped(make_cluster):
    with pytest.raises(ManifestMismatchError, match=r"Worker b trains on only a part of the rows of a.*seed"):
        train(make_cluster(), unseeded_split)


def test_augmentation_does_not_hide_equal_batches(make_cluster):
    with pytest.raises(SameBatchesError, match=r"b trains on the same batches as a,.*learner.share"):
        train(make_cluster(), lambda _: DataLoader(Augmented(rows()), 8))


RIGHT = {
    "seeded split": lambda _: split(np.random.default_rng(0).permutation(400)),
    "disjoint files": lambda number: DataLoader(Augmented(rows(number)), 8),
    "full batch": lambda _: epochs(DataLoader(rows(), 400)),
    "every other batch": lambda number: itertools.islice(DataLoader(rows(), 8), number, None, 2),
    "shared validation": with_validation,
}


@pytest.mark.parametrize("make_batches", RIGHT.values(), ids=RIGHT)
def test_a_right_script_trains(make_cluster, make_batches):
    assert train(make_cluster(), make_batches) == ALL_STEPS


def test_private_sites_keep_their_splits(make_cluster):
    assert train(make_cluster(), unseeded_split, private_data=True) == ALL_STEPS


def test_a_run_of_an_earlier_release_resumes_with_its_splits(make_cluster, monkeypatch):
    record = NewRun.record
    monkeypatch.setattr(NewRun, "record", lambda *given: record(*given).model_copy(update={"strictness": 0}))
    assert train(make_cluster(), unseeded_split) == ALL_STEPS


@pytest.mark.parametrize(("line", "orders", "is_stopped"), [("x.py:3", "12", 1), ("x.py:3", "11", 0), ("", "12", 0)])
def test_another_hash_seed_stops_a_worker_only_if_it_orders_a_set(make_cluster, monkeypatch, line, orders, is_stopped):
    monkeypatch.setattr(owner, "find_line", lambda *_: line)
    monkeypatch.setattr(owner, "set_order", map(int, orders).__next__)
    with pytest.raises(ManifestMismatchError, match=r"x.py:3.*PYTHONHASHSEED=0") if is_stopped else nullcontext():
        train(make_cluster(), lambda _: itertools.count())
