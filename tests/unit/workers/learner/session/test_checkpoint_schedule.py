"""When a learner captures checkpoints, on a manual clock."""

from unittest.mock import Mock

import pytest

from isles.proto.errors import ConfigError
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.session.checkpoint_schedule import CheckpointSchedule


def make_schedule(capture, num_bytes=1, may_wait=lambda: True):
    clock, writer = ManualClock(), Mock(is_busy=False, num_bytes=lambda _: num_bytes)
    schedule = CheckpointSchedule(writer, lambda _: capture(clock), 10.0, clock, may_wait, lambda: "counters")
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


@pytest.mark.parametrize(("num_bytes", "per_hour"), [(10e6, 360), (300e6, 35)])
def test_checkpoints_take_at_most_three_megabytes_a_second_and_counters_fill_the_gaps(num_bytes, per_hour):
    capture = Mock(return_value=Mock(shard_files=()))
    _, writer, writes_after = make_schedule(capture, num_bytes)
    for second in range(1, 3601):
        assert writes_after(1.0) * num_bytes <= 3e6 * second
    assert writer.start.call_count == per_hour
    assert capture.call_count <= per_hour + 1
    assert writer.start_counters.call_count == pytest.approx(360 - per_hour, abs=1)


def test_a_large_checkpoint_comes_after_two_minutes_and_then_slows_down_to_that_rate():
    _, _, writes_after = make_schedule(lambda _: Mock(shard_files=()), 16e9)
    counts = [0, *(writes_after(60.0) for _ in range(24 * 60))]
    minutes = [minute for minute in range(1, len(counts)) if counts[minute] > counts[minute - 1]]
    assert minutes == [2, 4, 8, 16, 32, 64, *range(128, len(counts), 89)]


def test_a_first_checkpoint_that_the_ranks_have_begun_to_write_is_kept():
    _, _, writes_after = make_schedule(lambda _: Mock(shard_files=["rank0"]), 10e9)
    assert [writes_after(10.0) for _ in range(3)] == [1, 1, 1]


def test_an_outage_restores_the_short_interval_and_its_end_abandons_no_capture():
    checkpoint, may_wait = Mock(shard_files=()), Mock(return_value=True)
    _, _, writes_after = make_schedule(Mock(side_effect=[*[checkpoint] * 3, None, checkpoint]), 10e9, may_wait)
    assert [writes_after(10.0) for _ in range(2)] == [0, 0]
    may_wait.return_value = False
    assert [writes_after(10.0) for _ in range(3)] == [1, 2, 2]
    may_wait.return_value = True
    assert [writes_after(seconds) for seconds in (0.0, 10.0)] == [3, 3]


def test_only_the_last_checkpoint_returns_its_error_instead_of_raising_it():
    error = ConfigError("unstorable")
    schedule, _, writes_after = make_schedule(Mock(side_effect=error))
    assert schedule.try_write()
    assert schedule.write_last() is error
    with pytest.raises(ConfigError):
        writes_after(10.0)
