"""How refusals are grouped, ended and limited."""

import pytest

from isles.brokers.monitoring.refusals import ALERTS_MAX, CLIENTS_MAX, REASON_MAX, SHOWN_SECONDS, Client, Refusals

WORKER = Client("worker", "us-1", "us")


@pytest.fixture
def refusals():
    return Refusals()


def test_only_a_new_client_or_reason_is_news(refusals):
    assert [refusals.record(WORKER, reason, 1.0) for reason in "aab"] == [True, False, True]
    assert refusals.record(WORKER, "b", 1.0 + SHOWN_SECONDS)


def test_a_role_in_a_region_has_one_alert_with_the_newest_reason(refusals):
    for number in (1, 2):
        refusals.record(Client("worker", f"us-{number}", "us"), f"Reason {number}.", number)
    refusals.record(Client("outer", "", "eu"), "Reason 3.", 3)
    workers, outer = refusals.infos(4)
    assert all(name in workers.text for name in ("us-1", "us-2"))
    assert (workers.subject, workers.remedy, workers.since_unix) == ("us", "Reason 2.", 1)
    assert outer.text == "The broker refused an outer in region eu. Reason 3."


@pytest.mark.parametrize(
    ("refused", "joined", "is_ended"),
    [
        (WORKER, WORKER, True),
        (WORKER, WORKER._replace(name="us-2"), False),
        (WORKER, WORKER._replace(region="eu"), False),
        (WORKER, WORKER._replace(role="relay"), False),
        (WORKER._replace(name=""), WORKER, True),
        (Client("outer", "first", "us"), Client("outer", "second", "us"), True),
        (Client(region="us"), WORKER, True),
        (Client(name="key"), WORKER, True),
        (Client(name="another-key"), WORKER, False),
    ],
)
def test_a_join_ends_only_the_refusals_that_it_answers(refusals, refused, joined, is_ended):
    refusals.record(refused, "Reason.", 0)
    refusals.admit(joined, "key")
    assert (not refusals.infos(0)) == is_ended


def test_clients_alerts_and_reasons_are_limited(refusals):
    clients = [Client("worker", "w", f"region-{number}") for number in range(CLIENTS_MAX + 1)]
    assert [refusals.record(one, "\x1b" * 2000, 0) for one in clients] == [True] * CLIENTS_MAX + [False]
    infos = refusals.infos(0)
    assert len(infos) == ALERTS_MAX
    assert (len(infos[0].remedy), infos[0].text.isprintable()) == (REASON_MAX, True)
    assert refusals.record(clients[-1], "Reason.", SHOWN_SECONDS)


def test_unknown_keys_do_not_hide_a_refused_worker():
    refusals = Refusals()
    for number in range(CLIENTS_MAX):
        refusals.record(Client(name=f"key-{number}"), "Unknown key.", 0)
    assert refusals.record(Client("worker", "tokyo-1", "tokyo"), "Another release.", 0)
    assert any("tokyo-1" in one.text for one in refusals.infos(0))
