"""The activity that `isles up` shows for each process while it starts."""

from isles.ops.processes.activities import START_EVENTS, activities_text, activity_after
from isles.proto.observability.events import EVENTS


def test_every_step_follows_a_registered_event():
    assert EVENTS.keys() >= START_EVENTS


def test_a_reconnection_is_no_start_but_a_restart_is():
    assert activity_after("worker", "broker.joined", "loading the model") == "joining the run"
    assert activity_after("worker", "broker.joined", "") == ""
    assert activity_after("worker", "process.started", "") == "loading libraries"


def test_processes_that_do_the_same_are_listed_together():
    activities = {"evaluator": "waiting", **{f"us-{number}": "loading" for number in range(5)}}
    assert activities_text(activities) == "evaluator waiting; us-0, us-1, us-2, us-3 and 1 more loading"
