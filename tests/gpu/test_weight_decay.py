"""On a GPU, the learner counts the weight decay without waiting for the device, and omits skipped steps."""

import math

import pytest
import torch

from isles.proto.run.manifest import Manifest, TensorSpec
from isles.workers.learner.optimizers.decay_watch import DecayWatch


def watched(emulator, dtype=torch.float32, **settings):
    """Return a weight, its fused AdamW, their watch, and the list of all later waits for the device."""
    weight = torch.nn.Parameter(torch.full((4, 4), 0.03, device="cuda", dtype=dtype))
    optimizer = torch.optim.AdamW([weight], **{"lr": 0.01, "weight_decay": 0.1, "fused": True} | settings)
    watch, waits = DecayWatch([optimizer]), []
    watch.start(
        Manifest.build([TensorSpec("a", (4, 4), str(dtype).removeprefix("torch."), "parameter")], {}, 1), {"a": weight}
    )
    emulator.on_sync(lambda *arguments: waits.append(arguments))
    return weight, optimizer, watch, waits


def test_a_fused_step_that_a_grad_scaler_skips_has_no_decay(emulator):
    scaler, reported = torch.amp.GradScaler("cuda"), []
    weight, optimizer, watch, waits = watched(emulator)
    for factor in (0.0, 0.0, math.inf, 0.0):
        optimizer.zero_grad()
        scaler.scale(factor * weight.sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        reported.append(sum(watch.take().values()))
    assert waits == []
    reported.append(sum(watch.take().values()))
    expected = [0, 0.001, 0.001, 0, 0.001]
    assert reported == pytest.approx(expected, rel=1e-3), "the flag is a step late"


def test_a_rate_on_the_device_is_read_a_step_late(emulator):
    rate, reported = torch.tensor(0.01, device="cuda"), []
    weight, optimizer, watch, waits = watched(emulator, lr=rate)
    weight.grad = torch.zeros_like(weight)
    for _ in range(4):
        optimizer.step()
        reported.append(sum(watch.take().values()))
        rate.mul_(0.5)
    assert waits == []
    assert reported == pytest.approx([0, 1e-3, 5e-4, 2.5e-4], rel=1e-3)


def test_the_decay_of_bfloat16_weights_is_thinned(emulator):
    weight, optimizer, watch, waits = watched(emulator, torch.bfloat16, weight_decay=10.0)
    weight.grad = torch.zeros_like(weight)
    for _ in range(10):
        watch.follow(4, float)
        optimizer.step()
        assert not watch.take()
    watch.close()
    assert waits == []
    assert weight[0, 0].item() == pytest.approx(0.03 * 0.9**2, rel=0.01)
