"""A hook that a copy of its module does not inherit."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any


class ModuleHook:
    """Calls a function, but does nothing in a copied or pickled model, which then needs neither the learner nor isles.

    torch copies a module's hooks with it, and has no way to exclude one. Its global hooks are not copied, but those
    that run before a forward pass get no keyword arguments, and there are none for `load_state_dict`.
    """

    def __init__(self, call: Callable[..., None]) -> None:
        self._call = call

    def __call__(self, *arguments: Any) -> None:
        self._call(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        # The standard library has no function that only ignores its arguments. Logging at NOTSET does just that.
        return partial, (logging.getLogger().log, logging.NOTSET, "")
