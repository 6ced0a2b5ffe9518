"""The broker's best scores."""

from isles.proto.messages import SCORES_MAX, ClaimBest, Done, Error, Outscored, Progress


def claim(client, score, number=None, metric="min loss", **fields):
    return type(client.ask(ClaimBest(metric=metric, score=score, number=number, **fields)))


def test_only_a_better_score_of_an_earlier_number_outscores(broker, worker):
    peer = broker.client("worker", "peer", "c1" * 8)
    peer.join()
    assert claim(worker, 0.5, 3) is Done
    assert [claim(peer, 0.6, number) for number in (2, 3, 4, None)] == [Done, Done, Outscored, Done]
    assert claim(peer, 0.5, 4) is Done, "it may have validated the same weights"
    assert worker.ask(Progress()).best_scores == {"min loss": 0.5}


def test_a_score_is_stored_once_its_model_is_saved(broker, worker):
    assert [claim(worker, 0.5, 1), claim(worker, 0.3, 2, is_tentative=True), claim(worker, 0.4, 3)] == [Done] * 3
    broker.restart()
    assert worker.join().best_scores == {"min loss": 0.4}
    assert claim(worker, 0.45, 0) is Outscored


def test_the_metrics_are_bounded(worker):
    answers = [claim(worker, 1, metric=f"min {number}") for number in range(SCORES_MAX + 1)]
    assert answers == [Done] * SCORES_MAX + [Error]
    assert claim(worker, 0, metric="min 0") is Done
