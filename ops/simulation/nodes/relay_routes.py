"""The relays of a simulated world, and by which way each learner goes: through one of them, or to the home broker.

When a process takes the other way is decided by its own clock (`isles.proto.client.failover`). Here chance decides, so that it
happens at moments at which it never should, too.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final

from isles.ops.simulation.delivery import Delivery
from isles.ops.simulation.network import LAN
from isles.ops.simulation.nodes.learner import LearnerActor
from isles.ops.simulation.nodes.process import Clock, Place, Process
from isles.ops.simulation.nodes.relay import RelayMachine
from isles.ops.simulation.relay_scenario import Relaying

LEAVE_CHANCE: Final = 0.01
"""That a learner leaves its relay between two steps, though nothing may be wrong with it."""
FLEE_CHANCE: Final = 0.2
"""The same if the relay is down."""
RETURN_CHANCE: Final = 0.05
COPY_SECONDS: Final = 15.0
"""Between two copies of a relay's disk, one of which is put back some day."""


class Relays:
    """All of them."""

    def __init__(
        self,
        drawn: Relaying,
        home: Delivery,
        chance: random.Random,
        draw_clock: Callable[[], Clock],
        draw_token: Callable[[], str],
    ) -> None:
        """They start at once."""
        self._drawn = drawn
        self._home = home
        self._chance = chance
        self.machines = [
            RelayMachine(f"relay-{number}", region, drawn.settings, home, chance, draw_clock, draw_token)
            for number, region in enumerate(drawn.regions)
        ]
        if self.machines:
            home.timeline.plan(COPY_SECONDS * chance.random(), self._copy_disks)

    def _copy_disks(self) -> None:
        self._home.timeline.plan(self._home.timeline.now + COPY_SECONDS, self._copy_disks)
        for machine in self.machines:
            machine.copy_disk()

    @property
    def deliveries(self) -> list[Delivery]:
        """What carries messages within each region."""
        return [machine.delivery for machine in self.machines]

    @property
    def are_empty(self) -> bool:
        """Whether the home broker has all that they were given."""
        return all(machine.is_empty for machine in self.machines)

    def relay_of(self, place: Place) -> RelayMachine | None:
        """The relay that a learner knows, for good: with two in its region, one of them."""
        near = [machine for machine in self.machines if machine.region == place.region]
        return near[place.index // 3 % len(near)] if near else None

    def first_way(self, place: Place) -> Delivery:
        """Who carries what a learner says when it starts."""
        machine = self.relay_of(place)
        return self._home if machine is None else machine.delivery

    def consider_way(self, process: Process[LearnerActor], place: Place) -> bool:
        """A learner may take the other way; whether it does."""
        machine = self.relay_of(place)
        if machine is None or not self._drawn.has_way_home:
            return False
        if process.delivery is self._home:
            is_leaving = machine.is_up and self._chance.random() < RETURN_CHANCE
            target = machine.delivery
        else:
            is_leaving = self._chance.random() < (LEAVE_CHANCE if machine.is_up else FLEE_CHANCE)
            target = self._home
        if is_leaving:
            self._home.timeline.say(f"{process.name} goes to {target.name}")
            target.adopt(process)
        return is_leaving

    def region_of(self, process: Process[Any], place: Place) -> str:
        """Whose weather its messages meet."""
        return place.region if process.delivery is self._home else LAN
