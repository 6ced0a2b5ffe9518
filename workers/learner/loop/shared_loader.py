"""The loader that `Learner.share` returns."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat
from typing import Any

import torch

from isles.proto.errors import UsageError
from isles.workers.learner.loop.length_uses import length_uses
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

    @property
    def has_loop(self) -> bool:
        """Whether `steps` or `epochs` has been called."""
        return self._find_loop() is not None

    def __len__(self) -> int:
        loader = self.script_loader
        uses = length_uses() if loader.shown_length else {"factor"}
        if loader.is_in_pass:  # so that `i + 1 == len(loader)` steps on the gradients that are left
            is_own = uses == {"comparison"}
        else:
            is_own = "factor" not in uses and (torch.is_grad_enabled() or "divisor" in uses)
        return loader.shown_length if is_own else len(loader.original)

    def __iter__(self) -> Iterator[Any]:
        return _Batches(self._loads(), self)

    def __getitem__(self, index: Any) -> Any:
        return self.script_loader.original[index]

    def __setitem__(self, index: Any, batch: Any) -> None:
        self.script_loader.original[index] = batch

    def _loads(self) -> Iterator[Load]:
        loader = self.script_loader
        if not torch.is_grad_enabled():
            loader.shown_length = 0
            yield from own_loads(loader)
        if not self.has_loop:
            for load in own_loads(loader):
                yield load
                if self.has_loop:  # the script has loaded its first batch before the loop
                    break
        yield from self._find_loop().batches(loader)

    def __getattr__(self, name: str) -> Any:
        """After this worker's batches, `/ len(loader.dataset)` divides by their rows. So does that of `sampler`."""
        loader = object.__getattribute__(self, "script_loader")
        value, is_after = getattr(loader.original, name), loader.shown_length and not loader.is_in_pass
        if name in ("dataset", "sampler") and is_after and length_uses(name) == {"divisor"}:
            return range(max(1, round(len(value) * loader.shown_share)))
        return value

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


def own_loads(loader: ScriptLoader) -> Iterator[Load]:
    """Return the loads of one iteration of the script's loader. The one after its last batch raises StopIteration."""
    return repeat(partial(next, iter(loader.original)))
