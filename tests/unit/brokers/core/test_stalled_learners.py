"""Learners that send heartbeats but take no steps, or compute only NaN."""

import pytest

from isles.brokers.core.membership import FIRST_STEP_SECONDS_MAX
from isles.outer.rounds.quorum import able_learners
from isles.proto.messages import AskStatus, Leave, List, Progress, Shards

HUNG = Progress(steps=5, tokens=50, step_seconds=0.1, unmerged=((0, 50), (0, 50)))
STEPPED = HUNG.changed(steps=6)
IDLE = Progress(is_draining=True, unmerged=((0, 0), (0, 0)))


def send_heartbeats(broker, worker, report, seconds):
    """Repeat one report for this long."""
    for _ in range(int(seconds) // 5 + 1):
        worker.ask(report)
        broker.advance(5.0)


def joined(broker, role="worker"):
    client = broker.client(role, "peer", "c1" * 8)
    client.join()
    return client


def quorum(broker):
    return able_learners(joined(broker, "outer").ask(List(fragment=0)).learners, ())


def alerts(worker):
    return [(one.name, one.subject) for one in worker.ask(AskStatus()).warnings]


@pytest.mark.long
@pytest.mark.parametrize(
    ("report", "limit"),
    [(HUNG, 10), (HUNG.changed(step_seconds=30.0), 300), (Progress(), FIRST_STEP_SECONDS_MAX)],
    ids=["short steps", "long steps", "first step"],
)
def test_a_hung_learner_leaves_the_quorum_until_it_steps(broker, worker, report, limit):
    send_heartbeats(broker, worker, report, limit)
    assert (quorum(broker), alerts(worker)) == ({"us-1"}, [])
    send_heartbeats(broker, worker, report, 5)
    assert (quorum(broker), alerts(worker)) == (set(), [("learner.stalled", "us-1")])
    send_heartbeats(broker, worker, STEPPED, 0)
    assert (quorum(broker), alerts(worker)) == ({"us-1"}, [])
    assert [broker.events().count(name) for name in ("learner.stalled", "learner.resumed")] == [1, 1]


def test_a_long_validation_holds_up_no_round_and_raises_no_alert(broker, worker):
    send_heartbeats(broker, worker, HUNG.changed(is_validating=True), 100)
    assert quorum(broker) == set()
    send_heartbeats(broker, worker, HUNG, 5)
    assert quorum(broker) == {"us-1"}
    assert "learner.stalled" not in broker.events()
    send_heartbeats(broker, worker, HUNG, 10)
    assert alerts(worker) == [("learner.stalled", "us-1")]


def test_a_nan_learner_counts_in_no_round_or_workload_until_it_recovers(broker, worker):
    send_heartbeats(broker, worker, HUNG.changed(is_not_finite=True), 10)
    assert (quorum(broker), alerts(worker)) == (set(), [("learner.not_finite", "us-1")])
    workload = joined(broker).ask(IDLE).workload
    assert (workload.tokens_peers, workload.num_training) == (0, 0)
    send_heartbeats(broker, worker, STEPPED, 0)
    assert (quorum(broker), alerts(worker)) == ({"us-1"}, [])
    assert "learner.recovered" in broker.events()


def read_shard(client, end):
    """Read the only shard up to `end`, and return where it began."""
    first = client.ask(Shards(num_wanted=1, num_shards=1)).shards[0]
    client.ask(Shards(num_wanted=0, returned={0: end}, num_shards=1))
    return first


def test_data_on_which_a_healthy_learner_fails_too_comes_back_only_once(broker, worker, offered):
    offered(0)
    for client in (joined(broker), worker):
        assert read_shard(client, 9) == 0
        client.ask(Leave(untrained={0: (0, 9)}))
    third = broker.client("worker", "third")
    third.join()
    assert read_shard(third, 18) == 9


def test_data_does_not_come_back_once_its_next_pass_was_read(broker, worker):
    peer = joined(broker)
    read_shard(worker, 9)
    read_shard(peer, 18)
    worker.ask(Leave(untrained={0: (0, 9)}))
    assert read_shard(peer, 27) == 18


def test_a_flushing_learner_may_idle(broker, worker):
    send_heartbeats(broker, worker, HUNG.changed(is_draining=True), 100)
    send_heartbeats(broker, worker, HUNG, 0)
    assert "learner.stalled" not in broker.events()


def test_a_network_outage_is_no_stall(broker, worker):
    worker.ask(HUNG)
    broker.advance(30.0)
    send_heartbeats(broker, worker, HUNG, 0)
    assert "learner.stalled" not in broker.events()


def test_a_deterministic_learner_may_wait_for_a_version(broker, worker, record):
    sync = record.sync.model_copy(update={"is_deterministic": True})
    broker.router.state._record = record.model_copy(update={"sync": sync})
    send_heartbeats(broker, worker, HUNG, 100)
    assert quorum(broker) == {"us-1"}


def test_the_alert_ends_when_the_learner_leaves(broker, worker):
    send_heartbeats(broker, worker, HUNG, 15)
    worker.ask(Leave())
    broker.advance(1.0)
    assert not alerts(worker)
    assert "learner.resumed" not in broker.events()


def test_peers_do_not_count_on_its_unmerged_tokens(broker, worker):
    send_heartbeats(broker, worker, HUNG, 15)
    peer = joined(broker)
    workload = peer.ask(IDLE).workload
    assert (workload.tokens_peers, workload.num_training) == (0, 0)
    worker.ask(STEPPED)
    assert peer.ask(IDLE).workload.tokens_peers == 100


def test_it_keeps_its_shards_until_a_peer_has_read_all_others(broker, worker):
    ask = Shards(num_wanted=1, num_shards=2)
    assert worker.ask(ask).shards == {0: 0}
    send_heartbeats(broker, worker, HUNG, 15)
    peer = joined(broker)
    assert peer.ask(ask).shards == {1: 0}
    peer.ask(IDLE)
    assert peer.ask(ask.changed(returned={1: 9})).shards == {0: 0}
    assert not worker.ask(HUNG).has_lost_shards
    assert worker.ask(STEPPED).has_lost_shards


def test_a_newcomer_gets_its_shards_if_none_is_free(broker, worker):
    worker.ask(Shards(num_wanted=broker.settings.num_shards))
    send_heartbeats(broker, worker, HUNG, 15)
    assert joined(broker).ask(Shards(num_wanted=1)).shards == {0: 0}
