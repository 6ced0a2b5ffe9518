"""Values that are made by the thousand, such as the events and instructions of the pure cores."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

_T = TypeVar("_T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[_T]) -> type[_T]:
    """Makes a class a frozen dataclass with slots.

    Only type checkers see that it is frozen: to make one that refuses assignments at run time takes four times as long.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)
