"""The loader that `Learner.share` returns."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch

from isles.workers.learner.loop.script_loader import ScriptLoader


class SharedLoader:
    """Yields this worker's batches while its loop trains, and otherwise the script's own, as under `no_grad`.

    Its length and attributes are those of the script's loader.
    """

    script_loader: ScriptLoader
    _find_loop: Callable[[], Any]

    def __init__(self, loader: ScriptLoader, find_loop: Callable[[], Any]) -> None:
        vars(self).update(script_loader=loader, _find_loop=find_loop)

    def __len__(self) -> int:
        return len(self.script_loader.original)

    def __iter__(self) -> Iterator[Any]:
        if not torch.is_grad_enabled():
            yield from self.script_loader.original
            return
        if self._find_loop() is None:
            for batch in self.script_loader.original:
                yield batch
                if self._find_loop() is not None:  # the script has loaded its first batch before the loop
                    break
        if (loop := self._find_loop()) is not None:
            yield from loop.batches()

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "script_loader").original, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.script_loader.original, name, value)
