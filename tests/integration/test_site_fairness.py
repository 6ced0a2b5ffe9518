"""A site's loss follows its share of the data, and not its hardware."""

from pathlib import Path
from statistics import fmean

import pytest

pytestmark = pytest.mark.slow
STEPS = 1200


@pytest.fixture
def losses(monkeypatch):
    """Return a function that gives the final loss at each site, from the sites' sizes and speeds."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2]))
    from benchmarks.quality.sites import Site, SitesTask, train_sites

    def train(*sites, is_weighted=True, num_steps=STEPS):
        task = SitesTask([Site(*site) for site in sites], uses_sgd=False)
        return train_sites(task, num_steps, 1, is_weighted=is_weighted)

    return train


@pytest.mark.soak
@pytest.mark.parametrize(("speed", "fast_size"), [(4, 1), (8, 3)])
def test_a_slow_site_is_served_about_as_well_as_at_equal_speeds(losses, speed, fast_size):
    equal, unequal = losses((fast_size, 1), (1, 1)), losses((fast_size, speed), (1, 1))
    by_tokens = losses((fast_size, speed), (1, 1), is_weighted=False)
    assert unequal[1] <= 1.15 * equal[1] < by_tokens[1]


@pytest.mark.soak
def test_a_large_slow_site_loses_only_by_its_fewer_steps(losses):
    """It takes a ninth of the steps instead of half, and is compared with equal speeds at that number of its steps."""
    unequal = losses((1, 8), (3, 1))
    assert unequal[1] < 0.6 * losses((1, 8), (3, 1), is_weighted=False)[1]
    assert unequal[1] < losses((1, 1), (3, 1), num_steps=2 * STEPS // 9)[1]


@pytest.mark.long
@pytest.mark.parametrize(
    "case",
    ["small site 8 times as fast", pytest.param("four sites, smallest 10 times as fast", marks=pytest.mark.soak)],
)
def test_pacing_keeps_the_loss_near_that_of_pooled_training(losses, case):
    from benchmarks.quality.sites import CASES, SitesSimulator, SitesTask, train_pooled

    task = SitesTask(CASES[case], uses_sgd=False)
    pooled = fmean(train_pooled(task, STEPS, 1), [site.size for site in task.sites])
    assert SitesSimulator(task, num_steps=STEPS, seed=1, is_weighted=True, is_paced=True).run() <= 1.15 * pooled


@pytest.mark.soak
def test_equal_sites_are_no_worse_than_with_token_weights(losses):
    assert sum(losses((1, 1), (1, 1))) <= 1.02 * sum(losses((1, 1), (1, 1), is_weighted=False))
