"""Torch counterpart of `isles.proto.codec.chunks`."""

from __future__ import annotations

import torch


def rows(vector: torch.Tensor, first: int, last: int, block_values: int) -> torch.Tensor:
    """Return blocks first..last-1 as [blocks, block_values]: a view, or a zero-padded copy at the vector's end."""
    part = vector[first * block_values : last * block_values]
    missing = (last - first) * block_values - part.numel()
    if missing:
        part = torch.nn.functional.pad(part, (0, missing))
    return part.view(-1, block_values)
