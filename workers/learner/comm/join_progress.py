"""Report the progress of a join."""

from typing import Final

from isles.proto.client.progress import Traffic
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import bytes_text
from isles.proto.runtime.clock import Clock

REPORT_SECONDS: Final = 10.0
"""Interval between progress lines. A shorter join logs none."""


class JoinProgress:
    """Logs `join.progressed` for one phase of a join."""

    def __init__(self, action: str, num_fragments: int, traffic: Traffic, clock: Clock, log: Logger) -> None:
        self.num_done = 0
        self._action = action
        self._num_fragments = num_fragments
        self._traffic = traffic
        self._clock = clock
        self._log = log
        self._began_at = self._logged_at = clock.now()
        self._bytes_before = traffic.sent + traffic.received

    def log_if_due(self) -> None:
        now = self._clock.now()
        if now - self._logged_at <= REPORT_SECONDS:
            return
        self._logged_at = now
        moved = self._traffic.sent + self._traffic.received - self._bytes_before
        text = (
            f"{self._action}: {self.num_done} of {self._num_fragments} fragments, {bytes_text(moved)} at "
            f"{8e-6 * moved / (now - self._began_at):.1f} Mbit/s"
        )
        self._log.info(
            "join.progressed", num_done=self.num_done, num_fragments=self._num_fragments, bytes=moved, text=text
        )
