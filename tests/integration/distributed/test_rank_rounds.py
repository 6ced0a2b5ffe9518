"""Each rank quantises and applies its own part. Only levels and compressed payloads cross between them."""

from contextlib import ExitStack
from unittest import mock

import pytest
import torch
from integration.distributed.forms import device, mesh, whole
from integration.distributed.test_ranks import run
from torch import distributed as dist
from torch import nn
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from isles import Learner
from isles.workers.learner.distributed.channel import FRAME_BYTES, Channel
from isles.workers.learner.sync import directions
from isles.workers.learner.tensors import windows

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

SHAPES = [(701, 300), (300,), (300, 699)]
NUM_VALUES = 701 * 300 + 300 + 300 * 699
FORMS = {"replicas": [Replicate()] * 3, "rows": [Shard(0)] * 3, "columns": [Shard(0), Replicate(), Shard(1)]}


def train(folder, form, rule, has_factors=False, up="step1.5", down="step1.5", shift=0):
    """Return the weights, and the bytes per value that this rank sent in two cycles after the first.

    Messages of one frame do not count. The last ones of the first cycle may or may not fall into that time.
    """
    if form == "plain" and dist.get_rank():
        return None
    generator, sent = torch.Generator().manual_seed(0), []

    def tensors():
        values = [torch.randn(shape, generator=generator).to(device()) for shape in SHAPES]
        if form == "plain":
            return values
        pairs = zip(values, FORMS[form], strict=True)
        return [distribute_tensor(one, mesh(a=2), [placement], src_data_rank=None) for one, placement in pairs]

    def count(lane, tensors, send=Channel.send):
        sent.extend(one.nbytes for one in tensors.values() if one.nbytes != FRAME_BYTES)
        send(lane, tensors)

    model = nn.ParameterList(tensors())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, foreach=False)
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(windows, "WINDOW_BLOCKS", 50))
        if not has_factors:  # each rank finds those of its own rows, so they would differ from one process's
            stack.enter_context(mock.patch.object(directions, "FINE_STEP", 2.0))
        arguments = stack.enter_context(run(folder, codec_up=up, codec_down=down, apply_rule=rule))
        learner = stack.enter_context(Learner(model, optimizer, **arguments))
        for step in range(13):
            if step == 5:
                counting = stack.enter_context(ExitStack())
                counting.enter_context(mock.patch.object(Channel, "send", count))
                counting.enter_context(mock.patch.object(dist, "broadcast", side_effect=AssertionError))
            for parameter, gradient in zip(model, tensors(), strict=True):
                parameter.grad = gradient + shift * (step > 3)  # a fragment's first delta has no factors
            optimizer.step()
            learner.step(tokens=1)
        counting.close()
        assert min(learner.versions.values()) >= 2
        values = torch.cat([whole(one).flatten() for one in model])
    return values.tolist(), sum(sent) / NUM_VALUES / 2


@pytest.mark.parametrize(
    ("form", "rule", "follower_bytes"),
    [("replicas", "rebase", 0.01), ("rows", "blend", 0.18), ("columns", "rebase", 0.61)],
)
def test_ranks_send_levels_and_train_as_one_process_does(ranks, tmp_path, form, rule, follower_bytes):
    expected, _ = ranks().run(train, tmp_path / "plain", "plain", rule)[0]
    (values, leader_sent), (other, follower_sent) = ranks().run(train, tmp_path / form, form, rule)
    assert values == other
    assert leader_sent < 0.41  # an update and the own payload, of 1.4 bits a value each
    assert follower_sent < follower_bytes
    is_other = (
        torch.tensor(values) - torch.tensor(expected)
    ).abs() > 1e-4  # loose values are rounded twice, which moves a few levels
    assert is_other.float().mean() < (0.1 if form == "columns" else 0.01)


@pytest.mark.parametrize(("form", "rule"), [("replicas", "blend"), ("rows", "rebase")])
def test_ranks_send_and_subtract_the_factors_of_their_rows(ranks, tmp_path, form, rule):
    def values(name, form, has_factors=False, up="step1.5"):
        shift = 3  # one direction then holds nearly all of a delta
        results = ranks().run(train, tmp_path / name, form, rule, has_factors, up, "fp32", shift)
        assert results[1] is None or results[0][0] == results[1][0]
        return torch.tensor(results[0][0])

    exact = values("exact", "plain", up="fp32")
    error, plain_error = ((values(str(one), form, has_factors=one) - exact).norm() for one in (True, False))
    assert error < 0.7 * plain_error
