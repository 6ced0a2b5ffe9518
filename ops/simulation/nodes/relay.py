"""The machine that a simulated relay runs on: the real core and folder around a disk in memory.

To its region it is what the home broker is to everybody else, so its region has a `Delivery` of its own; to the home
broker each of its links is one process more.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from isles.brokers.core import events as broker
from isles.brokers.relay.core import Relay
from isles.brokers.relay.events import End, HomeSaid, Instruction, KeepKeys, Recheck, RelayDiskOrder, SendUp
from isles.brokers.relay.limits import RelayingSettings
from isles.brokers.relay.store import DIGEST_LENGTH, RelayFolder
from isles.brokers.store.blobs import FolderBlobs
from isles.ops.simulation.delivery import Delivery
from isles.ops.simulation.disk import FOLDER, PowerLostError, SimulatedFiles
from isles.ops.simulation.invariants import CreditBook
from isles.ops.simulation.nodes.process import Clock, Process
from isles.proto.client.protocol import Send
from isles.proto.messages import BlobRef, Channel, Chunk, Credit, Hint, Message

TICK_SECONDS: Final = 0.5
DOWN_SECONDS: Final = (0.1, 6.0)
"""From the end of a relay to the start of the next one, at least and at most."""
DISK_SECONDS: Final = 0.002
"""That each operation of its disk takes."""
RELAY_FOLDER: Final = Path()


class Link:
    """One of a relay's links, as the home broker sees it."""

    def __init__(self, hear: Callable[[Channel, Message, Any], None]) -> None:
        self.outbox: list[Send] = []
        self._hear = hear

    def receive(self, message: Message, payload: Any, now: float) -> None:
        """The home broker said something."""
        match message:
            case Hint():
                channel = Channel.EVENTS
            case Chunk() | Credit():
                channel = Channel.BULK
            case _:
                channel = Channel.CONTROL
        self._hear(channel, message, payload)


