"""What a run costs, as its brokers count it."""

import pytest

from isles.brokers.core.learner_registry import ARCHIVE_SECONDS
from isles.brokers.monitoring import bill as bill_module
from isles.brokers.monitoring.recorder import BILL
from isles.ops.monitor.stored_run import view_of_index
from isles.proto.messages import AskStatus, Finish, Leave, Offer, Progress, Timing, Upload
from support.broker_harness import blob_of


def bill_of(broker):
    return broker.client("operator", "x").ask(AskStatus(telemetry_after=(0, 0))).telemetry.bill


def times(broker):
    """Return the time of training, and the workers' time in each region that has any."""
    bill = bill_of(broker)
    return bill.training_seconds, {one.region: one.worker_seconds for one in bill.regions if one.worker_seconds}


def traffic(broker):
    return {one.region: (one.bytes_up, one.bytes_down) for one in bill_of(broker).regions if one.region != "local"}


def joined(broker, name, region, incarnation="aa", role="worker"):
    client = broker.client(role, name, incarnation * 8)
    client.join(region=region)
    return client


def train(broker, seconds, *workers, is_stepping=True):
    """Let workers send a heartbeat after each second. Their steps take a second too."""
    for _ in range(seconds):
        broker.advance(1)
        for one in workers:
            one.steps = getattr(one, "steps", 0) + is_stepping
            one.ask(Progress(steps=one.steps, tokens=one.steps, timing=Timing(trained_seconds=one.steps)))


def test_training_begins_with_the_first_step_and_workers_are_counted_from_their_join(broker, worker):
    train(broker, 5, worker, is_stepping=False)
    assert times(broker) == (0, {"us": 5})
    train(broker, 3, worker)
    late = joined(broker, "eu-1", "eu")
    train(broker, 4, worker, late)
    assert times(broker) == (7, {"us": 12, "eu": 4})
    assert not bill_of(broker).is_partial


@pytest.mark.parametrize("step_seconds", [0.25, 4])
def test_the_first_step_counts_for_its_own_length(broker, worker, step_seconds):
    train(broker, 5, worker, is_stepping=False)
    broker.advance(1)
    worker.ask(Progress(steps=1, tokens=1, timing=Timing(trained_seconds=step_seconds)))
    assert times(broker) == (step_seconds, {"us": 6})


def test_a_worker_is_counted_over_its_restarts_but_not_between_them(broker, worker):
    train(broker, 4, worker)
    broker.advance(5)
    train(broker, 3, joined(broker, "us-1", "us", "b2"))
    assert times(broker) == (7, {"us": 7})


def test_a_stopped_run_costs_nothing_until_it_is_resumed(broker, worker):
    train(broker, 4, worker)
    broker.advance(2)
    broker.now += 86_400
    broker.restart()
    train(broker, 3, joined(broker, "us-1", "us", "b2"))
    assert times(broker) == (7, {"us": 7})


def test_workers_that_train_through_an_outage_of_the_broker_are_counted_for_it(broker, worker):
    peer = joined(broker, "eu-1", "eu")
    train(broker, 4, worker, peer)
    broker.advance(2)
    broker.now += 100
    broker.restart()
    worker.join(region="us")
    peer.join(region="eu")
    train(broker, 1, worker, peer)
    assert times(broker) == (107, {"us": 107, "eu": 107})


def test_a_worker_that_was_cut_off_adds_no_time_that_others_have_covered(broker, worker):
    peer = joined(broker, "eu-1", "eu")
    train(broker, 2, worker, peer)
    train(broker, 30, worker)
    broker.advance(2)
    broker.restart()
    peer.join(region="eu")
    train(broker, 1, peer)
    assert times(broker) == (35, {"us": 32, "eu": 35})


def test_archived_workers_stay_in_the_bill_also_without_a_broker(broker, worker):
    train(broker, 4, worker)
    worker.ask(Leave())
    broker.advance(ARCHIVE_SECONDS + 1)
    broker.advance(2)
    assert not broker.router.state.membership.is_active("us-1")
    assert times(broker) == (4, {"us": 4})
    assert view_of_index(broker.index, "here").status.telemetry.bill == bill_of(broker)


def test_a_worker_that_stays_after_the_end_is_not_counted(broker, worker):
    train(broker, 4, worker)
    joined(broker, "finish", "local", role="operator").ask(Finish())
    for _ in range(30):
        broker.advance(1)
        state = worker.ask(Progress(steps=4, tokens=4, is_draining=True, is_drained=True)).run_state
        if state.final_versions:
            break
    assert state.final_versions
    before = times(broker)
    train(broker, 5, worker)
    assert times(broker) == before


def test_payloads_count_for_the_region_at_the_other_end(broker, worker, outer, offered, payload, contribute):
    blob = offered(0).blob
    worker.fetch(blob)
    relayed = joined(broker, "eu-1", "eu")
    relay = joined(broker, "relay-eu", "eu", role="relay")
    relay.send(Offer(contribution=contribute(relayed, 0)), payload(relayed, 0))
    relay.fetch(blob)
    relay.fetch(blob)
    expected = {"us": (blob.size_bytes, blob.size_bytes), "eu": (len(payload(relayed, 0)), 2 * blob.size_bytes)}
    assert traffic(broker) == expected
    broker.advance(2)
    broker.restart()
    worker.join(region="us")
    worker.fetch(blob)
    assert traffic(broker) == expected | {"us": (blob.size_bytes, 2 * blob.size_bytes)}


def test_an_outer_counts_only_if_it_names_a_region(broker, outer, offered):
    blob = offered(0).blob
    before = bill_of(broker)
    for client in (outer, joined(broker, "evaluator", "local", role="evaluator")):
        client.fetch(blob)
    assert bill_of(broker) == before
    far = joined(broker, "outer-2", "asia", role="outer")
    far.send(Upload(blob=blob_of(b"update")), b"update")
    far.fetch(blob)
    assert traffic(broker)["asia"] == (6, blob.size_bytes)


def test_regions_beyond_the_limit_are_summed(broker, monkeypatch):
    monkeypatch.setattr(bill_module, "BILLED_REGIONS_MAX", 3)
    train(broker, 1, *(joined(broker, f"w{number}", f"r{number}") for number in range(4)))
    assert times(broker) == (1, {"r0": 1, "others": 3})


def test_only_a_run_that_was_stored_without_a_bill_has_a_partial_one(broker):
    broker.restart()
    assert not bill_of(broker).is_partial
    with broker.index.transaction():
        broker.index.delete_telemetry([(BILL, 0)])
    assert view_of_index(broker.index, "here").status.telemetry.bill is None
    for _ in range(2):
        broker.restart()
        assert bill_of(broker).is_partial
