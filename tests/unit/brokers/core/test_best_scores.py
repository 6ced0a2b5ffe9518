"""The broker's best scores."""

from isles.proto.messages import SCORES_MAX, ClaimBest, Done, Error, Outscored, Progress


def claim(client, score, metric="min loss"):
    return type(client.ask(ClaimBest(metric=metric, score=score)))


def test_a_repeated_claim_holds_until_it_is_beaten(broker, worker):
    peer = broker.client("worker", "peer", "c1" * 8)
    assert claim(worker, 0.5) is Done
    broker.restart()
    worker.join()
    assert peer.join().best_scores == {"min loss": 0.5}
    assert [claim(peer, 0.5), claim(worker, 0.5)] == [Outscored, Done]
    assert [claim(peer, 0.4), claim(worker, 0.5)] == [Done, Outscored]
    assert worker.ask(Progress()).best_scores == {"min loss": 0.4}


def test_the_metrics_are_bounded(worker):
    assert [claim(worker, 1, f"min {number}") for number in range(SCORES_MAX + 1)] == [Done] * SCORES_MAX + [Error]
    assert claim(worker, 0, "min 0") is Done
