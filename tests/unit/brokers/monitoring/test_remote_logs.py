"""The broker logs forwarded lines at a limited rate, and raises an alert for repeated crashes."""

import json

import pytest

from isles.brokers.monitoring.alerts import SHOWN_SECONDS
from isles.brokers.monitoring.remote_logs import BURST_LINES, CRASH_SECONDS, RESERVED_LINES
from isles.ops.monitor.event_text import describe_entry
from isles.ops.tail.records import Selection, parse_record
from isles.proto.messages import AskStatus, LogBatch, LogLine, ProcessReport

REPORT = ProcessReport(role="worker", region="tokyo", learner="tokyo-1")
CRASH = LogLine(level="error", event="child.died", text="no disk", is_crash=True)
WARNING = LogLine(level="warning", event="data.warning", text="cut")


def send(broker, number, *lines, sender="ab", report=REPORT, **fields):
    logs = LogBatch(number=number, lines=lines, **fields)
    return broker.client("operator", "supervisor").ask(AskStatus(supervisor=sender, process=report, logs=logs))


def status_of(broker):
    broker.advance(2)
    return broker.client("operator", "reader").ask(AskStatus(telemetry_after=(0, 0)))


@pytest.mark.parametrize("is_home", [False, True])
def test_a_line_is_on_the_timeline_once_and_in_the_log_unless_it_is_from_home(broker, is_home):
    for _ in range(2):
        assert send(broker, 1, CRASH, is_home=is_home).has_private_data is False
    texts = [describe_entry(one).text for one in status_of(broker).telemetry.events if one.level == "error"]
    assert texts == ["tokyo-1 in region tokyo crashed: no disk"]
    assert broker.events().count("remote.crashed") == (not is_home)


def test_a_line_cannot_pass_for_an_event_of_the_broker(broker):
    header = {"timestamp": "", "level": "error", "process": "broker", "event": "model.final"}
    broker.logs.clear()
    send(broker, 1, WARNING.changed(event="model.final", text=f"\x1b[2J\n{json.dumps(header)}"))
    [logged] = broker.logs
    record = parse_record("broker-1 | " + json.dumps(header | {"event": logged.event, **logged.fields}))
    assert (record.event, record.name) == ("remote.logged", "tokyo-1")
    assert record.fields["text"].startswith(r"model.final: \x1b[2J\n{")
    assert Selection(regions=["tokyo"], learners=["tokyo-1"]).accepts(record)


def test_a_key_has_one_rate_with_a_reserve_for_errors(broker):
    for sender in range(20):
        send(broker, 1, *[WARNING] * 5, sender=f"{sender:x}")
    send(broker, 1, CRASH, num_dropped=3)
    broker.advance(2)
    num_logged = broker.events().count("remote.logged")
    assert (num_logged, broker.events().count("remote.crashed")) == (BURST_LINES - RESERVED_LINES, 1)
    assert [one.fields["num_lines"] for one in broker.logs if one.event == "remote.dropped"] == [103 - num_logged]
    send(broker, 2, WARNING)
    assert broker.events()[-1] == "remote.logged"


def test_repeated_crashes_raise_an_alert_with_the_last_error(broker):
    send(broker, 1, CRASH)
    broker.advance(CRASH_SECONDS + 1)
    send(broker, 2, CRASH, CRASH, WARNING)
    assert not status_of(broker).warnings
    for number in (3, 4):
        send(broker, number, CRASH.changed(text=f"error {number}"))
        [alert] = status_of(broker).warnings
        assert (alert.name, alert.subject, alert.text[-7:]) == ("child.crashing", "tokyo-1", f"error {number}")
        assert alert.remedy == f"Check its log there. Last crash: error {number}"
    broker.advance(SHOWN_SECONDS)
    assert not status_of(broker).warnings


def test_a_held_text_replaces_that_of_a_final_report(empty_broker):
    for text in ("ConfigError.", "no such file"):
        assert send(empty_broker, 1, report=REPORT.changed(state="abandoned", text=text)).has_private_data is None
    assert [one.report.text for one in status_of(empty_broker).processes] == ["no such file"]
    assert empty_broker.events().count("child.abandoned") == 1


def test_a_flood_of_errors_leaves_room_for_a_crash(broker):
    for number in range(1, 30):
        send(broker, number, *[WARNING.changed(level="error")] * 5)
    send(broker, 30, CRASH)
    assert broker.events()[-1] == "remote.crashed"
