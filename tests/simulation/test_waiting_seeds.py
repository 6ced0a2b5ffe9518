"""Learners that wait for their rounds get through every schedule of faults."""

import pytest

from isles.ops.simulation.simulator import Simulator
from isles.ops.simulation.waiting_scenario import is_waiting_seed

SEEDS = [seed for seed in range(100) if is_waiting_seed(seed)]


@pytest.mark.parametrize("seed", [SEEDS[0], *(pytest.param(seed, marks=pytest.mark.long) for seed in SEEDS[1:])])
def test_no_schedule_of_faults_leaves_everyone_waiting(seed):
    simulator = Simulator(seed)
    assert "learners wait for rounds" in str(simulator.scenario)
    assert not simulator.run().fault
    assert simulator.waits.num_waits > 50
