"""How a run has ended. Performs no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

Status = Literal["finished", "interrupted", "failed"]

EXIT_CODES: Final[dict[Status, int]] = {"finished": 0, "interrupted": 130, "failed": 1}


@dataclass(frozen=True, slots=True)
class Finalized:
    """The model has been written, or that failed with `fault`."""

    fault: str = ""


@dataclass(frozen=True, slots=True)
class End:
    """The outcome that the summary reports."""

    status: Status
    text: str
    warnings: tuple[str, ...] = ()
    """One message for each process without which the run went on."""
    has_lost_evaluator: bool = False

    @property
    def exit_code(self) -> int:
        return EXIT_CODES[self.status]
