"""Following run folders and brokers."""

import json
import threading
from contextlib import contextmanager

import pytest

from isles.brokers.service import serve
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.places import lock_store
from isles.ops.cli import main
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.series import POINTS_MAX, ThinnedSeries, Trends
from isles.ops.monitor.source import RunSource
from isles.ops.monitor.view import Point
from isles.proto.messages import Sample
from isles.proto.observability.logs import SilentLogger
from isles.proto.run.record import Budget
from support.ports import free_address
from support.releases import ARCHIVES, extract
from support.wait import WAIT_SECONDS, until


@pytest.fixture
def released(tmp_path):
    """A run that a release stopped half-way."""
    extract((ARCHIVES / "2d94610.tar.xz").read_bytes(), tmp_path)
    return tmp_path / "run"


@contextmanager
def broker(store, address, **settings):
    stop = threading.Event()
    settings = BrokerSettings(store=store, port=address.control_port, **settings)
    thread = threading.Thread(target=lambda: serve(settings, logger=SilentLogger(), should_stop=stop))
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(WAIT_SECONDS)


def view_with(source, is_there):
    view = source.view

    def advance():
        nonlocal view
        view = source.wait(view.revision, 1)

    until(lambda: is_there(view), "a view", between=advance, details=lambda: view.health)
    return view


@pytest.mark.parametrize("part", ["", "store"])
def test_the_stopped_run_of_a_release_is_shown_and_left_unchanged(released, part, capsys):
    def files():
        return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in released.rglob("*") if path.is_file()}

    before, summary = files(), json.loads((released / "summary.json").read_text())
    assert main.run(["status", str(released / part), "--json"]) == 2
    shown = json.loads(capsys.readouterr().out)
    for key in ("tokens_produced", "tokens_merged", "rounds_committed"):
        assert shown["totals"][key] == summary[key]
    assert shown["validation_loss"] == pytest.approx(summary["val_loss_last"], abs=1e-4)
    assert main.run(["status", str(released / part)]) == 2
    assert "stopped: The run is stopped at" in capsys.readouterr().out
    assert files() == before


def test_a_folder_without_a_run_is_refused(tmp_path, capsys):
    for folder, text in ((tmp_path, "not a run folder"), (tmp_path / "none", "There is no folder")):
        assert main.run(["status", str(folder)]) == 2
        assert text in capsys.readouterr().err


@pytest.mark.slow
def test_a_folder_is_followed_through_stops_and_new_addresses(released):
    first = free_address()
    with RunSource(released) as source:
        stored = source.first(WAIT_SECONDS)
        for count, address in enumerate((first, free_address()), 1):
            with broker(released / "store", address, keys=released / "keys"):
                view = view_with(source, lambda view, count=count: view.is_live and len(view.events) >= count)
                assert (view.totals, view.history.validation_loss) == (stored.totals, stored.history.validation_loss)
            view = view_with(source, lambda view: view.health.verdict == "stopped")
    assert [(one.seq, one.event) for one in view.events] == [(1, "broker.started"), (2, "broker.started")]


@pytest.mark.long
def test_metrics_survive_an_outage_but_not_a_change_of_run(released, tmp_path):
    address = free_address()
    with RunSource(BrokerEndpoint(str(address))) as source:
        with broker(released / "store", address):
            assert (losses := source.first(WAIT_SECONDS).history.validation_loss)
        view = view_with(source, lambda view: view.health.verdict == "unreachable")
        assert (view.is_live, view.history.validation_loss) == (False, losses)
        with broker(tmp_path / "empty", address):
            assert view_with(source, lambda view: view.is_live and not view.run).history.validation_loss == ()


def test_evaluations_are_thinned_evenly_and_keep_both_ends():
    series = ThinnedSeries()
    for at in range(3 * POINTS_MAX):
        series.add(Point(at, at, at))
    assert [one.value for one in series.points] == [*range(0, 3 * POINTS_MAX, 4), 3 * POINTS_MAX - 1]


