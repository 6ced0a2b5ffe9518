"""The blocks of a model, and offloading them. float64 stands for the device."""

import copy

import torch
from torch import nn

from isles.workers.trainer.models.blocks import find_blocks, offload_blocks
from isles.workers.trainer.models.gpt import GPT, GPTConfig


def test_blocks_share_no_parameter_and_are_callable():
    tied, other, repeated, nested, plain = (nn.Linear(2, 2) for _ in range(5))
    other.weight = tied.weight
    model = nn.ModuleList([tied, other, repeated, repeated, nn.ModuleList([nested]), nn.ReLU(), plain])
    assert find_blocks(model) == [nested, plain]


@torch.no_grad()
def test_one_block_at_a_time_is_on_the_device_and_new_weights_are_used():
    model, inputs, resident = GPT(GPTConfig(3, 8, 1, 4)), torch.arange(4).unsqueeze(0), []
    reference = copy.deepcopy(model).double()
    offload_blocks(model, torch.Tensor.double)

    def note(*_):
        resident.append([at for at, one in enumerate(model.blocks) if next(one.parameters()).dtype == torch.float64])

    for module in (*(block.attention for block in model.blocks), model.head):
        module.register_forward_hook(note)
    for _ in range(2):
        assert torch.equal(model(inputs), reference(inputs))
        for parameter in (*model.parameters(), *reference.parameters()):
            parameter.mul_(2)
    assert resident == 2 * [[0], [1], [2], []]
