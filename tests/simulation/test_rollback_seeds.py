"""The invariants hold across rollbacks, and catch a learner that ignores one."""

import pytest

from isles.ops.simulation.simulator import Simulator
from isles.workers.learner.sync.state_machine import SyncStateMachine

SEED = 255
WITH_UNDO = 10


@pytest.mark.long
def test_a_run_is_rolled_back_and_forth_among_other_faults():
    simulator = Simulator(WITH_UNDO)
    assert "rollback" in str(simulator.scenario)
    assert not simulator.run().fault
    rollbacks = simulator.invariants.rollbacks
    assert rollbacks.num_rollbacks > rollbacks.num_undos > 0


def test_a_learner_that_keeps_its_unmerged_work_is_caught(monkeypatch):
    monkeypatch.setattr(SyncStateMachine, "_handle_rollback", lambda *_: [])
    assert "work from before a rollback" in Simulator(SEED).run().fault
