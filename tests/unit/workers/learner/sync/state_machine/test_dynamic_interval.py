"""The sync interval follows the learner's speed."""

import random
from typing import Any

from isles.workers.learner.sync.events import PayloadEncoded, StepTimesReported, SubmitDelta
from isles.workers.learner.sync.state_machine import SyncStateMachine


def steps_between_contributions(kit: Any, machine: SyncStateMachine, num_steps: int) -> list[int]:
    """Return the step counts between contributions, each of which is merged at once."""
    taken, since = [], 0
    for _ in range(num_steps):
        since += 1
        for one in kit.take_step(machine):
            if isinstance(one, SubmitDelta):
                machine.handle(PayloadEncoded(one.id), 0.0)
                taken.append(since)
                since = 0
                kit.arrive(machine, (machine.versions[0]) + 1, kit.row_of(one.id, "merged", machine.versions[0] + 1))
    return taken


def test_a_fast_learner_takes_more_steps_and_a_slow_one_fewer(kit: Any) -> None:
    for own, wanted in ((0.5, 8), (1.0, 4), (2.0, 2), (100.0, 1), (1e-9, 32)):
        machine = kit.make_started(has_dynamic_interval=True)
        machine.handle(StepTimesReported(1.0, own), 0.0)
        assert steps_between_contributions(kit, machine, 100)[1:3] == [wanted, wanted]


def test_step_times_are_ignored_without_the_setting(kit: Any) -> None:
    machine = kit.make_started()
    machine.handle(StepTimesReported(1.0, 0.1), 0.0)
    assert steps_between_contributions(kit, machine, 20) == [4, 4, 4, 4, 4]


def test_a_learner_that_slows_down_is_due_at_once(kit: Any) -> None:
    machine = kit.make_started(interval_steps=100, has_dynamic_interval=True)
    for _ in range(60):
        assert not kit.submitted(kit.take_step(machine))
    machine.handle(StepTimesReported(1.0, 2.0), 0.0)
    assert kit.submitted(kit.take_step(machine)) == [0]


def test_a_missing_step_time_restores_the_runs_interval(kit: Any) -> None:
    machine = kit.make_started(has_dynamic_interval=True)
    machine.handle(StepTimesReported(1.0, 0.5), 0.0)
    machine.handle(StepTimesReported(0.0, 0.5), 0.0)
    assert machine.interval_steps == 4


def test_unequal_learners_contribute_equally_often(kit: Any) -> None:
    """Seeded speeds: over a long time each contributes as often as the others, to within a tenth."""
    rng = random.Random(7)
    speeds = [rng.uniform(0.5, 2.0) for _ in range(7)]
    typical = sorted(speeds)[3]
    counts = []
    for own in speeds:
        machine = kit.make_started(interval_steps=40, has_dynamic_interval=True)
        for _ in range(10):
            machine.handle(StepTimesReported(typical * rng.uniform(0.98, 1.02), own), 0.0)
        counts.append(len(steps_between_contributions(kit, machine, round(2000 / own))))
    assert max(counts) <= 1.1 * min(counts)
