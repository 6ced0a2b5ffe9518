"""A learner of several ranks reports the weight decay of every tensor once, whichever ranks hold it."""

from functools import partial
from pathlib import Path

import pytest
import torch
from integration.distributed.forms import Job
from integration.learner.conftest import Cluster
from torch import distributed as dist

from isles import Budget
from isles.proto.run.manifest import Manifest

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def unmerged_decay(folder, form):
    cluster = Cluster(Path(folder, "store"))
    try:
        if dist.get_rank() == 0:
            cluster.start_broker()
        job = Job(form, optimizer=partial(torch.optim.AdamW, lr=0.01, weight_decay=0.1, foreach=False), is_tied=False)
        learner = job.join(learner="node", budget=Budget(tokens=10**6), connect=cluster.transport.connect)
        learner.start()
        job.train(3)
        found, manifest = {}, Manifest.from_text(learner.record.manifest)
        for state in learner.engine.parts.machine.fragments if dist.get_rank() == 0 else ():
            found |= zip([one.name for one in manifest.slices(state.fragment)], state.decay, strict=True)
        learner.close()
        return found
    finally:
        cluster.close()


def thinned_weights(folder):
    cluster = Cluster(Path(folder, "store"))
    try:
        if dist.get_rank() == 0:
            cluster.start_broker()
        job = Job("ddp", optimizer=partial(torch.optim.AdamW, lr=0.01, weight_decay=10.0), dtype=torch.bfloat16)
        learner = job.join(learner="node", budget=Budget(tokens=10**6), connect=cluster.transport.connect)
        learner.start()
        if dist.get_rank() == 0:
            learner.engine.parts.comm_thread.decay_lengthening = 4.0  # as if it had received a version
        job.train(9)
        learner.close()
        return job.values()
    finally:
        cluster.close()


def test_all_ranks_leave_the_decay_out_of_the_same_steps(ranks, tmp_path):
    first, second = ranks().run(thinned_weights, tmp_path)
    assert first == second
    assert first["gain"][0] > 0.9**4 - 0.1, "nine steps with a decay would leave 0.9 ** 9, give or take 0.1"


@pytest.mark.parametrize("form", ["ddp", "fsdp", "pipeline"])
def test_each_tensor_has_the_decay_of_its_steps(ranks, tmp_path, form):
    names = ["embed.weight", "up.weight", "down.weight", "down.bias", "head.weight", "head.bias", "gain"]
    assert ranks().run(unmerged_decay, tmp_path, form)[0] == pytest.approx(dict.fromkeys(names, 0.003), rel=1e-3)
