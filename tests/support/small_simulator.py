"""Small turn-based simulator that checks conservation of work across learners, two outers and a broker.

Each seed is a schedule of message loss, duplication, reordering, crashes of all three roles, freezes, zombies, stale
checkpoints and poisoned items. A fault-free phase follows, in which every learner must get a contribution merged, and
then a drain. At the end, every unit of work must be accounted for.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from isles.brokers.core import events as broker
from isles.brokers.core.limits import RoutingSettings
from isles.ops.simulation.invariants import InvariantChecker
from isles.ops.simulation.nodes.broker import BrokerActor, Crash
from isles.ops.simulation.nodes.learner import Checkpoint, LearnerActor
from isles.ops.simulation.nodes.outer import OuterActor
from isles.ops.simulation.values import UP_QUANTUM, ZERO, ItemId
from isles.outer.settings import OuterSettings
from isles.proto.client.protocol import Send
from isles.proto.errors import RefusedError
from isles.proto.manifest import Manifest, TensorSpec
from isles.proto.messages import Message
from isles.proto.observability.logs import ListLogger
from isles.proto.run_record import ApplyRule, Budget, RunRecord, SyncSettings

TURNS_FAULTY: Final = 110
TURNS_FAULT_FREE_MAX: Final = 1_500
"""Turn limit for the fault-free and drain phases. A run that exceeds it is considered stuck."""
TURN_SECONDS: Final = 0.25
CHECKPOINTS_KEPT: Final = 4
LATE_CHANCE: Final = 0.2
"""Probability that an outer's computation is still running when the next message arrives."""


class InvariantError(AssertionError):
    """A seed violated an invariant."""


@dataclass(frozen=True)
class Faults:
    """Probability of each fault per opportunity. Each seed samples its own and disables some faults entirely."""

    loss: float = 0.0
    duplicate: float = 0.0
    notification_loss: float = 0.0
    broker_crash: float = 0.0
    outer_crash: float = 0.0
    learner_crash: float = 0.0
    zombie: float = 0.0
    poison: float = 0.0

    @classmethod
    def draw(cls, rng: random.Random) -> Faults:
        def some(most: float) -> float:
            return 0.0 if rng.random() < 0.4 else most * rng.random()

        return cls(
            loss=some(0.25),
            duplicate=some(0.2),
            notification_loss=some(0.8),
            broker_crash=some(0.01),
            outer_crash=some(0.06),
            learner_crash=some(0.03),
            zombie=some(0.5),
            poison=some(0.03),
        )


@dataclass(frozen=True)
class _Envelope:
    """A message in flight."""

    connection: bytes
    is_to_broker: bool
    item: Any


