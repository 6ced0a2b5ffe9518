"""Learners that draw the same batches raise an alert, and `data_seed` prevents that."""

import pytest
import torch

from isles.workers.learner.tensors.batch_watch import WATCHED_STEPS
from support.wait import until

pytestmark = pytest.mark.long

STEPS = WATCHED_STEPS + 1


def alerts(cluster):
    return [alert.text for alert in cluster.status().warnings if alert.name == "batches.duplicated"]


def test_a_fixed_seed_raises_the_alert_even_for_a_learner_that_joins_later(make_cluster):
    cluster = make_cluster()
    with cluster.make("a") as first, cluster.make("b") as second, cluster.make("c") as third:
        for toy in (second, third):
            torch.manual_seed(toy.learner.data_seed)
            toy.train(STEPS)
        torch.manual_seed(1)
        first.train(STEPS)
        first.train_to(2)
        with cluster.make("late") as late:
            torch.manual_seed(1)
            late.train(STEPS)
            until(lambda: all(info.steps >= STEPS for info in cluster.status().learners), "the heartbeats")
            [text] = alerts(cluster)
            assert text.startswith("Learners a, late train on the same batches")
            assert "data_seed" in text
        until(lambda: not alerts(cluster), "the end of the alert")


@pytest.mark.parametrize(("is_deterministic", "num_seeds"), [(False, 2), (True, 1)])
def test_a_restart_without_a_checkpoint_has_a_new_seed_unless_the_run_must_repeat(
    make_cluster, is_deterministic, num_seeds
):
    cluster, seeds = make_cluster(is_deterministic=is_deterministic, overlap_steps=1.0), set()
    for _ in range(2):
        with cluster.make() as toy:
            seeds.add(toy.learner.data_seed)
            toy.train()
            seeds.add(toy.learner.data_seed)
    assert len(seeds) == num_seeds
    assert max(seeds) < 2**32


@pytest.mark.parametrize("is_run_private", [True, False])
def test_no_checksum_is_sent_if_the_run_or_the_learner_has_private_data(make_cluster, is_run_private):
    cluster = make_cluster()
    with cluster.make("a", private_data=is_run_private), cluster.make("b", private_data=not is_run_private) as toy:
        toy.train(STEPS)
        assert toy.learner._running.own_progress.message().batches_checksum is None
