"""Alerts are logged when they fire and resolve, and shown while active."""

from collections.abc import Callable
from typing import Any

import pytest

from isles.brokers.base.events import Log
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.monitoring.alerts import (
    ALONE_CYCLES,
    DISK_FACTOR,
    EXPIRED_IN_A_ROW,
    OTHER_STORE_ALERTS_MAX,
    SHOWN_SECONDS,
    SINGLE_CYCLES,
    WARNINGS_MAX,
    Alerts,
)
from isles.proto.messages import AskStatus, Contribution, Error, Lease, Offer, Progress, Status, Upload, Welcome
from isles.proto.observability.events import EVENTS
from isles.proto.rules.automatic import FIXED_BY, automatic_keys
from isles.proto.run.features import AUTO_GRACE, AUTO_OUTER_STEP
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from support.broker_harness import BrokerHarness, FakeClient

SYNC = SyncSettings(num_fragments=2)
ALL_NAMES = ("a", "b", "c")
DISK = 1 << 40
"""Free bytes of a disk that is far from full."""


class AlertsHarness:
    """An `Alerts` object and the events that it logged, in order."""

    def __init__(self, **settings: Any) -> None:
        self.warnings = Alerts(RoutingSettings(**settings))
        self.logged: list[str] = []
        self.logs: list[Log] = []
        self.version = 0

    def collect(self, logs: list[Log]) -> None:
        self.logs += logs
        self.logged += [log.event for log in logs]
        for log in logs:
            assert set(EVENTS[log.event]) <= set(log.fields)

    def commit(self, *learners: str, training: tuple[str, ...] = ALL_NAMES, sync: SyncSettings = SYNC) -> None:
        self.version += 1
        where = {"fragment": 0, "version": self.version}
        self.collect(self.warnings.record_commit(learners, training, where, sync, float(self.version)))

    def expire(self, learner: str, number: int) -> None:
        self.collect(self.warnings.record_expiry(ContributionId(learner, 0, "aa" * 8, number), 70, 1.0))

    def poll(self, *, disk: int = DISK, stored: int = 0, live: tuple[str, ...] = ALL_NAMES, unix: float = 1.0) -> None:
        self.collect(self.warnings.poll(disk_free_bytes=disk, stored_bytes=stored, live=live, unix=unix))

    @property
    def shown(self) -> list[tuple[str, str]]:
        return [(info.name, info.subject) for info in self.warnings.infos()]


@pytest.fixture
def case() -> AlertsHarness:
    return AlertsHarness()


# -------------------------------------------------------------------------------------------------------------- rounds


def test_the_single_participant_alert_fires_once_and_resolves(case: AlertsHarness) -> None:
    for learners in ("ab", "a", "ac", "b") * SINGLE_CYCLES:
        assert case.logged == []
        case.commit(*learners)
    for learners in ("ab", "b", "ac", "a"):
        case.commit(*learners)
    assert case.logged == ["round.alone"]
    assert case.shown == [("round.alone", "")]
    case.commit("a", "b")
    case.commit("a", "b", "c")
    assert case.logged == ["round.alone", "round.shared"]
    assert case.logs[-1].fields["num_rounds"] == 2 * SINGLE_CYCLES + 2
    assert case.shown == []


@pytest.mark.parametrize("features", [(), tuple(FIXED_BY)])
def test_remedies_name_no_setting_that_ends_automatic_synchronisation(case, features):
    for _ in range(SINGLE_CYCLES * SYNC.num_fragments):
        case.warnings.record_commit(["a"], ALL_NAMES, {"fragment": 0, "version": 1}, SYNC, 1.0, features)
    for number in range(EXPIRED_IN_A_ROW):
        case.warnings.record_expiry(ContributionId("b", 0, "aa" * 8, number), 70, 2.0, features)
    named = [{key for key in automatic_keys(FIXED_BY) if key in one.text} for one in case.warnings.infos()]
    fixed = [{"sync.overlap_steps", "sync.grace_max_seconds"}, {"sync.interval_steps"}]
    assert named == ([set(), set()] if features else fixed)


