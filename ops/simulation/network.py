"""Simulated network with latency, loss, duplication, reordering and partitions."""

import math
import random
from dataclasses import dataclass, field
from typing import Final, Literal

from isles.ops.simulation.faults import NetworkFault
from isles.proto.messages import Channel

Direction = Literal["up", "down"]
"""Up is toward the broker; down is away from it."""

REGIONS: Final = ("near", "far", "farthest")
LATENCY_SECONDS: Final = {"near": (0.001, 0.01), "far": (0.02, 0.08), "farthest": (0.1, 0.3)}
"""Range of one-way latency per region, sampled once per seed."""
LAN: Final = "LAN"
"""Pseudo-region for links between a relay and its learners. Regional faults affect only the external links."""
LAN_SECONDS: Final = 0.002
JITTER_FRACTION: Final = 0.3
LOSS_CHANCE: Final = 0.3
DUPLICATION_CHANCE: Final = 0.3
REORDERING_SECONDS: Final = 1.5
DELAY_SECONDS: Final = 4.0


@dataclass(frozen=True, slots=True)
class FaultWindow:
    """A temporary network fault on the links of one region or process."""

    kind: NetworkFault | Literal["blocked bulk"]
    target: str
    """A region or the name of a process."""
    until: float
    direction: Direction | None = None
    """Affected direction, or None for both."""

    def __str__(self) -> str:
        suffix = "" if self.direction is None else f", {self.direction} only"
        return f"{self.kind} at {self.target} until {self.until:.1f}{suffix}"


@dataclass
class Network:
    """All simulated links. Each connects one process to a broker or relay."""

    rng: random.Random
    num_lost: int = 0
    num_duplicated: int = 0
    _windows: list[FaultWindow] = field(default_factory=list)
    _targets: frozenset[str] = frozenset()
    """Regions and processes with an active fault."""
    _until: float = math.inf
    """Earliest end time of the active faults."""
    _arrived: dict[tuple[bytes, Direction, Channel], float] = field(default_factory=dict)
    """Link -> arrival time of its last in-order message, which later messages must not overtake."""

    def __post_init__(self) -> None:
        self._random = self.rng.random
        self._latency = {region: self.rng.uniform(*LATENCY_SECONDS[region]) for region in REGIONS}
        self._latency[LAN] = LAN_SECONDS

    def begin(self, window: FaultWindow) -> None:
        """Activate a network fault."""
        self._set_windows([*self._windows, window])

    def heal(self) -> None:
        """End all network faults."""
        self._set_windows([])

    def _set_windows(self, windows: list[FaultWindow]) -> None:
        self._windows = windows
        self._targets = frozenset(window.target for window in windows)
        self._until = min((window.until for window in windows), default=math.inf)

    def send(
        self, connection: bytes, name: str, region: str, direction: Direction, channel: Channel, time: float
    ) -> list[float]:
        """Return the arrival times of a message sent at `time`: none if lost, several if duplicated."""
        arrives = time + self._latency[region] * (1 + JITTER_FRACTION * self._random())
        link = connection, direction, channel
        if time >= self._until:
            self._set_windows([window for window in self._windows if window.until > time])
        if (targets := self._targets) and (name in targets or region in targets):
            active = [
                one for one in self._windows if one.target in (name, region) and one.direction in (None, direction)
            ]  # fmt: skip
            if active:
                return self._send_with_faults(active, link, arrives)
        before = self._arrived.get(link, 0.0)
        if arrives < before:
            return [before]
        self._arrived[link] = arrives
        return [arrives]

    def _send_with_faults(
        self, active: list[FaultWindow], link: tuple[bytes, Direction, Channel], arrives: float
    ) -> list[float]:
        """Return the arrival times of a message on a link with active faults."""
        rng = self.rng
        num_copies, is_in_order = 1, True
        for window in active:
            match window.kind:
                case "partition" | "one-way partition":
                    num_copies = 0
                case "blocked bulk" if link[2] is Channel.BULK:
                    num_copies = 0
                case "loss" if rng.random() < LOSS_CHANCE:
                    num_copies = 0
                case "duplication" if rng.random() < DUPLICATION_CHANCE:
                    num_copies *= 2
                case "reordering":
                    arrives += rng.random() * REORDERING_SECONDS
                    is_in_order = False
                case "delay":
                    arrives += DELAY_SECONDS * rng.random()
                case "clog":
                    arrives = max(arrives, window.until)
        if num_copies != 1:
            self.num_lost += num_copies == 0
            self.num_duplicated += num_copies > 1
        if is_in_order:
            arrives = self._arrived[link] = max(arrives, self._arrived.get(link, 0.0))
        later = [arrives + rng.random() * REORDERING_SECONDS for _ in range(num_copies - 1)]
        return [arrives, *later] if num_copies else []
