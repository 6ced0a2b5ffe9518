"""A learner's measurements for automatic synchronisation."""

import pytest

from isles.workers.learner.sync.costs import CostMeter


@pytest.mark.parametrize(("shares_cpu", "seconds"), [(False, 4), (True, 14)])
def test_a_cycle_counts_background_work_only_on_a_cpu(shares_cpu, seconds):
    meter = CostMeter([1] * 4, shares_cpu=shares_cpu)
    for sample in (("submit", 1, 0), ("submit", 3, 1), ("encode", 10, 0), ("bytes_up", 5, 0), ("bytes_down", 7, 0)):
        meter.add(*sample)
    assert (meter.report().cycle_seconds, meter.report().cycle_bytes) == (seconds, 28)


def test_the_bytes_of_an_embedding_do_not_stand_for_every_fragment():
    meter = CostMeter([800, 8, 8], shares_cpu=True)
    meter.add("bytes_up", 100)
    assert meter.report().cycle_bytes == 102


def test_one_slow_upload_is_ignored_and_two_are_not():
    meter, reported = CostMeter([1], shares_cpu=True), []
    meter.add("round_trip", 0.5)
    assert meter.report().upload_seconds == 1.5
    for seconds in (2, 60, 60):
        meter.start("upload", 100)
        meter.stop("upload", 100 + seconds)
        reported.append(meter.report().upload_seconds)
    assert reported == [2, 2, 60]


def test_an_outage_is_no_sample():
    meter = CostMeter([1], shares_cpu=True)
    meter.start("upload", 0)
    meter.cancel_all()
    meter.stop("upload", 600)
    assert meter.report().upload_seconds == 0


@pytest.mark.parametrize(("elapsed", "seconds"), [(41, 5), (0.75, 0.75)])
def test_a_catch_up_counts_as_one_update_with_all_of_its_latency(elapsed, seconds):
    meter = CostMeter([1], shares_cpu=True)
    meter.add("round_trip", 0.5)
    meter.start("download", 0)
    meter.stop("download", elapsed, share=0.1)
    assert meter.report().download_seconds == seconds