def test_occasional_single_participant_rounds_are_normal(case):
    for learners in ("a", "b", "ab", "ab") * 50:
        case.commit(*learners)
    assert case.logged == []


def test_a_single_worker_and_a_late_second_one_cause_no_warning(case):
    for _ in range(2 * ALONE_CYCLES * SYNC.num_fragments):
        case.commit("a", training=("a",))
    case.commit("a", training=("a", "b"))
    assert [(log.level, log.event) for log in case.logs] == [("info", "learner.alone"), ("info", "learner.accompanied")]
    for _ in range(ALONE_CYCLES * SYNC.num_fragments):
        case.commit("a", training=("a", "b"))
    assert (case.logs[-1].level, case.logs[-1].event) == ("warning", "learner.alone")


def test_a_lone_learner_raises_no_single_participant_alert(case: AlertsHarness) -> None:
    case.commit("a", training=("a",))
    assert case.logged == []


def test_the_async_preset_raises_no_single_participant_alert(case: AlertsHarness) -> None:
    for number in range(30):
        case.commit(ALL_NAMES[number % 3], sync=SyncSettings(preset="async"))
    assert case.logged == []


@pytest.mark.parametrize("training", [("a",), ALL_NAMES])
def test_a_learner_alone_in_many_cycles_is_reported(case: AlertsHarness, training: tuple[str, ...]) -> None:
    for _ in range(ALONE_CYCLES * SYNC.num_fragments - 1):
        case.commit("a", training=training)
    assert "learner.alone" not in case.logged
    for _ in range(5):
        case.commit("a", training=training)
    assert case.logged.count("learner.alone") == 1
    assert ("learner.alone", "a") in case.shown
    case.commit("a", "b")
    assert case.logged[-1] == "learner.accompanied"
    assert ("learner.alone", "a") not in case.shown


@pytest.mark.parametrize(("live", "cause"), [(("a",), "broker address"), (ALL_NAMES, "too few parts")])
def test_the_address_is_blamed_only_if_no_other_learner_has_joined(case: AlertsHarness, live, cause) -> None:
    for version in range(ALONE_CYCLES * SYNC.num_fragments):
        case.collect(
            case.warnings.record_commit(["a"], ["a"], {"fragment": 0, "version": version}, SYNC, 1.0, (), live)
        )
    [text] = [log.fields["text"] for log in case.logs]
    assert [known for known in ("broker address", "too few parts") if known in text] == [cause]


def test_a_learner_that_was_lost_is_no_longer_said_to_train(case):
    for _ in range(ALONE_CYCLES * SYNC.num_fragments):
        case.commit("a", training=("a", "b"))
    case.commit("a", training=("a",))
    [alert] = [one for one in case.warnings.infos() if one.name == "learner.alone"]
    assert "no other worker trains" in alert.text


def test_learners_that_take_turns_are_not_alone(case: AlertsHarness) -> None:
    for number in range(100):
        case.commit(ALL_NAMES[number % 3])
    assert "learner.alone" not in case.logged


def test_a_deterministic_run_raises_no_isolation_alert(case: AlertsHarness) -> None:
    for _ in range(100):
        case.commit("a", training=("a",), sync=SyncSettings(is_deterministic=True))
    assert case.logged == []


# ------------------------------------------------------------------------------------------------------- contributions


def test_consecutive_expiries_mark_a_learner_stale_until_an_acceptance(case: AlertsHarness) -> None:
    for number in range(EXPIRED_IN_A_ROW - 1):
        case.expire("a", number)
        case.expire("a", number)  # a repeated offer of the same contribution
    assert case.logged == []
    for number in range(10, 20):
        case.expire("a", number)
    assert case.logged == ["learner.outdated"]
    assert case.shown == [("learner.outdated", "a")]
    case.collect(case.warnings.record_acceptance("a"))
    case.collect(case.warnings.record_acceptance("a"))
    assert case.logged == ["learner.outdated", "learner.caught_up"]
    assert case.shown == []


