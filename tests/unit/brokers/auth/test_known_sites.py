"""The worker keys say which sites a run with private data waits for, and which its model must have."""

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.proto.messages import AskStatus, Lease, Leave, List, Offer, PrivacyReport, ProcessReport, Upload
from isles.proto.run.features import PRIVATE_SITES
from support.broker_harness import blob_of


@pytest.fixture
def settings(request):
    return RoutingSettings(spare_keys="other, service", **getattr(request, "param", {}))


@pytest.fixture
def operator(join_as, first_init, initialise):
    first_init.__dict__["run_record"] = first_init.run_record.model_copy(update={"features": (PRIVATE_SITES,)})
    initialise(client := join_as("a", "operator", "founder"))
    return client


@pytest.fixture
def join(operator, join_as, first_init):
    digest = first_init.run_record.manifest_digest
    return lambda letter, **fields: join_as(letter, "worker", f"{letter}-0", manifest_digest=digest, **fields)


@pytest.fixture
def merge(join_as, contribute, payload, commit_of):
    def run(*workers):
        outer = join_as("o", "outer", "outer-1")
        outer.ask(Lease(fragments=(0, 1)))
        for worker in workers:
            worker.send(Offer(contribution=contribute(worker, 1)), payload(worker, 1))
        outer.send(Upload(blob=blob_of(b"update")), b"update")
        outer.ask(commit_of(outer.ask(List(fragment=0)).pending))

    return run


def sites(operator):
    status = operator.ask(AskStatus())
    return status.sites_awaited, status.sites_missing


def test_the_start_waits_for_every_key_that_is_not_spare(operator, join):
    join("u")
    assert sites(operator) == (1, ("eu-1",))
    join("s")
    assert sites(operator) == (1, ("eu-1",))
    join("e")
    assert operator.ask(AskStatus()).sites_awaited == 0


def test_a_revoked_site_is_neither_awaited_nor_missed(operator, join, merge, empty_broker, allow):
    join("u")
    empty_broker.set_allow_list(allow("uoa"))
    merge(join("u"))
    assert (sites(operator), operator.ask(AskStatus()).sites_needed) == ((0, ()), ("us-1",))


@pytest.mark.parametrize("settings", [{"min_sites": 1}], indirect=True)
def test_a_site_is_missing_until_it_has_merged_work_or_no_privacy_budget(operator, join, merge, empty_broker):
    merge(join("u"))
    empty_broker.restart()
    assert sites(operator) == (0, ("eu-1",))
    budget = PrivacyReport(ledger="ab" * 8, steps=5, epsilon=1.0, delta=1e-5)
    join("e", privacy=budget)
    assert sites(operator) == (0, ("eu-1",))
    join("e", privacy=budget.changed(is_spent=True))
    assert (sites(operator), operator.ask(AskStatus()).sites_needed) == ((0, ()), ("us-1",))


@pytest.mark.parametrize(("state", "missing"), [("abandoned", ("eu-1",)), ("stopped", ())])
def test_a_site_that_was_given_up_is_missing_until_it_returns(operator, join, merge, empty_broker, state, missing):
    workers = join("u"), join("e")
    merge(*workers)
    workers[1].ask(Leave())
    report = ProcessReport(role="worker", learner="e-0", state=state)
    workers[1].ask(AskStatus(supervisor="ab" * 8, process=report))
    empty_broker.advance(empty_broker.settings.flush_seconds)
    assert sites(operator) == (0, missing)
    join("e")
    assert sites(operator) == (0, ())
