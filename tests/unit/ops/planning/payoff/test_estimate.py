"""The time, the verdict and the advice for a fleet."""

import pytest

from isles.ops.planning.capacity.settings import PlanSettings
from isles.ops.planning.payoff.advice import best_change, limit_text
from isles.ops.planning.payoff.answer import answer_lines
from isles.ops.planning.payoff.estimate import estimate
from isles.ops.planning.payoff.fleet import LOOPBACK, Fleet, Link, Member
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import PRIVATE_SITES

NEAR, NARROW, FAR = Link(1, 1, 0.01), Link(0.001, 0.001, 0.01), Link(1, 1, 1.0)


def fleet(steps, *members, num_cores=1, **given):
    settings = PlanSettings(**{"parameters": 10**7, "num_fragments": 16} | given)
    named = [Member(f"w{number}", *one) for number, one in enumerate(members)]
    return Fleet(settings, named, steps, num_cores=num_cores)


def host(step_seconds, link=NEAR):
    return step_seconds, step_seconds, 1, link


def test_a_long_run_on_near_hosts_pays_and_takes_little_more_than_its_share():
    found = estimate(fleet(40_000, *[host(1)] * 4))
    assert (found.verdict, found.alone_seconds) == ("pays", 40_000)
    assert 10_000 < found.seconds < 10_500
    assert 2 < found.speed_up.low < found.speed_up.high < 4


@pytest.mark.parametrize(
    ("steps", "link", "limit", "change"),
    [
        (400, NARROW, "to upload the model", "bandwidth"),
        (2000, NARROW, "to upload the model", "bandwidth"),
        (400, FAR, "its start and end", "round-trip time"),
        (2000, FAR, "mostly for round trips", "round-trip time"),
    ],
)
def test_a_short_run_on_slow_links_loses_and_the_advice_names_their_fault(steps, link, limit, change):
    planned = fleet(steps, *[host(0.03, link)] * 4)
    found = estimate(planned)
    assert limit in limit_text(planned, found)
    assert change in best_change(planned, found).text
    assert answer_lines(planned, found)[2].endswith("Use one machine.")


@pytest.mark.parametrize(("link", "cause"), [(Link(1, 0.002, 0.01), "transfers"), (Link(1, 1, 2.0), "round trips")])
def test_slow_rounds_are_named_with_their_cause(link, cause):
    planned = fleet(3200, *[host(0.2, link)] * 8)
    assert limit_text(planned, estimate(planned)).endswith(f"mostly for {cause}")


def test_workers_that_divide_one_machines_cores_do_not_pay():
    planned = fleet(40_000, *[(0.4, 0.1, 1, LOOPBACK, 0.2)] * 4, num_cores=2)
    found = estimate(planned)
    assert (found.verdict, found.alone_seconds) == ("one machine", 4000)
    assert "share this machine" in limit_text(planned, found)
    assert best_change(planned, found).result.verdict == "pays"


def test_local_workers_that_leave_the_outer_no_core_take_longer():
    few, many = (estimate(fleet(4000, *[(0.2, 0.2, 1, LOOPBACK, 0.2)] * 2, num_cores=cores)) for cores in (2, 8))
    assert few.seconds > 1.1 * many.seconds


def test_unequal_workers_count_by_their_summed_speed_against_the_fastest():
    found = estimate(fleet(70_000, host(2), host(1), host(4)))
    assert (found.fastest.name, found.alone_seconds, found.num_workers) == ("w1", 70_000, 1.75)
    assert found.training_seconds == pytest.approx(40_000)
    assert found.speed_up.high < 1.75


def test_the_rounds_of_a_short_run_do_not_wait_for_a_far_worker():
    near, mixed = (estimate(fleet(1200, *[host(0.1)] * 3, *more)) for more in ([], [host(0.1, NARROW)]))
    assert mixed.stragglers == ["w3"]
    assert mixed.rounds.round_seconds == near.rounds.round_seconds


def test_a_far_worker_that_holds_up_the_end_is_advised_away():
    planned = fleet(4000, *[host(1)] * 3, host(1, Link(0.00002, 0.00002, 0.01)))
    assert best_change(planned, estimate(planned)).text == "3 workers, without w3"


def test_private_data_gets_no_speed_up():
    planned = fleet(4000, *[host(1)] * 2, features=(*AUTOMATIC, PRIVATE_SITES))
    assert "no machine has all of the private data" in answer_lines(planned, estimate(planned))[2]
