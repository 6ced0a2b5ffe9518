"""On a GPU, the learner counts the weight decay without waiting for the device, and omits skipped steps."""

import math

import pytest
import torch

from isles.proto.run.manifest import Manifest, TensorSpec
from isles.workers.learner.session.decay_watch import DecayWatch


def test_a_fused_step_that_a_grad_scaler_skips_has_no_decay(emulator):
    weight = torch.nn.Parameter(torch.ones(4, 4, device="cuda"))
    optimizer, scaler = torch.optim.AdamW([weight], lr=0.01, weight_decay=0.1, fused=True), torch.amp.GradScaler("cuda")
    watch = DecayWatch([optimizer])
    watch.start(Manifest.build([TensorSpec("a", (4, 4), "float32", "parameter")], {}, 1), {"a": weight})
    reported, waits = [], []
    emulator.on_sync(lambda *arguments: waits.append(arguments))
    for factor in (0.0, math.inf, 0.0):
        optimizer.zero_grad()
        scaler.scale(factor * weight.sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        reported.append(sum(watch.take().values()))
    assert waits == []
    reported.append(sum(watch.take().values()))
    assert reported == pytest.approx([0, 0.001, 0, 0.001], rel=1e-3), "always one step late, so that ranks agree"
    assert sum(reported) == pytest.approx(-math.log(weight[0, 0].item()), rel=1e-3)
