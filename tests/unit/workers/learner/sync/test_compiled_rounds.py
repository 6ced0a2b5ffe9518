"""A round gives the same bits with the compiled kernels, which large fragments use on a CPU."""

from contextlib import nullcontext

import pytest
import torch
from unit.workers.learner.sync.test_directions import Table

from support.kernels import compiled

pytestmark = pytest.mark.long


def test_the_kernels_change_no_bit_of_a_payload_or_a_weight():
    found = []
    for kernels in (nullcontext(), compiled()):
        with kernels:
            table = Table("cpu")
            found.append(([table.round()[1] for _ in range(3)], table.has_factors(), table.weight))
    torch.testing.assert_close(*found, rtol=0, atol=0)
    assert found[0][1]
