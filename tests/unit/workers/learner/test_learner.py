"""`Learner` argument checks and behaviour before `start`."""

import subprocess
import sys
from typing import Any

import pytest
import torch
from torch import nn

from isles import Learner
from isles.proto.errors import ConfigError, UsageError


def make_learner(**arguments: Any) -> Learner:
    model = nn.Linear(2, 2)
    return Learner(model, torch.optim.SGD(model.parameters(), lr=0.1), **{"learner": "us-0", **arguments})


def test_the_constructor_starts_nothing(leak_watch: Any) -> None:
    def connect() -> None:
        raise AssertionError("a connection was made")

    make_learner(connect=connect)
    assert not leak_watch.running()


def test_use_before_start_is_refused() -> None:
    learner = make_learner()
    for ask in (lambda: learner.progress, lambda: learner.shards, lambda: learner.step(1), learner.drain):
        with pytest.raises(UsageError, match="with learner"):
            ask()
    learner.close()


@pytest.mark.parametrize("argument", ["learner", "region", "run"])
def test_invalid_name_is_refused_with_the_rule(argument: str) -> None:
    with pytest.raises(ConfigError, match=rf"{argument} = 'US 0' is not a valid name. Use up to 64"):
        make_learner(**{argument: "US 0"})


@pytest.mark.parametrize(
    "numbers",
    [
        {"tokens": -1},
        {"tokens": 1.5},
        {"tokens": 2**53},
        {"cursor": {5000: 1}},
        {"cursor": {0: 5.5}},
        {"cursor": {0: 2**53}},
    ],
)
def test_invalid_step_arguments_are_refused_at_once(numbers: Any) -> None:
    with pytest.raises(UsageError, match="tokens is a count"):
        make_learner().step(**{"tokens": 1, **numbers})


def test_a_wrong_address_is_refused_when_it_is_used() -> None:
    with pytest.raises(ConfigError, match="is not a valid broker address"):
        make_learner(broker="somewhere").start()


def test_the_pure_parts_of_the_package_load_no_tensor_library() -> None:
    program = (
        "import isles.workers.learner.sync.state_machine, isles.workers.learner.sync.delta, sys; "
        "print({'torch', 'numpy'} & sys.modules.keys())"
    )
    result = subprocess.run([sys.executable, "-P", "-c", program], check=True, capture_output=True, text=True)
    assert result.stdout.strip() == "set()"
