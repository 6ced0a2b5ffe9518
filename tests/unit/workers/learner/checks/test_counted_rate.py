"""A rate that follows a counter of the script's own is found before the run starts."""

import ast

import pytest

from isles.workers.learner.checks.counted_rate import counted_rate_lines

EPOCHS = """for epoch in tqdm(learner.epochs(8)):
    for batch in loader:
        {count}
        if {test}:
            {write}
"""
DROP = {"count": "done += 1", "test": "done >= 240", "write": "optimizer.param_groups[0]['lr'] = 0.001"}


@pytest.mark.parametrize(
    ("change", "lines"),
    [
        ({}, [5]),
        ({"count": "self.done += 1", "test": "self.done in drops"}, [5]),
        ({"test": "True", "write": "for one in optimizer.param_groups: one['lr'] = rate_at(done)"}, [5]),
        ({"count": "done = learner.step_number"}, []),
        ({"test": "epoch >= 5"}, []),
        ({"write": "row['lr'] = rate"}, []),
        ({"write": "optimizer.param_groups[0]['lr'] *= 0.5; done = 0"}, []),
        ({"count": "if loss > best: done += 1"}, []),
    ],
)
def test_only_a_count_of_all_steps_that_sets_the_rate_is_found(change, lines):
    assert counted_rate_lines(ast.parse(EPOCHS.format(**DROP | change))) == lines


@pytest.mark.parametrize(("loop", "lines"), [("learner.steps(9)", [3]), ("learner.epochs(9)", []), ("range(9)", [])])
def test_the_loop_must_give_this_worker_a_share_of_the_passes(loop, lines):
    source = f"for _ in {loop}:\n    done += 1\n    optimizer.param_groups[0]['lr'] = 1 - done / 9"
    assert counted_rate_lines(ast.parse(source)) == lines
