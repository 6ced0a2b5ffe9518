"""A worker skips only epochs that another has ended, and only when it starts or is far behind."""

import pytest

from isles.workers.learner.loop.epoch_pace import EpochPace


@pytest.mark.parametrize(("own", "num_ended", "first"), [(3, 0, 0), (7, 5, 5), (4, 5, 4)])
def test_a_worker_starts_at_its_batch_or_at_an_epoch_that_nobody_has_ended(own, num_ended, first):
    assert EpochPace().choose(own, num_ended) == first


@pytest.mark.parametrize(
    ("seconds", "num_ended", "expected"),
    [([600], 3, 1), ([0.1], 50, 1), ([0.1, 0.1, 600], 50, 1), ([600], 4, 4), ([1], 50, 50)],
    ids=["few epochs", "short epochs", "after a pause", "long epochs", "many epochs"],
)
def test_a_worker_that_is_behind_catches_up_unless_that_takes_long(seconds, num_ended, expected):
    pace = EpochPace()
    for one in seconds:
        pace.end(0, one)
    assert pace.choose(60, num_ended) == expected
