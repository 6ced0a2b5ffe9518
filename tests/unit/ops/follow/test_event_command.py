"""The command of `--on-event`."""

import math

import pytest

from isles.ops.follow.event_command import (
    REPEAT_SECONDS,
    TIMEOUT_SECONDS,
    WAITING_MAX,
    Backlog,
    EventCommand,
    parse_command,
)
from isles.ops.monitor.logs import LogReader
from isles.ops.monitor.view import Finding
from isles.ops.run_dir import RunFolder
from isles.proto.errors import ConfigError
from isles.proto.runtime.clock import ManualClock
from support.wait import until

HANGS_ON_MODELS = ["sh", "-c", 'read -r line; case $line in *model.saved*) sleep 9999;; esac; echo "$line"']


@pytest.fixture
def folder(tmp_path):
    return RunFolder(tmp_path)


def received(folder):
    return LogReader(folder.errors("on-event")).read()


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "cannot run"),
        ("./missing.sh", "cannot run"),
        ("cat 'a", "quotes"),
        ("cat|wc", "no shell"),
        ("cat >>a", "no shell"),
    ],
)
def test_a_command_that_cannot_work_is_refused(text, error):
    with pytest.raises(ConfigError, match=error):
        parse_command(text)


def test_quoted_operators_are_arguments():
    assert parse_command("""sh -c 'cat | wc' "a&b" --url='a&b'""") == ["sh", "-c", "cat | wc", "a&b", "--url=a&b"]


def test_the_end_is_not_sent_if_the_run_was_resumed_during_an_upload(folder):
    events = EventCommand(["cat"], folder, ManualClock())
    events.send_model("/a", 1)
    events.finish(math.inf, lambda: "saved /a" in folder.errors("on-event").read_text(), text="the end")
    assert "the end" not in (output := folder.errors("on-event").read_text())
    assert "run.finished was skipped" in output


def test_events_arrive_unchanged_on_standard_input_and_the_end_comes_last(folder):
    events, text = EventCommand(["cat"], folder, ManualClock()), "$(echo a); 'b' \n" * 10_000
    events.send_model("/a", 1)
    events.send_model("/b", 2)
    events.finish(math.inf, text=text)
    assert [event["text"] for event in received(folder)] == ["saved /a", "saved /b", text]


def test_an_alert_is_sent_again_only_for_a_new_subject_or_after_a_quiet_time(folder):
    events = EventCommand(["cat"], folder, clock := ManualClock())
    for seconds, subjects in [(0, "a"), *[(REPEAT_SECONDS - 1, "a")] * 3, (1, "ab"), (1, "b"), (REPEAT_SECONDS, "a")]:
        clock.advance(seconds)
        events.send_alerts([Finding("learner.silent", "warning", subjects, subjects=tuple(subjects))])
    events.finish(math.inf, text="end")
    assert [event["text"] for event in received(folder)] == ["a", "ab", "a", "end"]


def test_a_restart_from_the_saved_backlog_repeats_no_event_and_loses_none_that_waited(folder):
    saved, alert = [], Finding("learner.silent", "warning", "silent", subjects=("a",))
    first = EventCommand(["cat"], folder, ManualClock(), save=lambda: saved.append(first.backlog.model_dump_json()))
    first.send_alerts([alert])
    first.send_model("/a", 1)
    first.send_model("/b", 2)
    first.poll()
    until(lambda: not first.poll_running(), "the first commands")
    second = EventCommand(["cat"], folder, ManualClock(), Backlog.model_validate_json(saved[-1]))
    second.send_alerts([alert])
    second.finish(math.inf, text="end")
    assert sorted(event["text"] for event in received(folder)) == ["end", "saved /a", "saved /b", "silent"]


def test_a_hung_command_delays_neither_alerts_nor_the_end_of_a_time_limit(folder):
    events = EventCommand(HANGS_ON_MODELS, folder, clock := ManualClock())
    for tokens in range(WAITING_MAX + 1):
        events.send_model("/a", tokens)
    assert "was skipped" in events.poll()[0]
    events.send("alert")
    until(lambda: events.poll() or received(folder), "the alert")
    clock.advance(TIMEOUT_SECONDS["model.saved"])
    assert any("model.saved was killed after 1 h" in failure for failure in events.poll())
    events.finish(clock.now())
    assert [event["event"] for event in received(folder)] == ["alert", "run.finished"]


@pytest.mark.parametrize(("program", "text"), [("false", "failed (exit code 1)"), ("./deleted", "could not start")])
def test_a_failure_is_only_reported(folder, program, text):
    events = EventCommand([program], folder, ManualClock())
    events.send("alert")
    assert text in until(events.poll, "the failure")[0]
