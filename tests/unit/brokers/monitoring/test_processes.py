"""What the broker keeps of supervisors' reports and of an evaluator's news."""

import pytest

from isles.brokers.monitoring.processes import ABSENT_SECONDS, TAKEOVER_SECONDS, Processes
from isles.proto.messages import PROCESSES_MAX, AskHeads, AskStatus, ProcessReport, SavedModel
from support.broker_harness import BrokerHarness

FAILED = ProcessReport(role="worker", region="us", state="abandoned", code=2, text="no such file")


def status_of(broker):
    return broker.client("operator", "reader").ask(AskStatus(telemetry_after=(0, 0)))


def test_a_failure_before_the_run_exists_is_logged_once_and_survives_a_restart():
    broker = BrokerHarness()
    for report in (FAILED.changed(state="running"), FAILED, FAILED, FAILED.changed(state="running")):
        broker.client("operator", "supervisor").ask(AskStatus(supervisor="ab", process=report))
    assert broker.events().count("child.abandoned") == 1
    broker.restart()
    assert [one.report for one in status_of(broker).processes] == [FAILED]


@pytest.mark.long
def test_one_key_cannot_crowd_out_the_failures_of_another():
    index = BrokerHarness().index
    with index.transaction():
        processes = Processes(index)
        processes.record("honest", "ab" * 8, FAILED, 0.0)
        for number in range(PROCESSES_MAX):
            processes.record("noisy", f"{number:x}", FAILED.changed(text=""), 1.0)
    assert len(processes.infos()) == PROCESSES_MAX
    assert processes.infos()[0].report == FAILED


def test_a_supervisor_that_returns_to_its_relay_stays_one_process():
    index = BrokerHarness().index
    with index.transaction():
        processes = Processes(index)
        processes.record("tokyo", "ab", FAILED.changed(state="running"), 0.0)
        processes.record("tokyo.relay", "ab", FAILED, 60.0)
    assert [(one.report, one.started_unix) for one in processes.infos()] == [(FAILED, 0.0)]


def test_only_an_evaluator_announces_models_and_a_repeated_request_counts_once():
    broker = BrokerHarness()
    for role in ("worker", "evaluator"):
        client = broker.client(role, role)
        client.join()
        for _ in range(2):
            client.ask(AskHeads(saved=(SavedModel(path=role, tokens=5, round=1),), finished_round=1))
    broker.advance(0.1)
    news = [one for one in status_of(broker).telemetry.events if one.event.startswith("evaluator.")]
    assert [one.fields for one in news] == [{"path": "evaluator", "tokens": 5, "round": 1}, {"round": 1}]


@pytest.mark.long
def test_an_outer_that_was_given_up_fails_the_run_until_another_starts():
    broker, outer = BrokerHarness(), ProcessReport(role="outer", state="abandoned", text="too little memory")
    client = broker.client("operator", "supervisor")
    assert client.ask(AskStatus(supervisor="ab", process=outer)).outer_failure is None
    broker.advance(TAKEOVER_SECONDS)
    assert client.ask(AskStatus(supervisor="cd", process=FAILED)).outer_failure.report == outer
    status = status_of(broker)
    assert (status.outer_failure.report, [one.report for one in status.processes]) == (outer, [FAILED])
    client.ask(AskStatus(supervisor="ef", process=outer.changed(state="running")))
    broker.advance(ABSENT_SECONDS)
    assert status_of(broker).outer_failure is None  # without a run, it has nothing to lease
