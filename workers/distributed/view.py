"""The properties of a learner that its leader sends to all ranks at the end of each collective call."""

from __future__ import annotations

from typing import Any, NamedTuple


class View(NamedTuple):
    """The values of the `Learner` properties of the same names, as msgpack data."""

    is_awaiting_shards: bool
    shards: dict[int, int]
    name: str
    tokens: int
    num_steps: int
    progress: float
    merged_progress: float
    budget_reached: bool
    is_connected: bool
    versions: dict[int, int]
    workload: dict[str, Any] | None
    seconds_blocked: float
    budget: dict[str, int | None]
    """That of `record`."""
    has_lost_broker: bool
    """Whether `broker_timeout_seconds` has expired."""
    state: dict[str, Any]
    """The result of `state_dict`."""
