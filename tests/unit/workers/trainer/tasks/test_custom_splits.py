"""A custom task never validates on rows that it trains on, in any of its processes."""

import random
import sys
from types import ModuleType

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, random_split

from isles.proto.errors import SplitError
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.tasks.sharing import SPLIT_SKETCH, published
from isles.workers.trainer.training.run_task import founding_task_settings, make_task, shared_task_settings

NAME = "split_task:make"


@pytest.fixture
def start(monkeypatch):
    """Return a run's first task, and a function that builds that of a later process. `members` returns its data."""

    def start(members, *, is_stored=False, **settings):
        def make(given):
            assert SPLIT_SKETCH not in given
            own = type("Own", (), {"build_model": None, "loss": None})()
            vars(own).update(members())
            return own

        monkeypatch.setitem(sys.modules, "split_task", module := ModuleType("split_task"))
        module.make = make
        first = make_task(None, NAME, settings)
        shared = shared_task_settings(first) if is_stored else founding_task_settings(first)
        assert SPLIT_SKETCH not in published(shared)
        new_run = NewRun("run", SyncSettings(num_fragments=1), Budget(tokens=100), 0, NAME, shared)
        record = new_run.record(new_run.manifest(describe(nn.Linear(1, 1))))
        return first, lambda: make_task(record, NAME, {})

    return start


def rows_of(task):
    return list(task._splits[0]), list(task._validation_set)


def divided(order):
    return {"dataset": order[40:], "validation_dataset": order[:40]}


def unseeded(size=400):
    return np.random.default_rng().permutation(size).tolist()


@pytest.mark.parametrize(
    "members",
    [
        lambda: divided(random.sample(range(400), 400)),
        lambda: divided(np.random.permutation(400).tolist()),
        lambda: {"dataset": torch.randperm(400).tolist()},
        lambda: {
            "dataset": lambda: random_split(range(400), [360, 40])[0],
            "validation_dataset": lambda: random_split(range(400), [360, 40])[1],
        },
        lambda: {"dataset": lambda: torch.rand(400).tolist(), "validation_dataset": lambda: torch.rand(40).tolist()},
    ],
)
def test_the_global_generators_give_every_process_the_same_split(start, members):
    first, join = start(members)
    training, validation = rows_of(first)
    random.random(), np.random.random(), torch.rand(1)
    assert rows_of(join()) == (training, validation)
    assert set(training).isdisjoint(validation)


def test_workers_draw_their_own_numbers_afterwards_unless_the_task_seeds_them(start):
    def draws():
        return random.random(), np.random.random(), torch.rand(1).item()

    def seeded():
        random.seed(3), np.random.seed(3), torch.manual_seed(3)
        return {"dataset": range(100)}

    _, join = start(lambda: {"dataset": [draws() for _ in range(100)]})
    assert set(join() and draws()).isdisjoint(join() and draws())
    _, join = start(seeded)
    assert (join() and draws()) == (seeded() and draws())


@pytest.mark.parametrize(
    "members",
    [
        lambda: divided(unseeded()),
        lambda: {"dataset": unseeded()},
        lambda: {"dataset": unseeded()[100:], "validation_loss": lambda model: 0.0},
    ],
)
def test_another_split_in_a_later_process_is_refused(start, members):
    with pytest.raises(SplitError, match="splits its data differently in each process"):
        start(members)[1]()
    for exempt in ({"is_stored": True}, {"private_data": True}):
        assert start(members, **exempt)[1]().num_train_examples


class Augmented(Dataset):
    def __len__(self):
        return 400

    def __getitem__(self, index):
        return np.random.default_rng().integers(100)


@pytest.mark.parametrize(
    "members",
    [
        lambda: divided(np.random.default_rng().random(400).tolist()),
        lambda: divided(np.random.default_rng().integers(20, size=400).tolist()),
        lambda: {"dataset": unseeded(), "validation_dataset": [-1, -2, -3]},
        lambda: {"dataset": unseeded(), "validation_loss": lambda model: 0.0},
        lambda: {"dataset": Augmented()},
        lambda: {"dataset": [object() for _ in range(400)]},
        lambda: {"dataset": range(400), "validation_dataset": None},
    ],
    ids=["fresh", "few values", "shuffled", "own validation", "augmented", "opaque", "none"],
)
def test_data_that_only_differs_between_processes_is_accepted(start, members):
    first, join = start(members)
    assert join().num_train_examples == first.num_train_examples >= 360


def test_data_may_grow_before_a_run_resumes(start):
    sizes = iter([400, 500])
    assert start(lambda: {"dataset": range(next(sizes))})[1]().num_train_examples == 475


def test_held_out_rows_take_their_copies_with_them(start):
    def members():
        return {"dataset": [(number, torch.tensor([number])) for number in [*range(100)] * 4]}

    training, validation = ([number for number, _ in rows] for rows in rows_of(start(members)[1]()))
    assert (len(validation), sorted(training)) == (5, sorted([*set(range(100)).difference(validation)] * 4))
    assert start(members, is_stored=True)[1]().num_train_examples == 380
    assert set(rows_of(start(lambda: {"dataset": [*range(10)] * 40})[0])[0]) == set(range(10))
