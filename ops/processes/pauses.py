"""Leave the time for which this process was suspended out of its timeouts. Performs no I/O."""

from dataclasses import dataclass
from typing import Final

PAUSE_SECONDS: Final = 5.0
"""A longer gap between polls means that this process was suspended (Ctrl-Z).

`isles up` polls ten times a second, and nothing between two polls takes this long.
"""


@dataclass(slots=True)
class PauseDetector:
    """Detects time during which this process was suspended, so that timeouts can exclude it."""

    polled_at: float

    def missed(self, now: float) -> float:
        """Return the seconds since the last call if they indicate a suspension, otherwise 0."""
        gap, self.polled_at = now - self.polled_at, now
        return gap if gap > PAUSE_SECONDS else 0.0
