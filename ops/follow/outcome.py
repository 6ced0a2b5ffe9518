"""The end of a run, as `isles up` and `isles follow` report it. Performs no I/O."""

from dataclasses import dataclass
from typing import Final

from isles.ops.monitor.end_rules import Outcome

EXIT_CODES: Final[dict[Outcome, int]] = {"finished": 0, "interrupted": 130, "failed": 1}


@dataclass(frozen=True, slots=True)
class Finalized:
    """The model has been written, or that failed with `fault`."""

    fault: str = ""
    is_repeat: bool = False
    """The same final model was written before."""


@dataclass(frozen=True, slots=True)
class End:
    """The outcome that the summary reports."""

    status: Outcome
    text: str
    warnings: tuple[str, ...] = ()
    """One message for each process without which the run went on."""
    has_lost_evaluator: bool = False

    @property
    def exit_code(self) -> int:
        return EXIT_CODES[self.status]
