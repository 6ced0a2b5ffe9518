"""The state machine changes only through its methods."""

from typing import Any

import pytest

from isles.workers.learner.sync.events import StepReport


@pytest.mark.parametrize("name", ["cursor", "num_steps", "interval_steps", "is_draining", "is_stopped"])
def test_state_cannot_be_assigned(kit: Any, name: str) -> None:
    machine = kit.make_started()
    value = getattr(machine, name)
    with pytest.raises(AttributeError):
        setattr(machine, name, value)


def test_the_cursor_is_read_only(kit: Any) -> None:
    with pytest.raises(TypeError):
        kit.make_started().cursor[0] = 1


def test_a_released_shard_is_left_out_of_later_contributions(kit: Any) -> None:
    machine = kit.make_started()
    machine.count_step(StepReport(10, 0.5, {1: 5, 2: 6}))
    machine.release_shards([1, 9])
    assert kit.contribute(machine).cursor == {2: 6, 3: 4}


def test_a_held_contribution_is_made_at_the_first_step_after_the_hold(kit: Any) -> None:
    machine = kit.make_started()
    machine.hold_contributions(is_held=True)
    assert not any(kit.take_step(machine) for _ in range(10))
    machine.hold_contributions(is_held=False)
    assert [one.steps for one in kit.take_step(machine)] == [11]
