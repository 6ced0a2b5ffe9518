"""A model with parameters that no gradient ever reaches."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from isles.proto.run.record import Budget

pytestmark = pytest.mark.long


class WithUnusedHead(nn.Module):
    """A model with a second head that is never called."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(4, 1, bias=False)
        self.unused = nn.Linear(4, 1, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.head(x)
        return out


@pytest.mark.parametrize("codec", ["fp32", "int4", "step1.5"])
def test_run_finishes_with_an_untrained_fragment(make_cluster: Callable[..., Any], codec: str) -> None:
    cluster = make_cluster(num_fragments=2, codec_up=codec, codec_down=codec, merge_rule="rda")
    toy = cluster.make(model=WithUnusedHead(), budget=Budget(tokens=400))
    unused = toy.model.unused.weight.detach().clone()
    with toy:
        toy.train_until(lambda: toy.learner.budget_reached)
        assert toy.learner.drain()
        assert toy.learner.is_finished
    assert torch.equal(toy.model.unused.weight, unused)
    assert cluster.status().totals.tokens_merged == toy.num_tokens
