"""Which learners are worth waiting for."""

import pytest

from isles.proto.messages import SyncCosts
from isles.proto.rules.stragglers import RECOVERY_SECONDS, Delay, RunLength, StragglerWatch, find_stragglers, link_delay


def learner(step_seconds=0.1, link_seconds=0.02, **fields):
    return Delay(1 / step_seconds, step_seconds, link_seconds, **fields)


def run_of(num_steps, outer_seconds=0.05):
    return RunLength(num_steps, lambda _: 20, outer_seconds)


FAST, SLOW, FAR = learner(), learner(4.0), learner(link_seconds=6.0)
SHORT, LONG = run_of(300), run_of(100_000)
CASES = {
    "slow steps": ([FAST, SLOW], SHORT, {"b": "steps"}),
    "a slow link": ([FAST, FAST, FAR], SHORT, {"c": "link"}),
    "a slow majority": ([SLOW, SLOW, SLOW, FAST], SHORT, dict.fromkeys("abc", "steps")),
    "only the slowest": ([FAST, learner(0.4), SLOW], SHORT, {"c": "steps"}),
    "a slow worker that would make a single one wait": ([FAST, learner(1.0)], run_of(300, 20.0), {"b": "steps"}),
    "a slow outer that hides the link": ([FAST, FAST, FAR], run_of(300, 20.0), {}),
    "two generations": ([FAST, FAST, learner(0.15), learner(0.15)], run_of(20), {}),
    "slow workers that help": ([FAST, *[learner(0.4)] * 3], SHORT, {}),
    "a slow median that bounds the influence": (
        [FAST, *[learner(0.8)] * 3],
        LONG._replace(is_bounded=True),
        dict.fromkeys("bcd", "steps"),
    ),
    "a far majority that overlaps": ([FAST, FAR, FAR, FAR], run_of(1200), {}),
    "a far majority that waits first": (
        [FAST, FAR, FAR, FAR],
        run_of(1200)._replace(may_wait_first=True),
        dict.fromkeys("bcd", "link"),
    ),
    "a long run": ([FAST, SLOW, FAR], LONG, {}),
    "evenly slow links": ([FAR, learner(link_seconds=4.0), learner(link_seconds=8.0)], SHORT, {}),
    "evenly slow steps": ([SLOW] * 3, run_of(10), {}),
    "a busy host": ([learner(0.002), learner(0.02, 0.4)], SHORT, {}),
    "a newcomer whose link is unknown": ([FAR, FAR, learner(is_measured=False)], SHORT, {}),
    "nothing measured": ([learner(is_measured=False), learner(9.0, is_measured=False)], SHORT, {}),
}


@pytest.mark.parametrize(("delays", "run", "expected"), CASES.values(), ids=CASES)
def test_a_straggler_is_clearly_slower_and_lengthens_the_run(delays, run, expected):
    assert find_stragglers(dict(zip("abcd", delays, strict=False)), run) == expected


def verdicts(step_times):
    """Whether a learner beside a fast one is a straggler, in each second."""
    watch, found = StragglerWatch(), []
    for now, seconds in enumerate(step_times):
        watch.update({"a": FAST, "b": learner(seconds)}, SHORT, now)
        found.append("b" in watch.causes)
    return found


def test_one_slow_report_makes_no_straggler():
    assert not any(verdicts([0.1, 4.0, 0.1] * 5))


def test_a_straggler_that_keeps_up_becomes_a_member_again():
    assert verdicts([4.0] * 2 + [0.1] * 12) == [False, *[True] * (1 + int(RECOVERY_SECONDS)), False, False]


def test_a_learner_at_the_threshold_does_not_flap():
    assert not any(verdicts([1.5] * 30))
    assert all(verdicts(([1.7] * 30 + [1.5] * 30) * 3)[1:])


def test_stragglers_become_members_at_once_when_the_fast_learner_leaves():
    watch = StragglerWatch()
    for now in range(2):
        watch.update({"a": FAST, "b": SLOW, "c": SLOW}, SHORT, now)
    assert watch.causes.keys() == {"b", "c"}
    watch.update({"b": SLOW, "c": SLOW}, SHORT, 2)
    assert watch.causes == {}


@pytest.mark.parametrize(
    ("costs", "seconds"),
    [
        ({"link_seconds": 8.0, "payload_seconds": 1.5}, 8),  # the transfers queued behind other fragments
        ({"link_seconds": 10.0, "payload_seconds": 30.0}, 20),  # one fragment holds the model
        ({}, 20),  # the link is not measured yet
        ({"link_seconds": 0.0, "round_trip_seconds": 6.0}, 6),
        ({"link_seconds": 0.0, "round_trip_seconds": 6.0, "round_trips": 4}, 24),
    ],
)
def test_a_queue_is_no_part_of_a_links_delay(costs, seconds):
    assert link_delay(SyncCosts(upload_seconds=10.0, download_seconds=10.0, **costs)) == seconds
