"""A shared loader has this worker's length in a mean, and the epoch's in a position."""

import math

import torch

from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.loop.shared_loader import SharedLoader
from support.loop_scripts import loader


def share(*, is_in_pass):
    """Return a loader of 10 batches with 8 rows, of which this worker has had 4."""
    script = ScriptLoader(loader(80))
    script.shown_length, script.is_in_pass = 4, is_in_pass
    return SharedLoader(script, lambda: None)


def test_in_the_last_batch_only_a_comparison_sees_the_workers_count():
    shared = share(is_in_pass=True)
    is_last = len(shared) - 1 == 3
    steps = 2 * math.ceil(len(shared) / 4)
    position = 5 / len(shared)
    assert (is_last, steps, position) == (True, 6, 0.5)


def test_after_the_batches_only_a_position_sees_the_whole_epoch():
    shared = share(is_in_pass=False)
    with torch.no_grad():
        by_batch = 4 / len(shared)
    by_row = 32 / float(len(shared.dataset))
    by_draw = 32 / len(shared.sampler)
    done = 3 * len(shared)
    rows = len(shared.dataset)
    assert (by_batch, by_row, by_draw, done, rows) == (1, 1, 1, 30, 80)
