"""The broker's counter of step numbers."""

from itertools import count

import pytest

from isles.proto.messages import AskSteps, Leave

SERIALS = count(1)


@pytest.fixture
def peer(broker, worker):
    client = broker.client("worker", "peer", "c1" * 8)
    client.join()
    return client


def ask(size, **fields):
    return AskSteps(**{"serial": next(SERIALS), "count": size, "lead_max": 100, "end": 1000, **fields})


def block(client, size, **fields):
    granted = client.ask(ask(size, **fields))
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
    assert [block(worker, 10), block(peer, 2)] == [range(10), range(10, 12)]
    worker.ask(Leave(unused_steps=((4, 10),)))
    assert [block(peer, 4) for _ in range(3)] == [range(4, 8), range(8, 10), range(12, 16)]


def test_a_worker_hears_the_rate_of_another_once(worker, peer):
    assert worker.ask(ask(1, rate_share=0.5)).peer_rate_share is None
    assert peer.ask(ask(1, rate_share=0.1)).peer_rate_share == 0.5
    assert peer.ask(ask(1, rate_share=0.1)).peer_rate_share is None
