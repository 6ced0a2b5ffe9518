"""The invariants hold while the outer changes the sync interval."""

import pytest

from isles.ops.simulation.nodes.learner import LearnerActor
from isles.ops.simulation.simulator import Simulator
from isles.outer.rounds.step_rule import OuterStepRule
from isles.proto.rules.automatic import AUTOMATIC, INTERVAL_MIN

WITH_CAP = 24


@pytest.mark.long
def test_learners_follow_a_changing_interval_and_lose_nothing(monkeypatch):
    step, complete, used, records, costs = LearnerActor.step, OuterStepRule.complete, set(), [], []

    def watch_step(self, now):
        step(self, now)
        used.add(self.session.interval_steps)

    def watch_round(rule, *arguments, **options):
        costs.extend(one.costs for one in rule.run.learners)
        records.append(complete(rule, *arguments, **options))
        return records[-1]

    monkeypatch.setattr(LearnerActor, "step", watch_step)
    monkeypatch.setattr(OuterStepRule, "complete", watch_round)
    simulator = Simulator(WITH_CAP)
    assert "H automatic, cap" in str(simulator.scenario)
    assert not simulator.run().fault
    assert any(costs)
    assert all(set(one.features) >= set(AUTOMATIC) and one.momentum is not None for one in records)
    followed = used - {INTERVAL_MIN}
    assert len(followed) > 1
    assert followed <= {one.interval_steps for one in records}
