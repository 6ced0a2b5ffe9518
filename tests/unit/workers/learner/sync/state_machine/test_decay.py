"""The weight decay of unmerged work is submitted, subtracted, reset and checkpointed with its steps."""

import math

import pytest
from pydantic import TypeAdapter

from isles.proto.messages import Rejected
from isles.proto.run.decay import unpack_decay
from isles.workers.learner.sync.decay import report_of
from isles.workers.learner.sync.events import Boundary, StepReport, SubmitDelta
from isles.workers.learner.sync.fragment_state import FragmentSyncState

STEP = {0: 0.5, 2: 0.5}
"""The first and the third tensor."""


def train(machine, num_steps):
    instructions = []
    for _ in range(num_steps):
        machine.count_step(StepReport(10, 0.5, {}, STEP))
        instructions += machine.handle(Boundary(), 0.0)
    return [one for one in instructions if isinstance(one, SubmitDelta)]


def test_shares_compound_and_so_stay_below_1(kit):
    (delta,) = train(kit.make_started(), 4)
    share = pytest.approx(1 - math.exp(-0.5) ** 4, rel=0.01)
    assert unpack_decay(report_of(delta.decay), 4) == [share, 0, share, 0]


def test_a_merge_leaves_the_decay_of_the_later_steps(kit):
    machine = kit.make_started()
    (delta,) = train(machine, 5)
    kit.arrive(machine, 1, kit.row_of(delta.id, "merged", 1))
    assert (machine.fragments[0].steps, machine.fragments[0].decay) == (1, (0.5, 0, 0.5))


def test_a_rejection_discards_it_with_the_work(kit):
    machine = kit.make_started()
    (delta,) = train(machine, 5)
    machine.handle(Rejected(id=delta.id, reason="too large"), 0.0)
    machine.handle(Boundary(), 0.0)
    assert (machine.fragments[0].steps, machine.fragments[0].decay) == (0, ())


def test_a_checkpoint_keeps_it_and_has_no_new_field_without_it(kit):
    machine, stored = kit.make_started(), TypeAdapter(FragmentSyncState)
    assert b"decay" not in stored.dump_json(machine.checkpoint_states()[0])
    train(machine, 5)
    restored = stored.validate_json(stored.dump_json(machine.checkpoint_states()[0]))
    assert (restored.decay, restored.open.decay) == ((2.5, 0, 2.5), (2, 0, 2))
