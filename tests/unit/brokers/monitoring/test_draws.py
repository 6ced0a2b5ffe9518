from isles.brokers.monitoring.draws import DrawComparison
from isles.proto.messages import DrawConflict, Draws


def both():
    return {"a", "b"}


def test_the_later_learner_is_refused_at_each_report_and_logged_once():
    comparison = DrawComparison()
    assert comparison.record("a", Draws(batches=(1, 2)), both) == (None, [])
    (first, logs), (second, later_logs) = (comparison.record("b", Draws(batches=(3, 2)), both) for _ in range(2))
    assert first == second == DrawConflict(kind="batches", learner="a")
    assert (len(logs), later_logs) == (1, [])
    assert comparison.record("a", Draws(batches=(1, 2)), both) == (None, [])


def test_a_learner_is_compared_neither_with_its_own_past_nor_with_one_that_has_left():
    comparison = DrawComparison()
    comparison.record("a", Draws(set_order=1), both)
    assert comparison.record("a", Draws(set_order=2), both) == (None, [])
    assert comparison.record("b", Draws(set_order=3), both)[0].kind == "set_order"
    assert comparison.record("b", Draws(set_order=3), lambda: {"b"}) == (None, [])