@dataclass
class SmallSimulator:
    """The actors, in-flight messages and invariant checker of one seed."""

    seed: int
    rule: ApplyRule = "rebase"
    num_learners: int = 3
    num_fragments: int = 1
    in_flight: list[_Envelope] = field(default_factory=list)
    now: float = 0.0

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)
        self.faults = Faults.draw(self.rng)
        rng = self.rng
        self.sync = SyncSettings(
            interval_steps=rng.choice((1, 2, 4, 7)),
            num_fragments=self.num_fragments,
            apply_rule=self.rule,
            quorum=rng.choice((1, 1, 2, self.num_learners + 2)),
            horizon_versions=rng.choice((1, 2, 64)),
            has_cues=rng.random() < 0.7,
            grace_max_seconds=rng.choice((0.0, 0.5, 2.0)),
            has_fractional_steps=False,
        )
        settings = RoutingSettings(
            chunk_bytes=4096,
            credit_chunks=rng.choice((1, 8)),
            learner_lease_seconds=rng.choice((4.0, 10.0)),
            versions_kept=rng.choice((2, 3, 8)),
            num_shards=8,
            quarantine_rejections=0,  # learners must keep contributing after poisoned items
        )
        self._increments: dict[tuple[ItemId, int], int] = {}
        self._poisoned: dict[tuple[ItemId, str], bool] = {}
        self.broker = BrokerActor(settings, self.draw_token)
        self.invariants = InvariantChecker(self.num_fragments, self.broker.index, self.broker.stored, self.increment)
        self.broker.on_durable = self.invariants.observe
        self.outer_settings = OuterSettings(
            list_seconds=1.0,
            checkpoint_versions=rng.choice((1, 3, 10, 30)),
            payload_cache_bytes=rng.choice((0, 1 << 20)),
        )
        self.logger = ListLogger()
        """Shared by all outers."""
        self._init_run()
        self.learners: dict[bytes, LearnerActor] = {}
        self.outers: dict[bytes, OuterActor] = {}
        self.zombies: list[bytes] = []
        self.checkpoints: dict[str, list[Checkpoint]] = defaultdict(list)
        self.num_restarts = 0
        self.num_resets = 0
        self._num_connections = 0
        for index in range(self.num_learners):
            self._start_learner(f"l{index}", index, None)
        for name in ("outer-a", "outer-b"):
            self._start_outer(name)

    @property
    def num_recomputed(self) -> int:
        """Number of versions that outers recomputed."""
        return sum(fields["num_versions"] for _, event, fields in self.logger.records if event == "state.recovered")

    # ------------------------------------------------------------------------------------------------------- randomness

    def draw_token(self) -> str:
        return f"{self.rng.getrandbits(64):016x}"

    def increment(self, item_id: ItemId, fragment: int) -> int:
        """Return the parameter change from an inner step on an item. It is fixed on first use."""
        return self._increments.setdefault((item_id, fragment), self.rng.randint(-9, 9))

    def is_poisoned(self, item_id: ItemId, outer: str) -> bool:
        """Return whether this outer rejects contributions that contain the item."""
        if (item_id, outer) not in self._poisoned:
            self._poisoned[item_id, outer] = self.rng.random() < self.faults.poison
        return self._poisoned[item_id, outer]

    # ---------------------------------------------------------------------------------------------------------- actors

    def _init_run(self) -> None:
        specs = [TensorSpec(f"t{number}", (1,), "float32", "parameter") for number in range(self.num_fragments)]
        manifest = Manifest.build(specs, {}, self.num_fragments)
        self.record = RunRecord(
            run="world",
            seed=self.seed,
            sync=self.sync,
            budget=Budget(tokens=1 << 40),
            manifest_digest=manifest.digest,
            manifest=manifest.to_text(),
        )
        self.broker.begin(self.record, ZERO.encode())

    def _connection(self) -> bytes:
        self._num_connections += 1
        return b"c%d" % self._num_connections

    def _start_learner(self, name: str, index: int, checkpoint: Checkpoint | None) -> None:
        learner = LearnerActor(
            name, index, self.draw_token(), self.sync, self.increment, checkpoint, offered=self.invariants.offered
        )
        self.learners[self._connection()] = learner
        learner.start(self.now)

    def _start_outer(self, name: str) -> None:
        outer = OuterActor(
            name,
            self.draw_token(),
            self.outer_settings,
            self.is_poisoned,
            self.draw_token,
            lambda: self.rng.random() < LATE_CHANCE,
            self.logger,
        )
        self.outers[self._connection()] = outer
        outer.start(self.now)

    def _crash_learner(self, connection: bytes, *, leaves_zombie: bool) -> None:
        """Replace a learner. With `leaves_zombie`, the old process keeps running until it is fenced."""
        learner = self.learners[connection]
        if leaves_zombie:
            self.zombies.append(connection)
        else:
            del self.learners[connection]
        self.num_restarts += 1
        self.num_resets += learner.num_resets
        learner.num_resets = 0
        kept = self.checkpoints[learner.learner]
        checkpoint = self.rng.choice(kept) if kept and self.rng.random() < 0.8 else None
        self._start_learner(learner.learner, learner.index, checkpoint)

    # --------------------------------------------------------------------------------------------------------- messages

    def _collect(self) -> None:
        """Move all outgoing messages to the in-flight list."""
        actors: dict[bytes, LearnerActor | OuterActor] = {**self.learners, **self.outers}
        for connection, actor in actors.items():
            self.in_flight += [_Envelope(connection, True, send) for send in actor.outbox]
            actor.outbox.clear()
        self.in_flight += [_Envelope(send.connection, False, send) for send in self.broker.outbox]
        self.broker.outbox.clear()
        for hint in self.broker.notifications:
            self.in_flight += [_Envelope(connection, False, hint) for connection in (*self.learners, *self.outers)]
        self.broker.notifications.clear()

    def _deliver_one(self, *, is_fault_free: bool) -> None:
        position = 0 if is_fault_free else self.rng.randrange(len(self.in_flight))
        envelope = self.in_flight[position]
        faults = Faults() if is_fault_free else self.faults
        is_notification = isinstance(envelope.item, Message)
        if self.rng.random() >= faults.duplicate:
            self.in_flight.pop(position)
        if self.rng.random() < (faults.notification_loss if is_notification else faults.loss):
            return
        if envelope.is_to_broker:
            send: Send = envelope.item
            event = broker.MessageArrived(send.channel, envelope.connection, send.message, send.payload)
            if not self.broker.deliver(event, self.now, self._crash_of_broker(faults)):
                self.broker.crash()
            return
        actor = self.learners.get(envelope.connection) or self.outers.get(envelope.connection)
        if actor is not None:
            message, payload = (
                (envelope.item, None) if is_notification else (envelope.item.message, envelope.item.payload)
            )
            actor.receive(message, payload, self.now)

    def _crash_of_broker(self, faults: Faults) -> Crash | None:
        if self.rng.random() >= faults.broker_crash:
            return None
        return self.rng.choice(("before commit", "before answers"))

    # ------------------------------------------------------------------------------------------------------------ turns

    def run(self) -> None:
        """Run all phases. Raises InvariantError, naming the seed, on any violation."""
        try:
            for _ in range(TURNS_FAULTY):
                self._turn(is_fault_free=False)
            self._heal()
            self.invariants.merged_by.clear()
            names = {learner.learner for learner in self.learners.values()}
            self._run_until(lambda: names <= self.invariants.merged_by, "some learner gets nothing merged")
            for learner in self.learners.values():
                learner.drain(self.now)
            self._run_until(self._is_drained, "the drain does not end")
            self.invariants.check_end(self.learners.values(), self._num_losses())
            self.invariants.check_outers(self.outers.values())
        except (AssertionError, RefusedError) as error:
            raise InvariantError(f"seed {self.seed}, {self.rule}, {self.num_fragments} fragments: {error}") from error

    def _turn(self, *, is_fault_free: bool) -> None:
        rng = self.rng
        self.now += TURN_SECONDS
        self.broker.tick(self.now)
        for connection, learner in list(self.learners.items()):
            self._turn_learner(connection, learner, is_fault_free=is_fault_free)
        for connection, outer in list(self.outers.items()):
            outer.tick(self.now)
            assert not outer.fatal_error, outer.fatal_error
            if not is_fault_free and rng.random() < self.faults.outer_crash:
                del self.outers[connection]
                self._start_outer(outer.name)
        self._collect()
        for _ in range(len(self.in_flight) if is_fault_free else rng.randrange(2 * len(self.in_flight) + 1)):
            if self.in_flight:
                self._deliver_one(is_fault_free=is_fault_free)
            while self.broker.disk_queue and (is_fault_free or rng.random() < 0.8):
                if not self.broker.work(self.now, None if is_fault_free else self._crash_of_broker(self.faults)):
                    self.broker.crash()
            self._collect()

    def _turn_learner(self, connection: bytes, learner: LearnerActor, *, is_fault_free: bool) -> None:
        rng = self.rng
        learner.tick(self.now)
        learner.poll(self.now)
        if is_fault_free or rng.random() < 0.3:
            learner.ask_versions(self.now)
        if learner.session.is_draining:
            learner.boundary(self.now)
        elif rng.random() < 0.7:
            learner.step(self.now)
        if learner.session.is_ready and rng.random() < 0.15:
            kept = self.checkpoints[learner.learner]
            kept.append(learner.capture_checkpoint())
            del kept[:-CHECKPOINTS_KEPT]
        if learner.is_stopped:
            del self.learners[connection]
            if connection in self.zombies:
                self.zombies.remove(connection)
        elif not is_fault_free and connection not in self.zombies and rng.random() < self.faults.learner_crash:
            self._crash_learner(connection, leaves_zombie=rng.random() < self.faults.zombie)

    def _heal(self) -> None:
        """Start the fault-free phase: clear all faults, end the zombies and sometimes remove one learner."""
        for connection in self.zombies:
            self.learners.pop(connection, None)
        self.zombies.clear()
        self.faults = Faults()
        if self.rng.random() < 0.3:
            connection = self.rng.choice(list(self.learners))
            self.num_resets += self.learners.pop(connection).num_resets
            self.num_restarts += 1

    def _run_until(self, is_done: Callable[[], bool], timeout_message: str) -> None:
        for _ in range(TURNS_FAULT_FREE_MAX):
            if is_done():
                return
            self._turn(is_fault_free=True)
        raise AssertionError(timeout_message)

    def _is_drained(self) -> bool:
        states = [state for one in self.learners.values() for state in one.session.fragments]
        # A learner that restarted from a stale checkpoint has no base until its reset.
        is_settled = all(state.open is None and state.base is not None for state in states)
        return is_settled and not any(self.broker.index.num_pending().values()) and self._is_all_work_merged()

    def _is_all_work_merged(self) -> bool:
        return all(
            learner.account(fragment).quantised(UP_QUANTUM).is_zero
            for learner in self.learners.values()
            for fragment in range(self.num_fragments)
        )

    def _num_losses(self) -> int:
        return self.num_restarts + self.num_resets + sum(one.num_resets for one in self.learners.values())
