"""The broker's counter of step numbers."""

import json
from itertools import count

import pytest

from isles.brokers.core.step_counter import STEP_COUNTER
from isles.proto.messages import AskSteps, Leave, Progress, StepsUsed

SERIALS = count(1)


@pytest.fixture
def peer(broker, worker):
    client = broker.client("worker", "peer", "c1" * 8)
    client.join()
    return client


def ask(size, **fields):
    serial = next(SERIALS)
    used = StepsUsed(serial=serial - 1)
    return AskSteps(**{"serial": serial, "count": size, "lead_max": 100, "end": 1000, "used": used, **fields})


def block(client, size, **fields):
    granted = client.ask(ask(size, **fields))
    return range(granted.first, granted.end)


def begin(client, size, at):
    """Take a block, and report a pass in it."""
    granted = client.ask(request := ask(size))
    client.ask(Progress(steps_used=StepsUsed(serial=request.serial, last=at, first=at + 1, end=granted.end)))
    return range(granted.first, granted.end)


def test_each_number_goes_to_one_worker(worker, peer):
    assert [block(worker, 2), block(peer, 5), block(worker, 3)] == [range(2), range(2, 7), range(7, 10)]


def test_a_retransmitted_request_gets_the_same_block(worker, peer):
    request = ask(4)
    first = worker.ask(request)
    assert block(peer, 4) == range(4, 8)
    again = worker.ask(request)
    assert (again.first, again.end) == (first.first, first.end) == (0, 4)


def test_a_block_ends_with_a_whole_accumulation(worker, peer):
    assert [block(worker, 1), block(peer, 4, multiple=4)] == [range(1), range(1, 8)]


def test_accumulations_count_from_the_start_of_each_epoch(worker):
    blocks = [block(worker, 1, multiple=4, period=10) for _ in range(4)]
    assert blocks == [range(4), range(4, 8), range(8, 10), range(10, 14)]


@pytest.mark.parametrize("has_left", [True, False])
def test_the_numbers_in_a_loaders_queue_are_given_out_again(broker, worker, peer, has_left):
    assert [block(worker, 4), block(peer, 2)] == [range(4), range(4, 6)]
    worker.ask(request := ask(4))
    worker.ask(Progress(steps_used=StepsUsed(serial=request.serial, last=2, first=7, end=10, ahead=((3, 4), (6, 7)))))
    if has_left:
        worker.ask(Leave())
    else:
        broker.client("worker", worker.id, "d1" * 8).join()
    assert [block(peer, 4) for _ in range(2)] == [range(2 + has_left, 4), range(6, 10)]


@pytest.mark.parametrize(("given", "origin"), [(50, 44), (59, 49)])
def test_a_run_of_release_0_14_goes_on_within_its_unfinished_epoch(broker, worker, given, origin):
    with broker.index.transaction():
        broker.index.put_value(STEP_COUNTER, b'{"next":%d,"returned":[[4,10]]}' % given)
    first, second = (worker.ask(ask(1, done=42, period=10)) for _ in range(2))
    assert (first.first, first.origin, second.first, second.origin) == (origin, origin, origin + 1, origin)


def test_the_numbers_run_out_at_the_end(worker, peer):
    assert block(worker, 8, end=5) == range(5)
    assert not block(peer, 8, end=5)
    assert block(peer, 8, end=10) == range(5, 10), "a raised budget"


def test_the_counter_catches_up_with_work_from_an_outage(worker):
    block(worker, 4)
    assert block(worker, 4, done=300) == range(300, 304)


def test_the_counter_goes_back_after_lost_work(worker):
    block(worker, 90)
    assert block(worker, 20, done=0) == range(90, 110), "blocks in progress are no lost work"
    assert block(worker, 4, done=5) == range(5, 9)


def test_the_unused_numbers_of_a_departed_worker_come_first(worker, peer):
    assert [begin(worker, 10, at=3), block(peer, 2)] == [range(10), range(10, 12)]
    worker.ask(Leave())
    assert [block(peer, 4) for _ in range(3)] == [range(4, 8), range(8, 10), range(12, 16)]


