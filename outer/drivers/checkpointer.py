"""Periodic background checkpoints of a fragment's full state.

A commit stores a version's inputs. A checkpoint saves a new outer from recomputing versions and lets the store prune
older payloads. Rounds continue during a checkpoint, and a failed checkpoint loses no data.
"""

import math
from collections import deque
from collections.abc import Callable
from functools import partial

from isles.outer.drivers.compute import CachedState, Encoded, encode_part
from isles.outer.drivers.concurrency import Release
from isles.outer.drivers.context import OuterContext, SharedResources, Slot
from isles.outer.merge.interface import PARTS, MergeBackend
from isles.proto.client.protocol import as_error
from isles.proto.messages import BlobRef, Checkpoint, Done, Fenced, Message, Stored, Upload
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import CHECKPOINT_VERSIONS_MIN


class _Attempt:
    """A queued or running checkpoint."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.release: Release = lambda: None
        """Releases the permit, if one is held."""
        self.version = 0
        self.is_early = False
        self.slot: Slot | None = None
        self.blobs: dict[str, BlobRef] = {}
        self.began_at = 0.0
        self.began_at_shared = 0.0
        """The start on the limiter's shared clock."""


class Checkpointer:
    """Writes the checkpoints of one fragment, one at a time."""

    def __init__(
        self,
        fragment: int,
        context: OuterContext,
        resources: SharedResources,
        backend: MergeBackend,
        logger: Logger,
        *,
        versions_max: int,
        bytes_max: int,
        head: Callable[[], CachedState | None],
        then: Callable[[], None],
        replay_seconds_min: float = math.inf,
    ) -> None:
        """Create a checkpointer that reads the newest committed state from `head` and calls `then` on success.

        `bytes_max` must be at least the state size, so that a checkpoint never takes more space than it frees.
        A replay shorter than `replay_seconds_min` is not worth an early checkpoint.
        """
        self.version: int | None = None
        """Version of the newest stored checkpoint, or None if not yet known."""
        self._fragment = fragment
        self._context = context
        self._resources = resources
        self._backend = backend
        self._logger = logger
        self._versions_max = versions_max
        self._bytes_max = bytes_max
        self._head = head
        self._then = then
        self._payload_bytes: dict[int, int] = {}
        self._replay_seconds_min = replay_seconds_min
        self._merge_seconds: deque[float] = deque(maxlen=CHECKPOINT_VERSIONS_MIN)
        self._checkpoint_seconds = 0.0
        """Cost of the last checkpoint. Loading it moves the same bytes the other way."""
        self._attempt: _Attempt | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a checkpoint is queued or running."""
        return self._attempt is not None

    def learn(self, version: int) -> None:
        """Record the newest checkpoint version reported by the store."""
        self.version = version
        self._payload_bytes = {number: size for number, size in self._payload_bytes.items() if number > version}

    def count(self, payload_bytes: dict[int, int]) -> None:
        """Record the input payload bytes of each given version."""
        self._payload_bytes.update(payload_bytes)

    def time_merge(self, seconds: float) -> None:
        """Record the cost of a version, which a replay would pay again."""
        self._merge_seconds.append(seconds)

    @property
    def is_due(self) -> bool:
        """Whether the versions, payload bytes or replay time since the last checkpoint have reached their limit."""
        held = self._head()
        if held is None or self.version is None or held.point.version <= self.version:
            return False
        num_versions = held.point.version - self.version
        replay_seconds = num_versions * min(self._merge_seconds, default=0.0)  # one slow merge decides nothing
        is_cheaper = replay_seconds > max(self._checkpoint_seconds, self._replay_seconds_min)
        if is_cheaper and num_versions >= CHECKPOINT_VERSIONS_MIN:
            return True
        return num_versions >= self._versions_max or sum(self._payload_bytes.values()) >= self._bytes_max

    @property
    def is_behind(self) -> bool:
        """Whether the head has no checkpoint."""
        held = self._head()
        return held is not None and self.version is not None and held.point.version > self.version

    def begin(self, epoch: int) -> None:
        """Queue a checkpoint under this lease epoch. It captures the head at the time it starts."""
        if self._attempt is None:
            self._attempt = _Attempt(epoch)
            self._resources.checkpoints.join(partial(self._start, self._attempt), self._backend.state_bytes)

    def drop(self) -> None:
        """Cancel the current checkpoint after losing the lease. The next lease holder writes its own."""
        if self._attempt is not None:
            self._end(self._attempt)

    def _start(self, attempt: _Attempt, release: Release) -> None:
        held = self._head()
        if attempt is not self._attempt or held is None:
            release()
            if attempt is self._attempt:
                self._attempt = None
            return
        attempt.release, attempt.version = release, held.point.version
        attempt.is_early = not self.is_due
        attempt.slot, attempt.began_at = self._resources.states.share(held.slot), self._context.now()
        attempt.began_at_shared = self._resources.checkpoints.shared_seconds()
        self._store_next(attempt, list(PARTS))

    def _store_next(self, attempt: _Attempt, parts: list[str]) -> None:
        """Encode and upload the parts sequentially, so that only one is in memory."""
        assert attempt.slot is not None
        if not parts:
            self._confirm(attempt)
            return
        slot = self._resources.states.share(attempt.slot)
        call = partial(encode_part, self._resources.states, slot, parts[0], self._backend)
        self._context.work_in_background(call, partial(self._handle_encoded, attempt, attempt.slot, parts))

    def _handle_encoded(self, attempt: _Attempt, slot: Slot, parts: list[str], encoded: Encoded | None) -> None:
        self._resources.states.drop(slot)
        if attempt is not self._attempt:
            return
        if encoded is None:
            self._store_next(attempt, parts[1:])
            return
        earlier = tuple(blob.digest for blob in attempt.blobs.values())
        attempt.blobs[parts[0]] = encoded.blob
        upload = Upload(blob=encoded.blob, checkpoint_of=self._fragment, earlier_parts=earlier)
        self._context.ask(upload, partial(self._handle_stored, attempt, parts), encoded.payload)

    def _handle_stored(self, attempt: _Attempt, parts: list[str], reply: Message) -> None:
        if attempt is not self._attempt:
            return
        if isinstance(reply, Stored):
            self._store_next(attempt, parts[1:])
        else:
            self._fail(attempt, reply)

    def _confirm(self, attempt: _Attempt) -> None:
        message = Checkpoint(
            fragment=self._fragment,
            epoch=attempt.epoch,
            version=attempt.version,
            parameters=attempt.blobs["parameters"],
            momentum=attempt.blobs.get("momentum"),
            remainder=attempt.blobs.get("remainder"),
            is_early=attempt.is_early,
        )
        self._context.ask(message, partial(self._handle_done, attempt))

    def _handle_done(self, attempt: _Attempt, reply: Message) -> None:
        if attempt is not self._attempt:
            return
        if not isinstance(reply, Done):
            self._fail(attempt, reply)
            return
        self.learn(attempt.version)
        self._checkpoint_seconds = self._resources.checkpoints.shared_seconds() - attempt.began_at_shared
        self._logger.info(
            "checkpoint.stored",
            fragment=self._fragment,
            version=attempt.version,
            bytes=sum(blob.size_bytes for blob in attempt.blobs.values()),
            seconds=round(self._context.now() - attempt.began_at, 6),
        )
        self._end(attempt)
        self._then()

    def _fail(self, attempt: _Attempt, reply: Message) -> None:
        """End a failed attempt. The next commit retries, and lease renewal reports a lost lease."""
        self._end(attempt)
        if isinstance(reply, Fenced):
            return
        error = as_error(reply)
        self._logger.warning(
            "message.refused", code=error.code, text=error.text, fragment=self._fragment, ask="checkpoint"
        )

    def _end(self, attempt: _Attempt) -> None:
        self._attempt = None
        if attempt.slot is not None:
            self._resources.states.drop(attempt.slot)
        attempt.release()
