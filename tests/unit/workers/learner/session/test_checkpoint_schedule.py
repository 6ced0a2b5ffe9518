"""When a learner captures checkpoints, on a manual clock."""

from unittest.mock import Mock

import pytest

from isles.proto.errors import ConfigError
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.session.checkpoint_schedule import CheckpointSchedule


def make_schedule(capture):
    clock, writer = ManualClock(), Mock(is_busy=False)
    schedule = CheckpointSchedule(writer, lambda _: capture(clock), 10.0, clock)
    schedule.start()

    def writes_after(seconds):
        clock.advance(seconds)
        schedule.write_if_due()
        return writer.start.call_count

    return schedule, writer, writes_after


@pytest.mark.parametrize(("capture_seconds", "interval"), [(0.0, 10.0), (0.5, 50.0)])
def test_the_interval_keeps_capturing_under_one_percent_of_the_time(capture_seconds, interval):
    def capture(clock):
        clock.advance(capture_seconds)
        return "checkpoint"

    _, _, writes_after = make_schedule(capture)
    assert [writes_after(seconds) for seconds in (9.0, 1.0, interval - 1, 1.0)] == [0, 1, 1, 2]


def test_a_checkpoint_stays_due_while_the_writer_is_busy_or_the_capture_fails():
    schedule, writer, writes_after = make_schedule(Mock(side_effect=[None, "checkpoint"]))
    schedule.has_unsaved_steps = writer.is_busy = True
    assert writes_after(10.0) == 0
    writer.is_busy = False
    assert (writes_after(0.0), schedule.has_unsaved_steps) == (0, True)
    assert (writes_after(0.0), schedule.has_unsaved_steps) == (1, False)


def test_only_the_last_checkpoint_returns_its_error_instead_of_raising_it():
    error = ConfigError("unstorable")
    schedule, _, writes_after = make_schedule(Mock(side_effect=error))
    assert schedule.try_write()
    assert schedule.write_last() is error
    with pytest.raises(ConfigError):
        writes_after(10.0)
