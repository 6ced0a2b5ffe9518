"""A pytest plugin (`-p support.fake_device`) that adds the torch device `fake`, which computes on the CPU.

Like a GPU, it refuses `.numpy()` and operations that mix devices. Like MPS, it refuses float64, even as the other side
of a transfer. Registration cannot be undone: use a subprocess.

It has no streams, so the host computes its rounds. For those of CUDA, see `emulated_gpu`.
"""

import threading

import torch
from torch.utils import _pytree, backend_registration

DEVICE = "fake:0"
CPU = torch.device("cpu")
aten = torch.ops.aten

lock = threading.RLock()


class Backend(backend_registration._DummyBackendModule):
    def synchronize(self, device=None):
        """Do nothing: all work is done when its call returns."""


class DeviceTensor(torch.Tensor):
    """A tensor that claims to be on the device. Its values are in the CPU tensor `backing`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, backing):
        refuse_float64([backing])
        tensor = cls._make_wrapper_subclass(
            cls, backing.size(), backing.stride(), backing.storage_offset(), dtype=backing.dtype, device=DEVICE
        )
        tensor.backing = backing
        return tensor

    def __repr__(self):
        return f"{self.backing} on {DEVICE}"

    def data_ptr(self):
        return self.backing.data_ptr()

    def untyped_storage(self):
        return self.backing.untyped_storage()

    def tolist(self):
        return self.backing.tolist()

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        return run_on_cpu(operator, *args, **(kwargs or {}))


def refuse_float64(tensors):
    if any(tensor.dtype in (torch.float64, torch.complex128) for tensor in tensors):
        raise TypeError(f"{DEVICE} does not support float64")


def tensors_in(*trees):
    return [leaf for leaf in _pytree.tree_leaves(trees) if isinstance(leaf, torch.Tensor)]


def unwrap(value):
    if isinstance(value, torch.device):
        return CPU
    return value.backing if isinstance(value, DeviceTensor) else value


def run_on_cpu(operator, *args, **kwargs):
    with lock:
        return compute(operator, args, kwargs)


def compute(operator, args, kwargs):
    inputs = tensors_in(args, kwargs)
    if operator in (torch.ops.aten.copy_.default, torch.ops.aten._foreach_copy_.default):
        refuse_float64(inputs)
    elif any(tensor.is_cpu and tensor.ndim > 0 for tensor in inputs):
        raise RuntimeError(f"{operator} expected all tensors to be on the same device, but found cpu and {DEVICE}")
    cpu_args, cpu_kwargs = _pytree.tree_map(unwrap, (args, kwargs))
    result = operator(*cpu_args, **cpu_kwargs)
    refuse_float64(tensors_in(result))
    if kwargs.get("device") == CPU:
        return result

    def wrap(output):
        for tensor in inputs:
            if unwrap(tensor) is output:  # an in-place operation
                return tensor
        return DeviceTensor(output)

    return _pytree.tree_map_only(torch.Tensor, wrap, result)


def copy_from(source, target, non_blocking=False):
    return run_on_cpu(torch.ops.aten.copy_.default, target, source)


def pytest_configure(config):
    register()


def register():
    backend_registration._setup_privateuseone_for_python_backend("fake", Backend())
    # These calls bypass __torch_dispatch__. Their kernels last as long as the library object.
    Backend.kernels = kernels = torch.library.Library("aten", "IMPL", "PrivateUse1")
    kernels.impl("_copy_from", copy_from)
    for factory in (torch.ops.aten.empty.memory_format, torch.ops.aten.empty_strided.default):
        kernels.impl(factory, lambda *args, factory=factory, **kwargs: run_on_cpu(factory, *args, **kwargs))
