"""An epoch covers the data of all sites that the broker waits for."""

from itertools import permutations

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.proto.messages import Done, Leave, RaiseBudget
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import BUDGET_MAX, Budget
from support.broker_harness import BrokerHarness


@pytest.fixture
def start(first_init, initialise):
    """Create a run from a site of this size. Return the broker, and a function that joins and returns the record."""

    def start(size, min_sites=2, **changes):
        broker = BrokerHarness(RoutingSettings(min_sites=min_sites))
        fields = {"epochs": 1.5, "tokens_per_epoch": size, "budget": Budget(tokens=round(1.5 * size))}
        record = first_init.run_record.model_copy(update={"features": (PRIVATE_SITES,), **fields, **changes})
        first_init.__dict__["run_record"] = record
        founder = broker.client("worker", "founder")
        founder.join()
        initialise(founder)
        founder.ask(Leave())

        def join(name, tokens, **own):
            hello = {"manifest_digest": record.manifest_digest, "region": name[:2], **own}
            return broker.client("worker", name).join(tokens_per_epoch=tokens, **hello).run_record

        return broker, join

    return start


@pytest.mark.parametrize("sites", list(permutations([("us", 4000), ("eu", 19), ("ap", 301)])))
def test_the_order_of_the_sites_does_not_change_the_budget(start, sites):
    broker, join = start(sites[0][1], min_sites=3)
    *_, record = (join(*site) for site in sites)
    assert (record.budget.tokens, record.tokens_per_epoch, record.past_budgets) == (6480, 4320, ())
    broker.restart()
    assert join("late", 10_000) == record


def test_a_site_counts_once_and_only_when_it_is_ready_also_after_a_restart(start):
    broker, join = start(100)
    join("us-0", 100)
    broker.restart()
    join("us-0", 100), join("us-1", 100), join("ap-0", 5000, manifest_digest="")
    assert join("eu-0", 20).budget.tokens == 180


def test_a_site_that_declares_only_examples_counts_with_the_mean_length(start):
    _, join = start(100)
    join("us", 100, num_examples=10)
    assert join("eu", 0, num_examples=30).budget.tokens == 600


@pytest.mark.parametrize(
    "changes",
    [{"epochs": None, "tokens_per_epoch": 0}, {"epochs": None}, {"min_sites": 0}, {"min_sites": 1}],
    ids=["stored run", "tokens", "no wait", "one site"],
)
def test_other_runs_keep_their_budget(start, changes):
    _, join = start(100, **changes)
    join("eu", 900)
    assert join("us", 100).budget.tokens == 150


def test_tokens_that_the_operator_gives_during_the_wait_stay(start):
    broker, join = start(100)
    join("us", 100)
    operator = broker.client("operator", "operator")
    operator.join()
    assert isinstance(operator.ask(RaiseBudget(budget=Budget(tokens=200))), Done)
    assert join("eu", 900).budget.tokens == 200


def test_an_absurd_size_leaves_a_valid_record(start):
    broker, join = start(100)
    join("us", 100), join("eu", BUDGET_MAX)
    broker.restart()
    assert join("us", 100).budget.tokens == BUDGET_MAX
