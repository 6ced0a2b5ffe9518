"""MLP sizes and the training plan of one learner."""

import json
from dataclasses import asdict, dataclass, field
from typing import Final

NUM_LAYERS: Final = 4
NUM_CLASSES: Final = 10
BATCH_SIZE: Final = 32
WIDTHS: Final = {"1.06 M": 512, "9.46 M": 1536, "100 M": 5000}
"""Layer widths by the number of parameters that they make: 1,055,754, 9,458,698 and 100,070,010."""


def num_parameters(width: int) -> int:
    """Return the MLP's parameter count for a layer width."""
    return NUM_LAYERS * (width + 1) * width + (width + 1) * NUM_CLASSES


@dataclass(frozen=True, slots=True)
class Plan:
    """One learner's configuration, passed as JSON on its command line."""

    name: str
    index: int
    """Zero-based index that determines the data and which learner accepts connections."""
    width: int
    record: str
    """File that gets a line for each inner step."""
    address: str = ""
    """Rendezvous address."""
    seed: int = 1
    interval: int = 20
    """Inner steps between two synchronisations of the whole model: H."""
    num_steps: int = 0
    """Number of inner steps, or 0 to run until the stop command."""
    pace_seconds: float = 0.0
    """Minimum duration of an inner step. Sleep fills the rest, in place of an accelerator's work."""
    counts_bytes: bool = False
    options: dict[str, str] = field(default_factory=dict)
    """System-specific options."""

    def text(self) -> str:
        return json.dumps(asdict(self))
