"""Two learners, a broker and an outer are killed and restarted on a seeded schedule."""

import random
from pathlib import Path
from typing import Any

import pytest
import torch


@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(one, marks=pytest.mark.soak) for one in range(2, 4))])
def test_totals_stay_consistent_under_random_kills(cluster: Any, tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    cluster.start_outer()
    names = ("us-0", "eu-0")
    started: list[Any] = []

    def start(name: str) -> Any:
        toy = cluster.make(name, checkpoint_dir=tmp_path / name, checkpoint_seconds=0.0, seed=rng.randrange(9))
        toy.learner.start()
        started.append(toy)
        return toy

    toys = {name: start(name) for name in names}
    for event in rng.choices(("broker", "outer", "learner", "nothing"), k=12):
        for name in names:
            toys[name].train(rng.randrange(1, 12))
        if event == "broker":
            cluster.kill_broker()
            toys[rng.choice(names)].train(rng.randrange(1, 12))
            cluster.start_broker()
        elif event == "outer":
            cluster.kill_outer()
            toys[rng.choice(names)].train(rng.randrange(1, 12))
            cluster.start_outer()
        elif event == "learner":
            name = rng.choice(names)
            toys[name].learner.close()
            toys[name] = start(name)
    for toy in toys.values():
        toy.train_to(max(toy.learner.versions.values()) + 1)
    for toy in toys.values():
        assert toy.learner.drain()
        toy.learner.close()
        assert bool(torch.isfinite(toy.values).all())
    status = cluster.status()
    assert (status.totals.rejected, status.totals.expired) == (0, 0)
    assert all(count == 0 for count in status.num_pending.values())
    assert 0 < status.totals.tokens_merged <= sum(toy.num_tokens for toy in started)
    for fragment in range(2):
        assert len(cluster.digests(fragment)) == status.fragments[fragment].version + 1