class RelayMachine:
    """One machine, one folder, and one relay after the other."""

    def __init__(
        self,
        name: str,
        region: str,
        settings: RelayingSettings,
        home: Delivery,
        chance: random.Random,
        draw_clock: Callable[[], Clock],
        draw_token: Callable[[], str],
    ) -> None:
        """`home` carries what is said between the home broker and everybody that talks to it."""
        self.name = name
        self.region = region
        self.outbox: list[broker.Send] = []
        self.hints: list[Hint] = []
        self.links: list[Process[Link]] = []
        """There are none while no relay runs."""
        self._settings = settings.model_copy(update={"id": name, "region": region})
        self._home = home
        self._timeline = home.timeline
        self._chance = chance
        self._draw_clock = draw_clock
        self._draw_token = draw_token
        self._files = SimulatedFiles(chance)
        self._old_files: dict[str, bytes] = {}
        """What was on the disk when it was last copied."""
        self._orders: deque[RelayDiskOrder] = deque()
        self._num_planned = 0
        self._disk_free_at = 0.0
        self._num_starts = 0
        credit = CreditBook(settings.chunk_bytes, settings.credit_chunks)
        self.delivery = Delivery(self._timeline, home.network, self, credit, name=name)
        self._start()

    # ------------------------------------------------------------------------------------------------------ its life

    @property
    def is_up(self) -> bool:
        """Whether a relay runs, be it frozen."""
        return bool(self.links)

    @property
    def is_empty(self) -> bool:
        """Whether everything that it was given is at home."""
        return self.is_up and not self._core.state.outbox.num_waiting

    @property
    def _now(self) -> float:
        return self.links[0].clock.at(self._timeline.now)

    @property
    def _frozen_until(self) -> float:
        return self.links[0].frozen_until

    def _start(self) -> None:
        self._timeline.say(f"{self.name} starts")
        self._num_starts += 1
        clock = self._draw_clock()
        blobs = FolderBlobs(FOLDER, self._files)
        self._folder = RelayFolder(blobs, lambda blob: _bytes_of(blobs, blob), RELAY_FOLDER, self._files)
        now = clock.at(self._timeline.now)
        self._core = Relay(self.name, self._settings, self._draw_token(), now, kept=self._folder.find())
        for number in range(self._settings.upstream_connections):
            link = Link(partial(self._hear_home, number))
            process = Process(self.name, self.region, b"", clock, link, self._home)
            self._home.adopt(process)
            self.links.append(process)
        self._do(self._core.start())
        self._tick(self._num_starts)

    def die(self) -> None:
        """The relay ends, whatever it was doing; the next one starts soon."""
        if not self.links:
            return
        self._timeline.say(f"{self.name} ends")
        for link in self.links:
            link.is_alive = False
            link.backlog.clear()
            del self._home.processes[link.connection]
        self.links = []
        self.outbox.clear()
        self.hints.clear()
        self._orders.clear()
        self._num_planned = 0
        self._disk_free_at = self._timeline.now
        self._timeline.plan(self._timeline.now + self._chance.uniform(*DOWN_SECONDS), self._start)

    # ------------------------------------------------------------------------------------------------------ its work

    def hear(self, event: broker.MessageArrived) -> None:
        """Somebody of the region said something."""
        self._do(self._core.handle(event, self._now))

    def _hear_home(self, link: int, channel: Channel, message: Message, payload: Any) -> None:
        self._do(self._core.handle(HomeSaid(link, channel, message, payload), self._now))

    def is_deaf(self, later: Callable[..., None], *arguments: Any) -> bool:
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
                    self.hints.append(hint)
                case SendUp(link, channel, message, payload):
                    self.links[link].actor.outbox.append(Send(channel, message, payload))
                case broker.Log() | KeepKeys() | Recheck():
                    pass
                case End(code, text):
                    self._timeline.say(f"{self.name} is refused ({code}): {text}")
                    self.die()
                    return
                case _:
                    self._orders.append(instruction)
        for process in self.links:
            self._home.flush(process)
        self.delivery.flush_broker()

    def plan_disk(self) -> None:
        while len(self._orders) > self._num_planned:
            self._num_planned += 1
            self._disk_free_at = max(self._disk_free_at, self._timeline.now) + DISK_SECONDS
            self._timeline.plan(self._disk_free_at, self._work, self._num_starts)

    def _work(self, start: int) -> None:
        if start != self._num_starts or self.is_deaf(self._work, start):
            return
        self._num_planned -= 1
        try:
            event = self._folder.perform(self._orders.popleft())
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

    # ------------------------------------------------------------------------------------------------- what befalls it

    def freeze(self, until: float) -> None:
        """The relay stands still."""
        for link in self.links:
            link.frozen_until = until
            self._timeline.plan(until, link.thaw)

    def fail_power(self, after: int) -> None:
        """The machine stops after so many operations of its disk, if it has as many to do."""
        self._files.operations_left = after

    def lose_power(self) -> None:
        """The machine stops now."""
        self.die()
        self._files.fail_power()

    def lose_disk(self) -> None:
        """The relay ends, and nothing is left of its folder."""
        self.die()
        self._files.put_all({})

    def copy_disk(self) -> None:
        """Somebody copies the folder."""
        self._old_files = self._files.copy_all()

    def put_old_disk_back(self) -> None:
        """The relay ends, and its folder is what it was when it was last copied."""
        self.die()
        self._files.put_all(self._old_files)

    def rot(self) -> str:
        """A blob is damaged where it lies; which one and how, "" if there is none that is whole."""
        names = [
            one for one in self._files.names(FOLDER) if len(one) == DIGEST_LENGTH and not self._files.is_rotten(one)
        ]
        if not names:
            return ""
        digest = self._chance.choice(names)
        return f"{self._files.rot(digest)} of blob {digest[:12]}"

    def heal(self) -> None:
        """Everything that is wrong with this machine ends; its links are thawed as all processes are."""
        self._files.operations_left = None


def _bytes_of(blobs: FolderBlobs, blob: BlobRef) -> bytes:
    return blobs.read(blob, 0, blob.size_bytes)