def test_occasional_expiries_raise_no_alert(case: AlertsHarness) -> None:
    for number in range(20):
        case.expire("a", number)
        case.collect(case.warnings.record_acceptance("a"))
    assert case.logged == []


def test_the_stale_alert_ends_when_the_learner_leaves(case: AlertsHarness) -> None:
    for number in range(EXPIRED_IN_A_ROW):
        case.expire("a", number)
    case.poll(live=("b",))
    assert case.shown == []


# ----------------------------------------------------------------------------------------------------------- the store


def test_the_low_disk_alert_fires_once_and_resolves() -> None:
    case = AlertsHarness(disk_free_bytes_min=1000)
    for free in (DISK, DISK_FACTOR * 1000, DISK_FACTOR * 1000 - 1, 10, DISK_FACTOR * 1000 + 1, 3999, DISK, DISK):
        case.poll(disk=free)
    assert case.logged == ["store.filling", "store.relieved"]


def test_the_store_limit_alert_fires_once_and_resolves() -> None:
    case = AlertsHarness(stored_bytes_max=1000)
    for stored in (0, 899, 900, 1000, 899, 901, 860):
        case.poll(stored=stored)
    assert case.logged == ["store.filling"]
    assert case.shown == [("store.filling", "stored")]
    case.poll(stored=849)
    assert case.logged == ["store.filling", "store.relieved"]


def test_a_store_without_limits_raises_no_alert() -> None:
    case = AlertsHarness(disk_free_bytes_min=0)
    case.poll(disk=0, stored=DISK)
    assert case.logged == []


def test_active_alerts_are_bounded(case: AlertsHarness) -> None:
    for learner in range(WARNINGS_MAX + 5):
        for number in range(EXPIRED_IN_A_ROW):
            case.expire(f"us-{learner}", number)
    assert len(case.shown) == WARNINGS_MAX


# ----------------------------------------------------------------------------------------------------- the whole broker


def status_of(client: FakeClient) -> Status:
    answer = client.ask(AskStatus())
    assert isinstance(answer, Status)
    return answer


