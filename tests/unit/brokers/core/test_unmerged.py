"""The broker's count of unmerged work, and leases for data sets with their own shard count."""

from isles.proto.messages import Leave, Progress, Rejection, Settle, Shards

NOTHING = ((0, 0), (0, 0))


def joined(broker):
    peer = broker.client("worker", "founder", "c1" * 8)
    peer.join()
    return peer


def totals(client):
    workload = client.ask(Progress(unmerged=NOTHING)).workload
    return workload.tokens_merged, workload.tokens_peers


def test_a_merged_contribution_counts_once_whichever_version_its_learner_holds(broker, worker, outer, offered, merge):
    peer, contribution = joined(broker), offered(1, base=0)
    tokens = contribution.tokens
    report = Progress(unmerged=((0, tokens + 5), (0, 7)))
    worker.ask(report)
    assert totals(peer) == (0, tokens + 12)
    merge(outer, [contribution])
    assert totals(peer) == (tokens, 12)
    worker.ask(report)
    assert totals(peer) == (tokens, 12)
    worker.ask(Progress(unmerged=((1, 5), (0, 7))))
    assert totals(peer) == (tokens, 12)
    worker.ask(Leave())
    assert totals(peer) == (tokens, 0)


def test_a_first_report_is_compared_with_the_stored_rows(broker, worker, outer, offered, merge):
    contribution = offered(1, base=0)
    merge(outer, [contribution])
    worker.ask(Progress(unmerged=((0, contribution.tokens + 5), (0, 0))))
    assert totals(joined(broker)) == (contribution.tokens, 5)


def test_a_rejected_learner_counts_again_after_its_next_merge(broker, worker, outer, offered, merge):
    peer = joined(broker)
    worker.ask(Progress(unmerged=((0, 0), (0, 7))))
    outer.ask(Settle(fragment=0, epoch=1, rejections=(Rejection(id=offered(1, base=0).id, reason="too far"),)))
    assert totals(peer) == (0, 0)
    merge(outer, [offered(2, base=0)])
    assert totals(peer)[1] == 7


def test_an_explicit_shard_count_replaces_the_brokers(worker):
    assert worker.ask(Shards(num_wanted=8, num_shards=3)).shards == {0: 0, 1: 0, 2: 0}
    assert len(worker.ask(Shards(num_wanted=4096, num_shards=2000)).shards) == 2000


def test_the_lowest_cursor_is_reported_once_training_stops(broker, worker):
    peer, idle = joined(broker), Progress(unmerged=NOTHING, is_draining=True)
    worker.ask(Shards(num_wanted=2, num_shards=2))
    worker.ask(Shards(num_wanted=0, num_shards=2, returned={0: 3, 1: 2}))
    assert worker.ask(idle).workload.cursor_min == 0
    peer.ask(idle)
    assert worker.ask(idle).workload.cursor_min == 2
