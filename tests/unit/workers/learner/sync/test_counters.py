"""The arguments of `Learner.step`."""

import numpy as np
import pytest
import torch

from isles.proto.errors import UsageError
from isles.workers.learner.sync.counters import parse_step


@pytest.mark.parametrize("three", [3, np.int64(3), np.uint8(3), torch.ones(3).bool().sum(), torch.ones(3).sum()])
def test_scalars_become_python_integers(three):
    assert repr(parse_step(three, {three: three})) == "(3, {3: 3})"


@pytest.mark.parametrize("tokens", [torch.tensor(1.5), torch.tensor([1, 2]), torch.tensor(torch.nan), np.int8(-1), "3"])
def test_other_values_are_refused(tokens):
    with pytest.raises(UsageError, match="single integers"):
        parse_step(tokens, None)
