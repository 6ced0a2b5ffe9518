"""The order in which a new learner sends its fragments."""

import pytest

from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync.events import Boundary, StepReport, SubmitDelta, VersionArrived, Welcomed
from isles.workers.learner.sync.fragment_state import initial_states
from isles.workers.learner.sync.state_machine import SyncStateMachine

SYNC = SyncSettings(num_fragments=4, interval_steps=40)


def first_steps(versions, sync=SYNC, *, num_steps=40, **options):
    """Return fragment -> the step at which it is first sent."""
    machine = SyncStateMachine(sync, "a", "aa" * 8, **options)
    arrivals = [VersionArrived(fragment, one, None, interval_steps=40) for fragment, one in enumerate(versions)]
    for event in (Welcomed((), ()), *arrivals, Boundary()):
        machine.handle(event, 0.0)
    steps = {step: machine.handle(StepReport(1, 1.0), 0.0) for step in range(1, num_steps + 1)}
    return {one.fragment: step for step in steps for one in steps[step] if isinstance(one, SubmitDelta)}


@pytest.mark.parametrize("is_automatic", [False, True])
def test_fragments_with_fewer_versions_go_first_spread_over_the_runs_interval(is_automatic):
    assert first_steps([9, 9, 3, 1], is_automatic=is_automatic) == {3: 10, 2: 20, 0: 30, 1: 40}


def test_the_buffers_stay_last():
    assert first_steps([9, 9, 3, 1, 0], has_buffers=True) == {3: 8, 2: 16, 0: 24, 1: 32, 4: 40}


def test_restored_clocks_and_deterministic_runs_keep_their_order():
    assert first_steps([9, 9, 3, 1], num_steps=10, restored=initial_states(4, 40)) == {0: 10}
    assert first_steps([9, 9, 3, 1], SYNC.model_copy(update={"is_deterministic": True}), num_steps=10) == {0: 10}


def test_learners_that_live_for_one_contribution_train_all_fragments_evenly():
    versions = [0] * 4
    for _ in range(12):
        [fragment] = first_steps(versions, num_steps=15)
        versions[fragment] += 1
    assert versions == [3] * 4