def test_a_restarted_worker_goes_on_with_the_pass_in_which_it_died(broker, worker):
    begin(worker, 10, at=3)
    again = broker.client("worker", worker.id, "d1" * 8)
    again.join()
    assert block(again, 4) == range(3, 7)


def test_the_numbers_of_an_expired_worker_come_next(broker, worker, peer):
    begin(worker, 10, at=3)
    blocks = []
    for _ in range(2):
        peer.ask(Progress())
        broker.advance(broker.settings.learner_lease_seconds * 0.6)
    for _ in range(2):
        blocks.append(block(peer, 4))
        broker.advance(4 * broker.settings.heartbeat_seconds)
    assert blocks == [range(10, 14), range(3, 7)], "it has a moment to return, as after a pause of the broker"


@pytest.mark.parametrize("is_restarted", [False, True])
def test_after_an_outage_each_number_still_goes_to_one_worker(broker, worker, peer, is_restarted):
    seen, reports = [], []
    for client in (worker, peer):
        seen += block(client, 8)
    for client, num_stripes in ((worker, 2), (peer, 5)):
        granted = client.ask(request := ask(8))
        seen += range(granted.first, granted.end)
        seen += [one for number in range(num_stripes) for one in range(*granted.lane.stripe(number))]
        reports.append(StepsUsed(serial=request.serial, lane=granted.lane, num_stripes=num_stripes))
    if is_restarted:
        broker.restart()
    else:
        broker.advance(4 * broker.settings.heartbeat_seconds)
    for client, used in zip((worker, peer), reports, strict=True):  # the peer returns late
        client.join()
        block(client, 8, used=used, lead_max=1000)  # requested in the outage, and therefore dropped
        seen += block(client, 8, used=used, lead_max=1000)
        seen += [one for _ in range(8) for one in block(client, 8, lead_max=1000)]
    assert sorted(seen) == list(range(len(seen)))


def test_a_counter_of_release_0_14_goes_on(broker, worker):
    with broker.index.transaction():
        stored = b'{"next":40,"returned":[[4,10]],"num_rollbacks":0,"rate_share":0.5,"rate_source":"c1"}'
        broker.index.put_value(STEP_COUNTER, stored)
    assert [block(worker, 8, done=30) for _ in range(2)] == [range(4, 10), range(40, 48)]


def test_a_worker_hears_which_epochs_have_ended_by_requests_and_heartbeats(broker, worker, peer):
    assert worker.ask(ask(4)).epochs_ended == 0
    worker.ask(request := ask(4, used=StepsUsed(epochs_ended=2), epoch=5))
    assert peer.ask(ask(4, epoch=5)).epochs_ended == 2
    worker.ask(Progress(steps_used=StepsUsed(serial=request.serial, epochs_ended=3)))
    assert peer.ask(ask(4, epoch=5)).epochs_ended == 3


def test_a_counter_of_whole_epochs_goes_on_at_the_runs_work_and_its_first_unfinished_epoch(broker, worker):
    lane = {"first": 9, "end": 12, "width": 1, "period": 2}
    holders = {
        name: {"incarnation": "e1" * 8, "used": {"serial": 3}, "serial": 4, "block": [epoch, epoch + 1], "lane": lane}
        for name, epoch in (("a", 4), ("b", 5))
    }
    stored = {"next": 6, "origin": 0, "epoch_steps": 10, "holders": holders}
    with broker.index.transaction():
        broker.index.put_value(STEP_COUNTER, json.dumps(stored).encode())
    granted = worker.ask(ask(200, done=5200, epoch=5, period=1000, end=12_000))
    assert (granted.first, granted.end, granted.epochs_ended) == (5200, 5400, 4)


def test_a_worker_hears_the_rate_of_another_once(worker, peer):
    assert worker.ask(ask(1, rate_share=0.5)).peer_rate_share is None
    assert peer.ask(ask(1, rate_share=0.1)).peer_rate_share == 0.5
    assert peer.ask(ask(1, rate_share=0.1)).peer_rate_share is None
