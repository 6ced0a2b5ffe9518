"""Read the files of a stream in as many processes as the script's loader has, and ahead of the training.

Each open file stays in one process, and gives the same examples as on the training thread. The leases, the mixing and
the cursors therefore stay there. Each process is the only worker of a `DataLoader`, whose indices are requests.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch.utils.data import DataLoader, Dataset

from isles.workers.learner.data.leased_stream import StreamFiles
from isles.workers.learner.data.stream_shards import FileExamples, StreamSource
from isles.workers.learner.loader_signals import prefer_fork, shield_spawned_workers


class _Opening(NamedTuple):
    """One reading of a file."""

    serial: int
    source: int
    number: int
    epoch: int


type _Request = dict[_Opening, int]
"""All open files of a process, with the examples that it should read from each."""


@dataclass
class _Buffer:
    """The examples that were read ahead from one file."""

    examples: deque[tuple[Any, float]] = field(default_factory=deque)
    last_cost: float | None = None
    """The result of its `FileExamples`, once they have ended."""


class StreamProcesses:
    """The processes of one stream. They start when the first example is needed, and end with `close`.

    Args:
        files: The stream.
        loader: The script's, with at least one worker.
    """

    def __init__(self, files: StreamFiles, loader: DataLoader[Any]) -> None:
        self._processes = [_Process(files.sources, loader, number) for number in range(loader.num_workers)]
        self._serials = count()
        num_busy = math.ceil(loader.num_workers / len(files.sources))
        sources = [
            one._replace(read=partial(self._open, index), num_mixed=max(one.num_mixed, num_busy))
            for index, one in enumerate(files.sources)
        ]
        self.files = files._replace(sources=sources)
        """To be read in place of `files`. Enough of them are open at a time to keep all processes busy."""

    def close(self) -> None:
        for process in self._processes:
            process.close()

    def _open(self, source: int, number: int, epoch: int) -> FileExamples:
        process = min(self._processes, key=lambda one: len(one.buffers))
        buffer = process.buffers[_Opening(next(self._serials), source, number, epoch)] = _Buffer()
        return self._examples(process, buffer)

    def _examples(self, process: _Process, buffer: _Buffer) -> FileExamples:
        for one in self._processes:
            one.start()
        while buffer.examples or buffer.last_cost is None:
            if buffer.examples:
                example, cost = buffer.examples.popleft()
                yield _unpacked(example), cost
            else:
                process.receive()
        return buffer.last_cost


class _Process:
    """The training thread's end of one process."""

    def __init__(self, sources: Sequence[StreamSource], like: DataLoader[Any], number: int) -> None:
        self.buffers = WeakValueDictionary[_Opening, _Buffer]()
        """A file is open for as long as something reads its buffer."""
        self._batch_size = like.batch_size or 1
        self._replies: Iterator[dict[_Opening, _Buffer]] | None = None
        self._loader = DataLoader(
            _FileReader(sources),
            batch_size=None,
            sampler=iter(self._request, None),
            collate_fn=dict,
            num_workers=1,
            prefetch_factor=like.prefetch_factor,
            timeout=like.timeout,
            worker_init_fn=partial(_initialise, like.worker_init_fn, number),
            multiprocessing_context=prefer_fork(like).multiprocessing_context,
        )
        shield_spawned_workers(self._loader)

    def start(self) -> None:
        if self._replies is None and self.buffers:
            self._replies = iter(self._loader)

    def receive(self) -> None:
        """Wait for the answer to the oldest request, and send another. Raises what reading has raised."""
        assert self._replies is not None
        for opening, read in next(self._replies).items():
            if (buffer := self.buffers.get(opening)) is not None and buffer.last_cost is None:
                buffer.examples += read.examples
                buffer.last_cost = read.last_cost

    def close(self) -> None:
        self._replies = None

    def _request(self) -> _Request:
        """Ask for one batch in all. A file whose examples are taken less often than the others' sits out."""
        unfinished = {opening: one for opening, one in self.buffers.items() if one.last_cost is None}
        size = math.ceil(self._batch_size / max(1, len(unfinished)))
        return {opening: size if len(one.examples) <= size else 0 for opening, one in unfinished.items()}


class _FileReader(Dataset[dict[_Opening, _Buffer]]):
    """Answers the requests, in the process."""

    def __init__(self, sources: Sequence[StreamSource]) -> None:
        self._sources = sources
        self._open: dict[_Opening, FileExamples] = {}

    def __getitem__(self, request: _Request) -> dict[_Opening, _Buffer]:
        self._open = {
            one: self._open.get(one) or self._sources[one.source].read(one.number, one.epoch) for one in request
        }
        return {opening: _read(self._open[opening], size) for opening, size in request.items() if size}


def _read(examples: FileExamples, size: int) -> _Buffer:
    read = _Buffer()
    try:
        for _ in range(size):
            example, cost = next(examples)
            read.examples.append((_packed(example), cost))
    except StopIteration as end:
        read.last_cost = end.value or 0.0
    return read


def _initialise(own: Callable[[int], None] | None, number: int, _: int) -> None:
    if own is not None:
        own(number)


@dataclass
class _Bytes:
    """A tensor's values. The tensor itself would travel in shared memory, which takes a file descriptor for each."""

    values: Any
    dtype: torch.dtype
    shape: torch.Size


def _packed(value: Any) -> Any:
    if type(value) is torch.Tensor and value.layout == torch.strided and value.numel():
        return _Bytes(value.detach().contiguous().view(-1).view(torch.uint8).numpy(), value.dtype, value.shape)
    return _mapped(_packed, value)


def _unpacked(value: Any) -> Any:
    if type(value) is _Bytes:
        return torch.tensor(value.values, device="cpu").view(value.dtype).view(value.shape)
    return _mapped(_unpacked, value)


def _mapped(change: Callable[[Any], Any], value: Any) -> Any:
    """Change the parts of a container. A list of tokens is not looked through."""
    if type(value) is dict:
        return {key: change(one) for key, one in value.items()}
    is_nested = type(value) in (list, tuple) and value and not isinstance(value[0], int | float | str)
    return type(value)(map(change, value)) if is_nested else value
