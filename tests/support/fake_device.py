"""A pytest plugin (`-p support.fake_device`) that adds the torch device `fake`, which computes on the CPU.

Like a GPU, it refuses `.numpy()` and operations that mix devices. Like MPS, it refuses float64, even as the other side
of a transfer. Registration cannot be undone: use a subprocess.

Streams behave as badly as CUDA allows. A side stream runs nothing until the host waits for it, so a pinned buffer that
is read or reused too early has the wrong content. Using memory on two streams without a wait between them raises
`RaceError`. During `capture()`, the host may wait only in the relaxed capture mode. `usage` counts bytes.
A forked child that frees an inherited event exits with `ABORTED`.
"""

import os
import threading
from collections import Counter, deque
from contextlib import contextmanager, nullcontext
from itertools import count
from types import SimpleNamespace

import torch
from torch.utils import _pytree, backend_registration

DEVICE = "fake:0"
ABORTED = 134
CPU = torch.device("cpu")
aten = torch.ops.aten

lock = threading.RLock()
ticks = count(1)
thread = threading.local()
usage = SimpleNamespace(allocated=0, peak=0, pinned=0, pageable=0, moved=Counter())
"""`moved` has the bytes between host and device by thread name; `pageable` those of them that were not pinned."""


class RaceError(RuntimeError):
    pass


class Memory:
    """An allocation. It counts as a write: the allocator recycles memory that queued kernels still use."""

    def __init__(self, size):
        self.size = size
        self.written_at = self.used_at = next(ticks)
        self.queued = []  # for each unfinished side-stream copy, whether it writes
        usage.allocated += size
        usage.peak = max(usage.peak, usage.allocated)

    def __del__(self, usage=usage):
        usage.allocated -= self.size


class Event:
    def __init__(self, blocking=False):
        self.stream, self.tick, self.pid = MAIN, 0, os.getpid()

    def __del__(self, getpid=os.getpid, abort=os._exit, code=ABORTED):
        if getpid() != self.pid:
            abort(code)

    def record(self, stream):
        self.stream, self.tick = stream, next(ticks)

    def synchronize(self):
        self.stream.run_until(self.tick)


class Stream:
    def __init__(self, device=None, priority=0):
        self.queue = deque()
        self.follows = 0  # the last tick of the main stream that this one has waited for

    def record_event(self):
        event = Event()
        event.record(self)
        return event

    def wait_event(self, event):
        assert event.stream is MAIN, "only waits for the main stream are modelled"
        self.follows = max(self.follows, event.tick)

    def synchronize(self):
        self.run_until(next(ticks))

    def enqueue_copy(self, target, source):
        is_write = source.is_cpu
        memory = (target if is_write else source).untyped_storage().memory
        if (memory.used_at if is_write else memory.written_at) > self.follows:
            raise RaceError("a side stream did not wait for the main stream")
        memory.queued.append(is_write)
        self.queue.append((next(ticks), unwrap(target), unwrap(source), memory, is_write))

    def run_until(self, tick):
        if Backend.capturing_thread is not None and Backend.capture_mode != "relaxed":
            raise RuntimeError("operation not permitted when stream is capturing")
        with lock:
            while self.queue and self.queue[0][0] < tick:
                _, target, source, memory, is_write = self.queue.popleft()
                target.data.copy_(source.data)
                memory.queued.remove(is_write)


MAIN = Stream()


class Backend(backend_registration._DummyBackendModule):
    """The part of `torch.cuda` that isles uses."""

    Stream, Event, device = Stream, Event, nullcontext
    total_memory = 80 << 30
    capturing_thread = None

    @staticmethod
    def current_stream(device=None):
        return getattr(thread, "stream", MAIN)

    @contextmanager
    def stream(self, stream):
        before, thread.stream = self.current_stream(), stream
        try:
            yield
        finally:
            thread.stream = before

    def synchronize(self, device=None):
        MAIN.synchronize()

    class CUDAGraph:
        def replay(self):
            """Stand for the one run that `capture` has already made."""

    def graph(self, graph, capture_error_mode="global"):
        return capture(capture_error_mode)

    def is_current_stream_capturing(self):
        return self.capturing_thread == threading.get_ident()

    def get_device_properties(self, device):
        return SimpleNamespace(name="fake device", total_memory=self.total_memory)

    def memory_allocated(self, device=None):
        return usage.allocated

    def max_memory_allocated(self, device=None):
        return usage.peak

    def reset_peak_memory_stats(self, device=None):
        usage.peak = usage.allocated


