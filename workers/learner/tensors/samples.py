"""Take a few values of a tensor, by which to recognise it or a change of it."""

from collections.abc import Mapping

import torch
from torch import Tensor

from isles.proto.codec.torch_codec import HOST
from isles.workers.learner.tensors.dtensors import local


def sample(tensor: Tensor, num_values: int = 1024) -> Tensor:
    """Copy about this many evenly spaced values of this rank's part, without waiting for the device."""
    return _strided(tensor, num_values).clone(memory_format=torch.contiguous_format)


def samples_on_host(tensors: Mapping[str, Tensor], num_values: int) -> dict[str, Tensor]:
    """Return each tensor's `sample` as finite floats, with one transfer per device."""
    by_device: dict[torch.device, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        values = (_strided if tensor.is_contiguous() else sample)(tensor, num_values)  # a view would keep a whole copy
        is_joinable = values.is_floating_point() and values.element_size() > 1  # `cat` promotes these exactly
        by_device.setdefault(values.device, {})[name] = values if is_joinable else values.float()
    samples: dict[str, Tensor] = {}
    for parts in by_device.values():
        joined = torch.cat(list(parts.values())).to(HOST).float().nan_to_num(0, 0, 0)
        samples |= zip(parts, torch.split(joined, [one.numel() for one in parts.values()]), strict=True)
    return samples


def _strided(tensor: Tensor, num_values: int) -> Tensor:
    values = local(tensor).detach().reshape(-1)
    return values[:: len(values) // num_values | 1]  # an odd stride visits all columns
