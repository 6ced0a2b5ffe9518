"""The work of all fragments, estimated from samples of single ones."""

import pytest

from isles.proto.rules.work_meter import WorkMeter


@pytest.mark.parametrize("num_lanes", [1, 2, 8])
def test_time_in_a_queue_is_no_work(num_lanes):
    meter = WorkMeter([1] * 24, num_lanes)
    for fragment in range(24):
        meter.add_span(fragment, 0, 1 + fragment // num_lanes)
    assert meter.estimates() == [1] * 24


def test_a_long_task_keeps_the_time_that_no_overtaking_task_took():
    meter = WorkMeter([8, 1, 1])
    for span in ((1, 2, 3), (2, 5, 6), (0, 0, 10)):
        meter.add_span(*span)
    assert meter.estimates() == [8, 1, 1]


def test_unmeasured_fragments_are_estimated_by_size_once_three_are_measured():
    meter, totals = WorkMeter([100] + [1] * 23), []
    for fragment, seconds in enumerate((100, 1, 1)):
        meter.add(fragment, seconds)
        totals.append(sum(meter.estimates()))
    assert totals == [100, 101, 123]


def test_an_unusual_sample_counts_in_full_once_it_is_repeated():
    meter = WorkMeter([1] * 4)
    for fragment, seconds in enumerate((100, 1, 1)):
        meter.add(fragment, seconds)
    assert meter.estimates() == [4, 1, 1, 1]
    meter.add(0, 100)
    assert meter.estimates() == [100, 1, 1, 1]
