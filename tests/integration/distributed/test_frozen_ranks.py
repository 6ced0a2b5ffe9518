"""Ranks recognise frozen weights that are rounded differently, however they are divided."""

import pytest
from integration.distributed.forms import Job
from integration.distributed.test_ranks import run

from isles.workers.learner.tensors.dtensors import local

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def join(folder, form, rounding):
    with run(folder) as arguments:
        job = Job(form, is_tied=False)
        if job.net.up is not None:
            frozen = local(job.net.up.bias)
            frozen.copy_(getattr(frozen, rounding)())
        with job.join(**arguments) as learner:
            job.train()
        return learner.record.manifest_digest


def test_every_form_joins_with_its_own_rounding(ranks, tmp_path):
    forms = {"fsdp": "bfloat16", "pipeline": "half", "ddp": "float"}
    assert len({ranks().run(join, tmp_path, *pair)[0] for pair in forms.items()}) == 1