def test_a_reader_of_the_store_is_not_a_broker(released):
    with lock_store(released / "store"), RunSource(released) as source:
        assert source.first(5).health.verdict == "stopped"


def test_a_partial_first_cycle_is_not_measured():
    samples = [Sample(seq=t, unix=t, seconds=t, rounds=n) for t, n in ((2, 400), (4, 404), (604, 408))]
    assert [Trends(samples[:n], 4).cycle_seconds for n in (2, 3)] == [None, 600]


def test_time_left_follows_a_raised_budget():
    """One round per second. The budget is raised from 100 to 200 rounds after 50."""
    samples = [Sample(seq=t, unix=t, seconds=t, rounds=t, progress=t / (100 if t <= 50 else 200)) for t in range(1, 61)]
    assert Trends(samples[:1], 1).seconds_left(0.01, Budget(rounds=100)) is None
    assert Trends(samples[:50], 1).seconds_left(0.5, Budget(rounds=100)) == pytest.approx(50)
    assert Trends(samples, 1).seconds_left(0.3, Budget(rounds=200)) == pytest.approx(140)


def test_the_burst_of_merges_after_an_outage_does_not_shorten_the_time_left():
    def sample(at):
        """Train 1 token a second until an outage of 90 s, and then 2."""
        tokens = at + 90 * (at > 102) + max(0, at - 100)
        return Sample(seq=at, unix=at + 90 * (at > 100), seconds=at, rounds=at, tokens_merged=tokens)

    samples = [sample(at) for at in range(1, 200)]
    left = [round(Trends(samples[:end], 1).seconds_left(0.5, Budget(tokens=1000))) for end in range(100, 200)]
    assert left == [500] * 13 + [250] * 87
    assert Trends(samples, 1).history({}).outages == (Point(191, 102, 90),)


def paused_run(pauses, *, backlog_seconds, seconds=400):
    """Train 1 token a second, with a round in each 2 s. In a pause, the workers go on for `backlog_seconds`."""
    samples, trained, merged, rounds = [], 0, 0, 0
    for at in range(2, seconds, 2):
        waited = max((at - begin for begin in pauses if begin < at <= begin + 26), default=0)
        trained += 2 * (waited <= backlog_seconds)
        if not waited:
            merged, rounds = min(trained, merged + 14), rounds + 1
        samples.append(Sample(seq=at, unix=at, seconds=at, rounds=rounds, tokens_merged=merged))
    return samples


@pytest.mark.parametrize("backlog_seconds", [0, 26])
def test_a_pause_of_the_outer_is_marked_and_does_not_change_the_time_left(backlog_seconds):
    samples = paused_run([100], backlog_seconds=backlog_seconds)
    left = {round(Trends(samples[:end], 1).seconds_left(0.5, Budget(tokens=1000))) for end in range(40, len(samples))}
    assert left == {500}
    assert Trends(samples, 1).history({}).pauses == (Point(100, 100, 26),)


def test_pauses_that_keep_recurring_count_in_the_time_left():
    samples = paused_run(range(52, 400, 52), backlog_seconds=0)
    assert Trends(samples, 1).seconds_left(0.5, Budget(tokens=1000)) == pytest.approx(1000)


def test_a_longer_interval_is_no_pause():
    samples = [Sample(seq=t, unix=t, seconds=t, rounds=min(t, 20 + t // 40)) for t in range(1, 200)]
    assert not any(Trends(samples[:end], 1).history({}).pauses for end in range(1, len(samples)))


def test_a_broker_that_has_never_answered_is_awaited_before_it_is_unreachable(monkeypatch):
    monkeypatch.setattr("isles.ops.monitor.source.UNREACHABLE_SECONDS", 0.0)
    monkeypatch.setattr("isles.ops.monitor.source.POLL_SECONDS", 0.01)
    with RunSource(BrokerEndpoint(str(free_address()))) as source:
        assert view_with(source, lambda view: view.revision).health.verdict == "waiting"
        monkeypatch.setattr("isles.ops.monitor.source.START_SECONDS", 0.0)
        view_with(source, lambda view: view.health.verdict == "unreachable")
