"""The loader that `Learner.share` returns."""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import repeat
from typing import Any

import torch

from isles.proto.errors import UsageError
from isles.workers.learner.checks.user_code import running_lines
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
        if torch.is_grad_enabled() and loader.shown_length and _is_divisor():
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


def _is_divisor() -> bool:
    """Return whether the script's present line reads `.dataset` only in `/ len(...)`. Others need the real one."""
    _, tree, line = next(running_lines(), (None, None, 0))
    return tree is not None and line in _divisor_lines(tree)


@cache
def _divisor_lines(tree: ast.AST) -> set[int]:
    divisors = set[ast.AST]()
    for node in ast.walk(tree):
        match node:
            case ast.BinOp(op=ast.Div(), right=ast.Call(ast.Name("len"), [one])):
                divisors.add(one)
            case ast.AugAssign(op=ast.Div(), value=ast.Call(ast.Name("len"), [one])):
                divisors.add(one)
    uses = {one for one in ast.walk(tree) if isinstance(one, ast.Attribute) and one.attr == "dataset"}
    return {one.lineno for one in uses & divisors} - {one.lineno for one in uses - divisors}


def own_loads(loader: ScriptLoader) -> Iterator[Load]:
    """Return the loads of one iteration of the script's loader. The one after its last batch raises StopIteration."""
    return repeat(partial(next, iter(loader.original)))
