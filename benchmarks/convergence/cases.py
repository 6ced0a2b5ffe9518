"""The model and the step times that the studies on the virtual clock share."""

from collections.abc import Mapping
from typing import Final

TASK: Final[Mapping[str, int | float]] = frozendict(
    {
        "layers": 2,
        "width": 64,
        "heads": 2,
        "context": 64,
        "batch_size": 4,
        "learning_rate": 3e-3,
        "validation_windows": 512,
    }
)
"""The built-in GPT with 131,072 parameters."""
EVEN: Final = 0.18
"""Spread of step times unless a row says otherwise: from 0.91 to 1.09 of the average."""
WIDE: Final = 1.2
"""Step times from 0.4 to 1.6 of the average."""
OUTAGE: Final = (0.3, 0.6)
"""Start and end of a learner's outage, as fractions of the run."""
