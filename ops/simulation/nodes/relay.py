"""Host of a simulated relay: the production relay core and store on an in-memory disk.

A relay acts as the broker for its region, so it has its own `Delivery`. The home broker sees each upstream link as a
separate client process.
"""

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from isles.brokers.base import events as broker
from isles.brokers.base.relay_limits import RelayingSettings
from isles.brokers.relay.core import Relay
from isles.brokers.relay.events import (
    End,
    Instruction,
    KeepKeys,
    Recheck,
    RelayDiskInstruction,
    SendUp,
    UpstreamMessage,
)
from isles.brokers.relay.store import DIGEST_LENGTH, RelayFolder
from isles.brokers.store.blobs import FolderBlobs
from isles.ops.simulation.delivery import Delivery, Link
from isles.ops.simulation.disk import FOLDER, PowerLostError, SimulatedFiles
from isles.ops.simulation.invariants import CreditChecker
from isles.ops.simulation.nodes.process import Clock, Process
from isles.proto.client.protocol import Send
from isles.proto.messages import BlobRef, Channel, Hint, Message

TICK_SECONDS: Final = 0.5
DOWN_SECONDS: Final = (0.1, 6.0)
"""Range of delays before a relay restarts."""
DISK_SECONDS: Final = 0.002
"""Duration of one disk operation."""
RELAY_FOLDER: Final = Path()