def test_an_alert_is_shown_in_the_status_and_logged_once(
    broker: BrokerHarness,
    worker: FakeClient,
    outer: FakeClient,
    offered: Callable[..., Contribution],
    merge: Callable[..., object],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("isles.brokers.monitoring.alerts.SINGLE_CYCLES", 0)
    other = broker.client("worker", "eu-1", "e1" * 8)
    other.join()
    for client in (worker, other):
        client.ask(Progress(steps=1, tokens=1))
    merge(outer, [offered(0)])
    [warning] = status_of(worker).warnings
    assert (warning.name, warning.since_unix) == ("round.alone", broker.unix)
    assert "eu-1 also trained" in warning.text
    assert broker.events().count("round.alone") == 1


def test_a_killed_worker_is_not_taken_for_a_slow_one(broker, worker, outer, offered, merge, monkeypatch):
    monkeypatch.setattr("isles.brokers.monitoring.alerts.SINGLE_CYCLES", 0)
    killed = broker.client("worker", "eu-1", "e1" * 8)
    killed.join()
    killed.ask(Progress(steps=1, tokens=1))
    for steps in range(1, 4):
        broker.advance(1.0)
        outer.ask(Lease(fragments=(0, 1)))
        worker.ask(Progress(steps=steps, tokens=steps))
    merge(outer, [offered(0)])
    assert "round.committed" in broker.events()
    assert all(one.is_live for one in status_of(worker).learners)
    assert not status_of(worker).warnings


@pytest.mark.parametrize(("step_seconds", "expected"), [(0.2, ["round.alone"]), (2.0, [])], ids=["similar", "slow"])
class TestRoundsThatFollowTheFastest:
    @pytest.fixture
    def record(self, record):
        return record.model_copy(update={"features": (AUTO_OUTER_STEP, AUTO_GRACE)})

    def test_only_a_learner_whose_step_fits_the_window_is_missed(
        self, broker, worker, offered, commit_of, record, monkeypatch, step_seconds, expected
    ):
        monkeypatch.setattr("isles.brokers.monitoring.alerts.SINGLE_CYCLES", 0)
        other = broker.client("worker", "eu-1", "e1" * 8)
        other.join()
        outer = broker.client("outer", "outer-1", "b1" * 8)
        outer.join()
        outer.ask(Lease(fragments=(0, 1)))
        worker.ask(Progress(steps=1, tokens=1, step_seconds=0.2))
        other.ask(Progress(steps=1, tokens=1, step_seconds=step_seconds))
        commit = commit_of([offered(0)])
        outer.send(Upload(blob=commit.update), b"update")
        outer.ask(commit.changed(recipe=commit.recipe.changed(grace_seconds=1.0, features=record.features)))
        assert "round.committed" in broker.events()
        assert [one.name for one in status_of(worker).warnings] == expected


def test_stale_offers_raise_the_outdated_alert(
    broker: BrokerHarness,
    worker: FakeClient,
    advance: Callable[[int, int], None],
    contribute: Callable[..., Contribution],
) -> None:
    advance(0, 5)
    slow = broker.client("worker", "slow", "51" * 8)
    slow.join()
    for number in range(EXPIRED_IN_A_ROW):
        slow.ask(Offer(contribution=contribute(slow, number, base=0)))
    assert "learner.outdated" in [warning.name for warning in status_of(worker).warnings]


def test_the_status_has_clock_limits_and_store(broker: BrokerHarness, worker: FakeClient, outer: FakeClient) -> None:
    broker.advance(3.0)
    outer.ask(Lease(fragments=(0, 1), num_required=4))
    status = status_of(worker)
    assert status.unix == broker.unix
    assert status.limits == broker.settings.limits
    assert status.num_required == 4
    assert status.store is not None
    assert status.store.stored_bytes == broker.index.stored_bytes()
    assert status.store.disk_free_bytes == broker.blobs.free_bytes()


# ------------------------------------------------------------------------------------------------- two runs of one name


def test_the_store_id_survives_a_restart(broker: BrokerHarness, worker: FakeClient) -> None:
    first = worker.join()
    broker.restart()
    second = worker.join()
    assert isinstance(first, Welcome)
    assert isinstance(second, Welcome)
    assert first.store == second.store


def test_a_client_of_another_store_with_the_same_run_name_is_refused(broker: BrokerHarness, worker: FakeClient) -> None:
    foreign = broker.client("worker", "us-9", "99" * 8)
    answer = foreign.join(run="trial", store="ee" * 16)
    assert isinstance(answer, Error)
    assert answer.code == "run"
    assert "two runs with the name trial" in answer.text
    foreign.join(run="trial", store="ee" * 16)
    assert broker.events().count("run.duplicated") == 1
    assert [warning.name for warning in status_of(worker).warnings] == ["run.duplicated"]
    broker.advance(SHOWN_SECONDS + 1)
    assert status_of(worker).warnings == ()


def test_duplicate_run_alerts_leave_room_for_others(broker: BrokerHarness, worker: FakeClient) -> None:
    for number in range(OTHER_STORE_ALERTS_MAX + 3):
        broker.client("worker", f"us-{number}", f"{number:016x}").join(run="trial", store="ee" * 16)
    assert (
        len(status_of(worker).warnings)
        == broker.events().count("run.duplicated")
        == OTHER_STORE_ALERTS_MAX
        < WARNINGS_MAX
    )


def test_a_client_can_rejoin_its_own_store(broker: BrokerHarness, worker: FakeClient) -> None:
    welcome = worker.join()
    assert isinstance(welcome, Welcome)
    assert isinstance(worker.join(run="trial", store=welcome.store), Welcome)


def test_a_client_with_run_state_is_refused_by_an_empty_store(empty_broker: BrokerHarness) -> None:
    answer = empty_broker.client("worker", "us-9", "99" * 8).join(run="trial", store="ee" * 16)
    assert isinstance(answer, Error)
    assert "empty checkpoint folder" in answer.text
    assert "run.duplicated" not in empty_broker.events()
