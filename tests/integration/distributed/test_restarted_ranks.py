"""A script's new optimizer settings reach every rank, whichever ranks wrote the checkpoint."""

from functools import partial
from pathlib import Path

import pytest
import torch
from integration.distributed.forms import Job
from integration.distributed.test_ranks import run

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def start(folder, form, decay):
    """Take a step, halve the rate as a loop might, and return the settings of that step."""
    with run(folder) as arguments:
        job = Job(form, optimizer=partial(torch.optim.AdamW, lr=0.01, weight_decay=decay), is_tied=False)
        with job.join(**arguments, checkpoint_dir=Path(folder, "checkpoint")):
            job.train()
            [group] = job.optimizer.param_groups
            used = [group["lr"], group["weight_decay"]]
            group["lr"] /= 2
    return used


def test_a_new_weight_decay_wins_and_a_decayed_rate_is_restored(ranks, tmp_path):
    for number, form in enumerate(["ddp", "fsdp", "pipeline", "ddp"]):
        assert ranks(2).run(start, tmp_path, form, number / 10) == [[0.01 / 2**number, number / 10]] * 2
