"""The loader that `Learner.share` returns."""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat
from types import FrameType
from typing import Any

import torch

from isles.proto.errors import UsageError
from isles.workers.learner.loop.script_loader import ScriptLoader

type Load = Callable[[], Any]
"""Returns the next batch. The loops yield these, since an error in a batch would end a generator of batches."""


class BatchesEndedError(StopIteration, UsageError):
    """Ends an iteration as StopIteration does, and tells a script that does not expect the end what to write."""


class SharedLoader:
    """Yields this worker's batches while its loop trains, and otherwise the script's own, as under `no_grad`.

    Its attributes are those of the script's loader.
    """

    script_loader: ScriptLoader
    _find_loop: Callable[[], Any]

    def __init__(self, loader: ScriptLoader, find_loop: Callable[[], Any]) -> None:
        vars(self).update(script_loader=loader, _find_loop=find_loop)

    def __len__(self) -> int:
        return (torch.is_grad_enabled() and self.script_loader.shown_length) or len(self.script_loader.original)

    @property
    def dataset(self) -> Any:
        """The script's. After this worker's batches, `/ len(loader.dataset)` divides by their rows instead."""
        loader = self.script_loader
        dataset = loader.original.dataset
        if torch.is_grad_enabled() and loader.shown_length and _divides_by_length(sys._getframe(1)):  # noqa: SLF001
            return range(max(1, round(len(dataset) * loader.shown_share)))
        return dataset

    def __iter__(self) -> Iterator[Any]:
        return _Batches(self._loads(), self)

    def _loads(self) -> Iterator[Load]:
        loader = self.script_loader
        if not torch.is_grad_enabled():
            loader.shown_length = 0
            yield from own_loads(loader)
        if self._find_loop() is None:
            for load in own_loads(loader):
                yield load
                if self._find_loop() is not None:  # the script has loaded its first batch before the loop
                    break
        yield from self._find_loop().batches(loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "script_loader").original, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.script_loader.original, name, value)


class _Batches(Iterator[Any]):
    def __init__(self, loads: Iterator[Load], loader: SharedLoader) -> None:
        self._loads, self._loader = loads, loader

    def __len__(self) -> int:
        return len(self._loader)

    def __next__(self) -> Any:
        try:
            return next(self._loads)()
        except StopIteration:
            self._loads = iter(())
            raise BatchesEndedError(
                "The shared loader has no more batches for this worker, which gets only some of an epoch's. Write "
                "`for batch in loader`, in place of a loop over its length that calls `next`."
            ) from None


def _divides_by_length(frame: FrameType) -> bool:
    """Return whether the attribute that a frame is reading goes only into `/ len(...)`. Others need the real one."""
    code = list(dis.get_instructions(frame.f_code))
    match [one for one in code if one.offset > frame.f_lasti]:
        case [call, use, *_] if call.opname == "CALL" and use.opname == "BINARY_OP" and use.argrepr in ("/", "/="):
            starts = [one.positions and one.positions[::2] for one in code if one.argval == "len" or one is call]
            return starts.count(call.positions and call.positions[::2]) > 1  # the call begins with that name
    return False


def own_loads(loader: ScriptLoader) -> Iterator[Load]:
    """Return the loads of one iteration of the script's loader. The one after its last batch raises StopIteration."""
    return repeat(partial(next, iter(loader.original)))
