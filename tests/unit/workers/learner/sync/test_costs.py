"""A learner's measurements for automatic synchronisation."""

import pytest

from isles.workers.learner.sync.costs import CostMeter, RoundTrips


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
    meter.round_trips.add(0.0, 0.5)
    assert meter.report().upload_seconds == 1.5
    for seconds in (2, 60, 60):
        meter.start("upload", 100, num_round_trips=1)
        meter.stop("upload", 100 + seconds)
        reported.append(meter.report().upload_seconds)
    assert reported == [2, 2, 60]


def test_an_outage_is_no_sample():
    meter = CostMeter([1], shares_cpu=True)
    meter.start("upload", 0, num_round_trips=1)
    meter.cancel_all()
    meter.stop("upload", 600)
    assert meter.report().upload_seconds == 0


@pytest.mark.parametrize(("elapsed", "seconds"), [(41, 5), (0.75, 0.75)])
def test_a_catch_up_counts_as_one_update_with_all_of_its_latency(elapsed, seconds):
    meter = CostMeter([1], shares_cpu=True)
    meter.round_trips.add(0.0, 0.5)
    meter.start("download", 0, num_round_trips=2)
    meter.stop("download", elapsed, share=0.1)
    assert meter.report().download_seconds == seconds


def test_the_round_trip_ignores_a_queue_and_follows_a_new_route_within_30_seconds():
    trips, reported = RoundTrips(), []
    for now in range(200):
        route = 0.25 if 100 <= now < 150 else 0.125
        trips.add(now - route - (now % 10) / 8, now)  # one heartbeat in ten meets no queue
        reported.append(trips.seconds)
    assert set(reported[:100]) == set(reported[150:]) == {0.125}
    assert set(reported[130:150]) == {0.25}


def test_a_message_could_have_arrived_as_quickly_as_the_quickest_heartbeat():
    trips = RoundTrips()
    trips.add(0, 1, sent_at=1000)
    trips.add(1, 5, sent_at=1001)
    assert trips.earliest_arrival(1010, now=20) == 11
    assert trips.earliest_arrival(1010, now=10.5) == 10.5
    trips.forget()
    assert (trips.earliest_arrival(7, now=20), trips.seconds) == (20, 1), "another broker has another clock"


@pytest.mark.parametrize(("up", "down"), [(1, 0), (2, 0), (2, 1)])
def test_only_the_round_trips_that_a_transfer_waits_for_are_no_payload(up, down):
    meter = CostMeter([1], shares_cpu=True)
    meter.round_trips.add(0, 0.5)
    for measure, count in (("upload", up), ("download", down)):
        meter.start(measure, 0, num_round_trips=count)
        meter.stop(measure, 3 + 0.5 * count)
    assert (meter.report().round_trips, meter.report().link_seconds) == (up + down, 3)
