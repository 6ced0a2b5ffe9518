"""Alerts about a shared store and its standbys."""

import pytest

from isles.brokers.core.limits import RoutingSettings
from isles.brokers.monitoring.alerts import STANDBY_GRACE_SECONDS, Alerts
from isles.brokers.store.cluster.standbys import Period, count_standbys
from isles.brokers.store.condition import BucketCondition, SharedCondition, Standbys


def record(alerts, unix, outage="", standbys=(0, 0)):
    logs = alerts.record_shared(SharedCondition(BucketCondition(outage), Standbys(*standbys)), unix)
    return [one.event for one in logs]


def test_an_outage_is_logged_once_and_shows_its_latest_cause():
    alerts = Alerts(RoutingSettings())
    assert record(alerts, 1, "TimedOut. Wait.") == ["store.unavailable"]
    assert record(alerts, 2, "ExpiredToken. Renew it.") == []
    assert [(one.text, one.since_unix) for one in alerts.infos()] == [("ExpiredToken. Renew it.", 1)]
    assert record(alerts, 3) == ["store.available"]


def test_a_standby_that_returns_quickly_raises_no_alert():
    alerts = Alerts(RoutingSettings())
    for unix, num_live in ((0, 1), (STANDBY_GRACE_SECONDS - 1, 1), (STANDBY_GRACE_SECONDS, 2), (100, 1)):
        assert record(alerts, unix, standbys=(num_live, 2)) == []
    assert record(alerts, 100 + STANDBY_GRACE_SECONDS, standbys=(1, 2)) == ["standby.lost"]
    assert record(alerts, 200, standbys=(2, 2)) == ["standby.restored"]


@pytest.mark.parametrize(
    ("periods", "expected"),
    [
        ([], (0, 0)),
        ([(0, 99, 104)], (1, 1)),
        ([(0, 50, 55)], (0, 1)),
        ([(0, 97, 102), (99, 99, 104)], (1, 1)),
        ([(0, 50, 55), (10, 99, 104)], (1, 2)),
        ([(0, 50, 55), (10, 99, 104), (60, 99, 104)], (2, 2)),
    ],
    ids=["none", "live", "dead", "restarted-at-once", "one-of-two", "replaced"],
)
def test_standbys_are_expected_if_they_ran_together(periods, expected):
    assert count_standbys([Period(*one) for one in periods], 100) == expected
