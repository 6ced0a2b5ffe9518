"""Lightweight dataclasses for frequently created values, such as state machine events and instructions."""

from dataclasses import dataclass, field
from typing import dataclass_transform


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value[T](cls: type[T]) -> type[T]:
    """Make `cls` a hashable dataclass with slots that type checkers treat as frozen.

    Enforcing immutability at run time would make construction four times slower.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)
