"""The sentences of the timeline."""

import pytest

from isles.ops.monitor.event_text import describe_entry
from isles.proto.messages import TimelineEntry


@pytest.mark.parametrize(
    ("event", "fields", "text"),
    [
        ("client.joined", {"role": "outer", "id": "outer"}, "The outer joined."),
        ("client.left", {"role": "worker", "id": "worker-us-1"}, "worker-us-1 left."),
        ("client.joined", {"role": "worker", "id": "us-0"}, "Worker us-0 joined."),
        ("client.joined", {"role": "outer", "id": "outermost"}, "Outer outermost joined."),
        ("outer.fenced", {"outer": "outer", "fragment": 1}, "The outer no longer holds fragment 1."),
        ("relay.returned", {"relay": "relay-us"}, "relay-us is back."),
    ],
)
def test_a_name_does_not_repeat_its_role(event, fields, text):
    assert describe_entry(TimelineEntry(seq=1, unix=1.0, level="info", event=event, fields=fields)).text == text


def test_the_start_does_not_show_the_runs_id_which_may_differ_from_its_name():
    fields = {"learner": "us-0", "run": "main"}
    entry = TimelineEntry(seq=1, unix=1.0, level="info", event="run.initialised", fields=fields)
    assert describe_entry(entry).text == "us-0 created the run."
