"""Learners that wait for their rounds get through every schedule of faults."""

import pytest

from isles.brokers.routing import router
from isles.brokers.routing.fleet import review_fleet
from isles.ops.simulation.mixed_scenario import is_mixed_seed
from isles.ops.simulation.simulator import Simulator
from isles.ops.simulation.waiting_scenario import is_waiting_seed
from isles.workers.learner.sync.joint_submission import JointSubmission

SEEDS = [seed for seed in range(100) if is_waiting_seed(seed)]
CI_SEEDS = SEEDS[1:2]
BLOCKING_SEEDS = (227, 455)
"""These have blocked a learner. A change of the protocol changes their histories, so the test then tries others."""


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [pytest.param(one, marks=() if one in CI_SEEDS else pytest.mark.soak) for one in SEEDS]
)
def test_no_schedule_of_faults_leaves_everyone_waiting(seed, monkeypatch):
    due, modes = JointSubmission.due, []

    def watch(*arguments, **options):  # a far straggler submits jointly in any mode
        modes.append(simulator.machine.broker.router.state.membership.plan.mode)
        return due(*arguments, **options)

    monkeypatch.setattr(JointSubmission, "due", watch)
    simulator = Simulator(seed)
    assert "learners wait for rounds" in str(simulator.scenario)
    assert not simulator.run().fault
    assert simulator.waits.num_waits > 50
    assert (modes.count("wait_first") > 50) == (seed % 3 == 0)


@pytest.mark.long
def test_the_work_of_slow_and_half_connected_learners_is_merged_exactly_once(monkeypatch):
    events = set()

    def review(state):
        logs = review_fleet(state)
        events.update(log.event for log in logs)
        return logs

    monkeypatch.setattr(router, "review_fleet", review)
    wanted = {"learner.straggling", "learner.blocked", "learner.unblocked"}
    for seed in (*BLOCKING_SEEDS, *range(500)):  # not every history blocks a learner for long enough
        if is_waiting_seed(seed) and is_mixed_seed(seed) and not events >= wanted:
            events.clear()
            assert not Simulator(seed).run().fault
    assert events >= wanted
