"""Runs with `sync.bounded_influence`, against a real broker and outer."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from isles import Budget
from isles.proto.messages import AskHistory

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(num_fragments=1, bounded_influence=True)


@pytest.fixture
def three(cluster):
    with ExitStack() as stack:
        yield [stack.enter_context(cluster.make(f"us-{n}", budget=Budget(tokens=2400))) for n in range(3)]


def test_unequal_learners_finish_the_budget_with_the_documented_loop(cluster, three):
    while not all(one.learner.budget_reached for one in three):
        for one, num_steps in zip(three, (1, 1, 3), strict=True):
            one.train(num_steps)
    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(lambda one: one.learner.load_final_weights(), three))
    status = cluster.status()
    assert status.num_required == 3
    assert 2400 <= status.totals.tokens_merged < sum(one.num_tokens for one in three)


def merge_all(learners):
    while False in [one.learner.flush(0.01) for one in learners]:
        pass


def test_rounds_of_the_last_learner_are_merged_with_shrinking_steps(cluster, three):
    for one in three:
        one.train(4)
    merge_all(three)
    for _ in range(2):
        three[0].train(2)
        merge_all(three)
    *_, before, last = cluster.ask(AskHistory(fragment=0, first=1, num_max=99)).versions
    assert (before.num_participants, last.num_participants) == (1, 1)
    assert last.recipe.fraction == before.recipe.fraction / 2 <= 1 / 6
