"""Simulated relays and each learner's route: through a relay or directly to the home broker.

Production failover is driven by timeouts (`isles.proto.client.failover`). Here it is random, which also covers switches
at moments when they should never happen.
"""

import random
from collections.abc import Callable
from typing import Any, Final

from isles.ops.simulation.delivery import Delivery
from isles.ops.simulation.network import LAN
from isles.ops.simulation.nodes.learner import LearnerActor
from isles.ops.simulation.nodes.process import Clock, LearnerSlot, Process
from isles.ops.simulation.nodes.relay import RelayMachine
from isles.ops.simulation.relay_scenario import RelayScenario

LEAVE_CHANCE: Final = 0.01
"""Probability per step that a learner leaves a running relay."""
FAILOVER_CHANCE: Final = 0.2
"""Probability per step that a learner leaves a relay that is down."""
RETURN_CHANCE: Final = 0.05
COPY_SECONDS: Final = 15.0
"""Interval between backups of a relay's disk, which a fault may later restore."""


class Relays:
    """All relays of one simulation."""

    def __init__(
        self,
        scenario: RelayScenario,
        home: Delivery,
        rng: random.Random,
        draw_clock: Callable[[], Clock],
        draw_token: Callable[[], str],
    ) -> None:
        """Create and start the relays."""
        self._scenario = scenario
        self._home = home
        self._rng = rng
        self.machines = [
            RelayMachine(f"relay-{number}", region, scenario.settings, home, rng, draw_clock, draw_token)
            for number, region in enumerate(scenario.regions)
        ]
        if self.machines:
            home.timeline.plan(COPY_SECONDS * rng.random(), self._copy_disks)

    def _copy_disks(self) -> None:
        self._home.timeline.plan(self._home.timeline.now + COPY_SECONDS, self._copy_disks)
        for machine in self.machines:
            machine.copy_disk()

    @property
    def deliveries(self) -> list[Delivery]:
        """Each relay's `Delivery` for its local clients."""
        return [machine.delivery for machine in self.machines]

    @property
    def are_empty(self) -> bool:
        """Whether all relays have forwarded their outboxes to the home broker."""
        return all(machine.is_empty for machine in self.machines)

    def relay_of(self, slot: LearnerSlot) -> RelayMachine | None:
        """Return the relay permanently assigned to a learner, or None if its region has none."""
        near = [machine for machine in self.machines if machine.region == slot.region]
        return near[slot.index // 3 % len(near)] if near else None

    def initial_route(self, slot: LearnerSlot) -> Delivery:
        """Return the route that a learner uses at startup."""
        machine = self.relay_of(slot)
        return self._home if machine is None else machine.delivery

    def maybe_switch_route(self, process: Process[LearnerActor], slot: LearnerSlot) -> bool:
        """Randomly switch a learner to its other route, and return whether it switched."""
        machine = self.relay_of(slot)
        if machine is None or not self._scenario.has_direct_route:
            return False
        if process.delivery is self._home:
            is_leaving = machine.is_up and self._rng.random() < RETURN_CHANCE
            target = machine.delivery
        else:
            is_leaving = self._rng.random() < (LEAVE_CHANCE if machine.is_up else FAILOVER_CHANCE)
            target = self._home
        if is_leaving:
            self._home.timeline.trace(f"{process.name} goes to {target.name}")
            target.adopt(process)
        return is_leaving

    def region_of(self, process: Process[Any], slot: LearnerSlot) -> str:
        """Return the region whose latency and network faults apply to the process's messages."""
        return slot.region if process.delivery is self._home else LAN
