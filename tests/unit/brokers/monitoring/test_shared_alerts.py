"""Alerts about a shared store and its standbys."""

from unittest.mock import Mock

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.monitoring.alerts import STANDBY_GRACE_SECONDS, Alerts
from isles.brokers.store.cluster.standbys import Period, StandbyList, count_standbys
from isles.brokers.store.condition import BucketCondition, SharedCondition, Standbys
from isles.brokers.store.errors import StoreUnavailableError
from isles.brokers.store_watch import StoreWatch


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
        ([(0, 97, 102), (99, 99, 104)], (2, 1)),
        ([(0, 50, 55), (10, 99, 104)], (1, 2)),
        ([(0, 50, 55), (10, 99, 104), (60, 99, 104)], (2, 2)),
    ],
    ids=["none", "live", "dead", "restarted-at-once", "one-of-two", "replaced"],
)
def test_standbys_are_expected_if_they_ran_together(periods, expected):
    assert count_standbys([Period(*one) for one in periods], 100) == expected


def test_a_broker_that_waits_for_its_own_old_lease_is_not_a_second_standby():
    run = Mock()
    restarted = StandbyList(run)
    for now, has_seen_run in ((101, False), (103, False), (106, False), (500, True)):
        run.return_value = [(now,)]
        restarted.beat(has_seen_run=has_seen_run)
    promoted, written = Period(0, 104, 104), Period(*map(float, run.call_args.args[2].split()))
    assert count_standbys([promoted, written], 500) == (1, 1)


@pytest.mark.parametrize(("has_worked", "seconds"), [(True, 60), (False, 300)])
def test_a_broker_without_s3_steps_down_if_there_is_a_standby(empty_broker, has_worked, seconds):
    remote = Mock(condition=BucketCondition("ExpiredToken.", has_worked=has_worked), take_survey=lambda: None)
    alone, paired = (
        StoreWatch(Mock(remote=remote), empty_broker.router.state, Mock(return_value=Standbys(num, num)))
        for num in (0, 1)
    )
    alone.poll(seconds, 0)
    paired.poll(seconds - 1, 0)
    with pytest.raises(StoreUnavailableError, match="A standby takes over"):
        paired.poll(seconds, 0)
