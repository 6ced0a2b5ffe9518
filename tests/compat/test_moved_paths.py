"""An old import path gives the objects of the new one, and an old entry point runs."""

import importlib.util
import inspect
import subprocess
import sys

import pytest

import isles
from isles._moved import MOVED, MOVED_WITH_PACKAGE


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("isles.workers.optim.lr_schedule", "LearningRateSchedule"),
        ("isles.workers.privacy.budget", "PrivacyBudget"),
        ("isles.workers.tasks.base", "BaseTask"),
        ("isles.workers.task", "Task"),
        ("isles.workers.learner", "Learner"),
    ],
)
def test_an_old_path_gives_the_same_class(path, name):
    assert getattr(importlib.import_module(path), name) is getattr(isles, name)


@pytest.mark.parametrize("path", [*MOVED, *MOVED_WITH_PACKAGE])
def test_every_listed_path_is_found(path):
    assert importlib.util.find_spec(path) is not None


def test_the_default_of_the_learners_arguments_is_at_its_released_path():
    from isles.workers.environment import FROM_ENV, FromEnv

    assert inspect.signature(isles.Learner).parameters["broker"].default is FROM_ENV
    assert isinstance(FROM_ENV, FromEnv)


def test_a_module_that_left_its_package_is_still_found_in_it():
    from isles.workers.data import shards
    from isles.workers.sampling.shards import ShardReader

    assert shards.ShardReader is ShardReader


def test_a_module_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"isles\.workers\.tasks\.missing"):
        importlib.import_module("isles.workers.tasks.missing")


@pytest.mark.cold_start
@pytest.mark.parametrize("command", [["isles.ops.cli.container", "isles"], ["isles.ops.main"]])
def test_an_old_entry_point_runs(command):
    assert isles.__version__ in subprocess.check_output([sys.executable, "-P", "-m", *command, "--version"], text=True)


def test_no_new_path_is_an_old_one():
    new = {path for paths in MOVED.values() for path in paths}
    assert [path for path in new for old in MOVED if f"{path}.".startswith(f"{old}.")] == []
