"""A crash, as a run folder keeps it and the views show it."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Crash:
    """A process that was given up, or that has died and not shown since that it works again."""

    name: str
    role: str
    region: str
    text: str
    """A sentence with its name and its error."""
    remedy: str = ""
    unix: float | None = None
    is_given_up: bool = False
