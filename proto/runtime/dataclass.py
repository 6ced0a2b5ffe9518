"""Lightweight dataclasses for frequently created values, such as state machine events and instructions."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

_T = TypeVar("_T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[_T]) -> type[_T]:
    """Make `cls` a hashable dataclass with slots that type checkers treat as frozen.

    Enforcing immutability at run time would make construction four times slower.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)
