"""Find memory that two streams use without a wait between them. The emulated GPU itself runs all work in order."""

from collections import Counter
from contextlib import contextmanager
from unittest import mock

import torch
from torch.utils import _pytree
from torch.utils._python_dispatch import TorchDispatchMode

from support.emulated_gpu import library


class RaceError(RuntimeError):
    pass


class Event:
    def __init__(self, **options):
        self.seen = Counter()

    def record(self, stream=None):
        self.seen = (stream or Stream.current).seen.copy()


class Stream:
    """`seen` counts, for each stream, the operations that precede this one's next."""

    current = first = finished = None

    def __init__(self, device=None, priority=0):
        self.seen = Counter()

    def wait_event(self, event):
        self.seen |= event.seen

    wait_stream = wait_event

    def synchronize(self):
        Stream.finished |= self.seen


@contextmanager
def _using(stream):
    before, Stream.current = Stream.current, stream
    try:
        yield
    finally:
        Stream.current = before


class _Watch(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if operator is torch.ops.aten.is_pinned.default or operator.is_view:
            return operator(*args, **kwargs)
        used = [
            (tensor, bool(argument.alias_info and argument.alias_info.is_write))
            for at, argument in enumerate(operator._schema.arguments)
            for tensor in _tensors(args[at] if at < len(args) else kwargs.get(argument.name))
        ]
        num_waits = _num_waits()
        result = operator(*args, **kwargs)
        used += [(tensor, True) for tensor in _tensors(result) if all(tensor is not one for one, _ in used)]
        stream = Stream.current if any(tensor.is_cuda for tensor, _ in used) else None
        if stream is not None:
            stream.seen[stream] += 1
        for tensor, is_write in used:
            _use(operator, tensor, is_write, stream)
        if _num_waits() > num_waits:
            Stream.current.synchronize()
        return result


def _tensors(tree):
    return [leaf for leaf in _pytree.tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def _num_waits():
    return sum(count for name, count in library.load().counts().items() if name.startswith("sync "))


def _use(operator, tensor, is_write, stream):
    """Check and note a use on a stream, or by the host if that is None."""
    if hasattr(storage := tensor.untyped_storage(), "is_exempt") or not tensor.numel():
        return
    uses = vars(storage).setdefault("uses", {}).setdefault(Stream.first, {})  # a cached tensor outlives the block
    start = tensor.storage_offset() * tensor.element_size()
    extent = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    stop = start + extent * tensor.element_size()
    seen = Stream.finished if stream is None else stream.seen | Stream.finished
    for (other, was_write, first, last), count in uses.items():
        if (is_write or was_write) and first < stop and start < last and count > seen[other]:
            raise RaceError(f"{operator} did not wait for another stream")
    if stream is not None:
        uses[stream, is_write, start, stop] = stream.seen[stream]


def exempt(tensor):
    """Leave out memory whose uses something else orders, such as a flag that the host polls."""
    tensor.untyped_storage().is_exempt = True


@contextmanager
def finding_races():
    """Raise RaceError in the block, on this thread, for a use of memory that another stream may not have finished."""
    Stream.current = Stream.first = Stream()
    Stream.finished = Counter()
    replaced = {
        "Stream": Stream,
        "Event": Event,
        "stream": _using,
        "current_stream": lambda device=None: Stream.current,
    }
    with (
        mock.patch.multiple(torch.cuda, **replaced),
        mock.patch.object(torch.Tensor, "record_stream", return_value=None),
        _Watch(),
    ):
        yield