@contextmanager
def capture(mode):
    """Apply the restrictions of a graph capture. Operations still run."""
    Backend.capturing_thread, Backend.capture_mode = threading.get_ident(), mode
    try:
        yield
    finally:
        Backend.capturing_thread = None


def allocate_pinned(size):
    tensor = torch.full((size,), 255, dtype=torch.uint8)
    tensor.untyped_storage().counts_as_pinned = True
    usage.pinned += size
    return tensor


class DeviceTensor(torch.Tensor):
    """A tensor that claims to be on the device. Its values are in the CPU tensor `backing`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, backing):
        refuse_float64([backing])
        tensor = cls._make_wrapper_subclass(
            cls, backing.size(), backing.stride(), backing.storage_offset(), dtype=backing.dtype, device=DEVICE
        )
        tensor.backing = backing
        if not hasattr(storage := backing.untyped_storage(), "memory"):
            storage.memory = Memory(storage.nbytes())
        return tensor

    def __repr__(self):
        return f"{self.backing} on {DEVICE}"

    def data_ptr(self):
        return self.backing.data_ptr()

    def untyped_storage(self):
        return self.backing.untyped_storage()

    def record_stream(self, stream):
        assert isinstance(stream, Stream)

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


def count_transfer(remote, host):
    """Count a transfer, and return whether its host side is pinned."""
    is_pinned = hasattr(host.untyped_storage(), "counts_as_pinned")
    usage.moved[threading.current_thread().name] += remote.nbytes
    usage.pageable += 0 if is_pinned else remote.nbytes
    return is_pinned


def use_on_main_stream(operator, args, kwargs):
    assert Backend.current_stream() is MAIN, f"{operator}: side streams model only non-blocking pinned copies"
    for number, argument in enumerate(operator._schema.arguments):
        is_write = argument.alias_info is not None and argument.alias_info.is_write
        for tensor in tensors_in(args[number] if number < len(args) else kwargs.get(argument.name)):
            if isinstance(tensor, DeviceTensor):
                memory = tensor.untyped_storage().memory
                if any(is_write or is_queued_write for is_queued_write in memory.queued):
                    raise RaceError(f"{operator} did not wait for a side stream")
                memory.used_at = next(ticks)
                if is_write:
                    memory.written_at = memory.used_at


def run_on_cpu(operator, *args, **kwargs):
    with lock:
        if operator is aten.copy_.default and args[0].is_cpu != args[1].is_cpu:
            is_pinned = count_transfer(*sorted(args[:2], key=lambda tensor: tensor.is_cpu))
            if is_pinned and args[2:] == (True,) and Backend.current_stream() is not MAIN:
                Backend.current_stream().enqueue_copy(*args[:2])
                return args[0]
        if not operator.is_view:
            use_on_main_stream(operator, args, kwargs)
        result = compute(operator, args, kwargs)
        if operator is aten._to_copy.default and result.is_cpu:
            count_transfer(args[0], result)
        return result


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
    enable_streams()


def enable_streams():
    """Make isles treat the device like CUDA. A CPU build of torch can neither pin memory nor reach the driver."""
    from isles.workers.learner.tensors import copier

    copier.STREAM_DEVICES.add("fake")
    copier.allocate_pinned = allocate_pinned


def register():
    backend_registration._setup_privateuseone_for_python_backend("fake", Backend())
    # These calls bypass __torch_dispatch__. Their kernels last as long as the library object.
    Backend.kernels = kernels = torch.library.Library("aten", "IMPL", "PrivateUse1")
    kernels.impl("_copy_from", copy_from)
    for factory in (torch.ops.aten.empty.memory_format, torch.ops.aten.empty_strided.default):
        kernels.impl(factory, lambda *args, factory=factory, **kwargs: run_on_cpu(factory, *args, **kwargs))
