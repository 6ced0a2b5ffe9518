"""Which seeds the broker can compute."""

from types import SimpleNamespace

import pytest
import torch

from isles.workers.learner.identity import learner_seed
from isles.workers.learner.seeding import generator_digest, script_seed, worker_seed

PUBLIC = learner_seed(7, "us-0", 3)


def record(*, is_deterministic):
    return SimpleNamespace(seed=7, sync=SimpleNamespace(is_deterministic=is_deterministic))


def seed_of_script(seed, *, is_deterministic, is_private):
    model = torch.nn.Linear(1, 1)
    torch.manual_seed(seed)
    run = record(is_deterministic=is_deterministic)
    return script_seed(run, "us-0", 3, generator_digest(model), is_private=is_private)


@pytest.mark.parametrize(("is_deterministic", "is_private"), [(False, False), (False, True), (True, True)])
def test_a_callback_follows_the_seed_of_its_script(is_deterministic, is_private):
    first, again, other = (
        seed_of_script(seed, is_deterministic=is_deterministic, is_private=is_private) for seed in (1, 1, 2)
    )
    assert first == again
    assert len({first, other, PUBLIC}) == 3


def test_a_deterministic_run_on_shared_data_keeps_the_public_seed():
    assert seed_of_script(1, is_deterministic=True, is_private=False) == PUBLIC


def test_a_worker_with_private_data_has_a_secret_seed_unless_the_run_is_deterministic():
    free, fixed = record(is_deterministic=False), record(is_deterministic=True)
    assert len({PUBLIC, *(worker_seed(free, "us-0", 3, is_private=True) for _ in range(2))}) == 3
    assert worker_seed(fixed, "us-0", 3, is_private=True) == worker_seed(free, "us-0", 3, is_private=False) == PUBLIC
