"""Imitate CUDA graphs on the emulated GPU: record the operators of a block, and replay them without its Python code.

As with a real graph, a capture changes no tensor, numbers are frozen, tensors are bound by their memory, and a read of
a value or a copy from the host fails the capture.
"""

from contextlib import contextmanager

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


def _tensors(values):
    return [one for one in tree_leaves(values) if isinstance(one, torch.Tensor)]


class _Recorder(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.calls, self.overwritten = [], []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        inputs = _tensors((args, kwargs))
        before = [(one, one.clone()) for one in inputs if one.is_cuda]  # a schema may omit a write, as batch norm's
        result = operator(*args, **kwargs)
        tensors = inputs + _tensors(result)
        if any(one.is_cuda for one in tensors):
            is_read = operator is torch.ops.aten._local_scalar_dense.default
            if is_read or any(one.is_cpu and one.dim() for one in tensors):
                raise RuntimeError(f"{operator} is not permitted when the stream is capturing")
            self.overwritten += before
            self.calls.append((operator, args, kwargs, result))
        return result


class RecordedGraph:
    is_capturing = False

    def replay(self):
        with torch.no_grad():
            for operator, args, kwargs, result in self.calls:
                for kept, new in zip(_tensors(result), _tensors(operator(*args, **kwargs)), strict=True):
                    if kept.data_ptr() != new.data_ptr():
                        kept.data.copy_(new)


@contextmanager
def _capture(graph):
    RecordedGraph.is_capturing = True
    try:
        with _Recorder() as recorder:
            yield
    finally:
        RecordedGraph.is_capturing = False
    graph.calls = recorder.calls
    for tensor, values in reversed(recorder.overwritten):
        if 0 not in tensor.stride():
            tensor.data.copy_(values)


def install(monkeypatch):
    monkeypatch.setattr(torch.cuda, "CUDAGraph", RecordedGraph)
    monkeypatch.setattr(torch.cuda, "graph", _capture)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: RecordedGraph.is_capturing)