class RelayMachine:
    """Runs successive relay processes on one store."""

    def __init__(
        self,
        name: str,
        region: str,
        settings: RelayingSettings,
        home: Delivery,
        rng: random.Random,
        draw_clock: Callable[[], Clock],
        draw_token: Callable[[], str],
    ) -> None:
        """Start the relay. `home` carries the messages between the home broker and its clients."""
        self.name = name
        self.region = region
        self.outbox: list[broker.Send] = []
        self.notifications: list[Hint] = []
        self.links: list[Process[Link]] = []
        """Upstream connections. Empty while the relay is down."""
        self._settings = settings.model_copy(update={"id": name, "region": region})
        self._home = home
        self._timeline = home.timeline
        self._rng = rng
        self._draw_clock = draw_clock
        self._draw_token = draw_token
        self._files = SimulatedFiles(rng)
        self._old_files: dict[str, bytes] = {}
        """The latest disk backup."""
        self._disk_queue: deque[RelayDiskInstruction] = deque()
        self._num_planned = 0
        self._disk_free_at = 0.0
        self._num_starts = 0
        credit = CreditChecker(settings.chunk_bytes, settings.credit_chunks)
        self.delivery = Delivery(self._timeline, home.network, self, credit, home.accepted, name=name)
        self._start()

    # -------------------------------------------------------------------------------------------------------- lifecycle

    @property
    def is_up(self) -> bool:
        """Whether a relay process exists, even a frozen one."""
        return bool(self.links)

    @property
    def is_empty(self) -> bool:
        """Whether the relay is up and has forwarded its entire outbox to the home broker."""
        return self.is_up and not self._core.state.outbox.num_waiting

    @property
    def _now(self) -> float:
        return self.links[0].clock.at(self._timeline.now)

    @property
    def _frozen_until(self) -> float:
        return self.links[0].frozen_until

    def _start(self) -> None:
        self._timeline.trace(f"{self.name} starts")
        self._num_starts += 1
        clock = self._draw_clock()
        blobs = FolderBlobs(FOLDER, self._files)
        self._folder = RelayFolder(blobs, lambda blob: _bytes_of(blobs, blob), RELAY_FOLDER, self._files)
        now = clock.at(self._timeline.now)
        self._core = Relay(self.name, self._settings, self._draw_token(), now, kept=self._folder.find())
        for number in range(self._settings.upstream_connections):
            link = Link(partial(self._deliver_from_home, number))
            process = Process(self.name, self.region, b"", clock, link, self._home)
            self._home.adopt(process)
            self.links.append(process)
        self._do(self._core.start())
        self._tick(self._num_starts)

    def die(self) -> None:
        """Kill the relay and schedule its restart."""
        if not self.links:
            return
        self._timeline.trace(f"{self.name} ends")
        for link in self.links:
            link.is_alive = False
            link.backlog.clear()
            del self._home.processes[link.connection]
        self.links = []
        self.outbox.clear()
        self.notifications.clear()
        self._disk_queue.clear()
        self._num_planned = 0
        self._disk_free_at = self._timeline.now
        self._timeline.plan(self._timeline.now + self._rng.uniform(*DOWN_SECONDS), self._start)

    # --------------------------------------------------------------------------------------------------- event handling

    def deliver(self, event: broker.MessageArrived) -> None:
        """Handle a message from a client in the region."""
        self._do(self._core.handle(event, self._now))

    def _deliver_from_home(self, link: int, channel: Channel, message: Message, payload: Any) -> None:
        self._do(self._core.handle(UpstreamMessage(link, channel, message, payload), self._now))

    def drop_or_defer(self, later: Callable[..., None], *arguments: Any) -> bool:
        if not self.links:
            return True
        if self._frozen_until > self._timeline.now:
            self.links[0].backlog.append(partial(later, *arguments))
            return True
        return False

    def _do(self, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            match instruction:
                case broker.Send():
                    self.outbox.append(instruction)
                case broker.Publish(hint):
                    self.notifications.append(hint)
                case SendUp(link, channel, message, payload):
                    self.links[link].actor.outbox.append(Send(channel, message, payload))
                case broker.Log() | KeepKeys() | Recheck():
                    pass
                case End(code, text):
                    self._timeline.trace(f"{self.name} is refused ({code}): {text}")
                    self.die()
                    return
                case _:
                    self._disk_queue.append(instruction)
        for process in self.links:
            self._home.flush(process)
        self.delivery.flush_broker()

    def plan_disk(self) -> None:
        while len(self._disk_queue) > self._num_planned:
            self._num_planned += 1
            self._disk_free_at = max(self._disk_free_at, self._timeline.now) + DISK_SECONDS
            self._timeline.plan(self._disk_free_at, self._work, self._num_starts)

    def _work(self, start: int) -> None:
        if start != self._num_starts or self.drop_or_defer(self._work, start):
            return
        self._num_planned -= 1
        try:
            event = self._folder.perform(self._disk_queue.popleft())
        except PowerLostError:
            self.lose_power()
            return
        if event is not None:
            self._do(self._core.handle(event, self._now))

    def _tick(self, start: int) -> None:
        if start != self._num_starts or not self.links:
            return
        self._timeline.plan(self._timeline.now + TICK_SECONDS, self._tick, start)
        if self._frozen_until <= self._timeline.now:
            self._do(self._core.handle(broker.Tick(self._files.free), self._now))

    # ----------------------------------------------------------------------------------------------------------- faults

    def freeze(self, until: float) -> None:
        """Suspend the relay."""
        for link in self.links:
            link.frozen_until = until
            self._timeline.plan(until, link.thaw)

    def fail_power(self, after: int) -> None:
        """Cut power after `after` more disk operations, if that many occur."""
        self._files.operations_left = after

    def lose_power(self) -> None:
        """Cut power immediately."""
        self.die()
        self._files.fail_power()

    def lose_disk(self) -> None:
        """Kill the relay and erase its disk."""
        self.die()
        self._files.put_all({})

    def copy_disk(self) -> None:
        """Take a backup of the disk."""
        self._old_files = self._files.copy_all()

    def roll_back_disk(self) -> None:
        """Kill the relay and roll its disk back to the latest backup."""
        self.die()
        self._files.put_all(self._old_files)

    def corrupt(self) -> str:
        """Corrupt a stored blob and describe the damage. Returns "" if no blob is intact."""
        names = [
            one for one in self._files.names(FOLDER) if len(one) == DIGEST_LENGTH and not self._files.is_corrupt(one)
        ]
        if not names:
            return ""
        digest = self._rng.choice(names)
        return f"{self._files.corrupt(digest)} of blob {digest[:12]}"

    def heal(self) -> None:
        """Cancel any scheduled power failure. The simulator resumes the links along with all other processes."""
        self._files.operations_left = None


def _bytes_of(blobs: FolderBlobs, blob: BlobRef) -> bytes:
    return blobs.read(blob, 0, blob.size_bytes)
