"""State machine that recovers a fragment's head from the newest checkpoint and later merge records. No I/O.

    start --> ReadCheckpoint --> ReadHistory <--> Recompute ... --> Recovered
          --> ReadHistory, starting from a cached state if the history contains it

Each state is verified against its committed digests, so the result is bit-identical or the outer exits with
RefusedError. Temporary failures, such as a deferred blob download, end in `GiveUp`, and a later attempt resumes from
the last recovered version. Missing data also ends in `GiveUp`, because the history may have advanced since it was
listed.
"""

from collections.abc import Callable, Sequence
from typing import Final

from isles.outer.rounds.merge_record import merge_record_error
from isles.proto.errors import RefusedError
from isles.proto.messages import VersionInfo
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.dataclass import value

HISTORY_PAGE_VERSIONS: Final = 64
"""Versions per history page, which is a few hundred kilobytes including merge records."""


@value
class StatePoint:
    """The version number and digests that identify a state."""

    version: int
    parameters_digest: str
    optimizer_digest: str

    def is_of(self, info: VersionInfo) -> bool:
        """Return whether this state matches a committed version. A missing optimizer digest is not compared."""
        optimizer = info.optimizer_digest in (None, self.optimizer_digest)
        return self.version == info.version and self.parameters_digest == info.parameters_digest and optimizer


# -------------------------------------------------------------------------------------------------------------- events


@value
class StateComputed:
    """The result of ReadCheckpoint or Recompute: the digests of the new current state."""

    parameters_digest: str
    optimizer_digest: str


@value
class HistoryRead:
    """The result of ReadHistory."""

    versions: Sequence[VersionInfo]


@value
class RecoveryFailed:
    """The last instruction could not be executed."""

    reason: str
    is_lost: bool = False
    """Whether required data is permanently lost. Otherwise the failure may be temporary."""


Event = StateComputed | HistoryRead | RecoveryFailed

# -------------------------------------------------------------------------------------------------------- instructions


@value
class ReadCheckpoint:
    """Load the full state of this version from the store."""

    info: VersionInfo


@value
class ReadHistory:
    """Request up to `num_max` versions, starting at `first`."""

    first: int
    num_max: int


@value
class Recompute:
    """Recompute this version from the current state, using its merge record and these settings."""

    info: VersionInfo
    sync: SyncSettings


@value
class Recovered:
    """The current state is the head state."""


@value
class GiveUp:
    """End this attempt. The current state, if any, is valid for its version."""

    reason: str
    is_lost: bool = False
    """Whether another attempt on the same listing could not succeed either."""


Instruction = ReadCheckpoint | ReadHistory | Recompute | Recovered | GiveUp


class Recovery:
    """One recovery attempt. Exactly one instruction is outstanding from `start` until Recovered or GiveUp."""

    def __init__(
        self,
        head: VersionInfo,
        checkpoint: VersionInfo,
        held: StatePoint | None,
        sync_of: Callable[[str], SyncSettings | None],
    ) -> None:
        """Prepare a recovery. `head` and `checkpoint` come from one listing, and `held` identifies a cached state."""
        self.point = held
        """Version and digests of the current state."""
        self.num_recomputed = 0
        self.payload_bytes: dict[int, int] = {}
        """Input payload bytes of each version read from the history."""
        self._head = head
        self._checkpoint = checkpoint
        self._sync_of = sync_of
        self._is_held_proven = False
        self._history: list[VersionInfo] = []

    @property
    def is_from_held(self) -> bool:
        """Whether recovery can start from the cached state."""
        held = self.point
        return held is not None and self._checkpoint.version <= held.version <= self._head.version

    def start(self) -> list[Instruction]:
        """Return the first instruction."""
        if self._checkpoint.version > self._head.version:
            text = f"the checkpoint {self._checkpoint.version} is newer than the head {self._head.version}"
            return [GiveUp(f"fragment {self._head.fragment}: {text}")]
        if self.is_from_held:
            assert self.point is not None
            return self._ask(self.point.version)
        return self._begin_with_checkpoint()

    def handle(self, event: Event) -> list[Instruction]:
        """Handle the result of the last instruction and return the next one.

        Raises RefusedError if this process cannot recompute the run and a retry would not help.
        """
        match event:
            case RecoveryFailed():
                return [GiveUp(event.reason, event.is_lost)]
            case HistoryRead():
                return self._handle_history(event.versions)
            case StateComputed():
                return self._handle_state(event)

    def _begin_with_checkpoint(self) -> list[Instruction]:
        self.point = None
        self._is_held_proven = True
        return [ReadCheckpoint(self._checkpoint)]

    def _handle_state(self, made: StateComputed) -> list[Instruction]:
        info = self._history.pop(0) if self._history else self._checkpoint
        point = StatePoint(info.version, made.parameters_digest, made.optimizer_digest)
        if not point.is_of(info):
            raise RefusedError(self._difference(info, point, is_checkpoint=self.point is None))
        self.num_recomputed += self.point is not None
        self.point = point
        return self._next()

    def _next(self) -> list[Instruction]:
        assert self.point is not None
        if self.point.version == self._head.version:
            if self.point.is_of(self._head):
                return [Recovered()]
            return [GiveUp(f"version {self._head.version} differs between the history and the listing")]
        if not self._history:
            return self._ask(self.point.version + 1)
        info = self._history[0]
        assert info.recipe is not None
        sync = self._sync_of(info.recipe.settings_digest)
        where = f"fragment {info.fragment}, version {info.version}"
        if info.recipe_digest not in (None, info.recipe.digest()):
            raise RefusedError(
                f"{where} cannot be recomputed: its merge record differs from the committed one, so its store is "
                "damaged"
            )
        if sync is None:
            raise RefusedError(
                f"{where} cannot be recomputed: its settings (digest {info.recipe.settings_digest[:12]}) are not "
                "in the run record. Check that the store was written only by isles"
            )
        if fault := merge_record_error(info.recipe, sync):
            raise RefusedError(f"{where} cannot be recomputed: {fault}")
        return [Recompute(info, sync)]

    # ---------------------------------------------------------------------------------------------------------- history

    def _ask(self, first: int) -> list[Instruction]:
        return [ReadHistory(first, min(HISTORY_PAGE_VERSIONS, self._head.version - first + 1))]

    def _handle_history(self, versions: Sequence[VersionInfo]) -> list[Instruction]:
        assert self.point is not None
        history = list(versions)
        if not self._is_held_proven:
            if not history or not self.point.is_of(history[0]):
                return self._begin_with_checkpoint()
            self._is_held_proven = True
            history = history[1:]
            if not history:
                return self._next()
        first = self.point.version + 1
        for number, info in enumerate(history, first):
            if info.version != number or info.recipe is None:
                return [self._gap(number)]
            self.payload_bytes[number] = sum(merge_input.size_bytes for merge_input in info.recipe.ingredients)
        if not history:
            return [self._gap(first)]
        self._history = [info for info in history if info.version <= self._head.version]
        return self._next()

    def _gap(self, version: int) -> GiveUp:
        fragment = self._head.fragment
        return GiveUp(
            f"the history of fragment {fragment} has a gap: version {version} or its merge record is missing, "
            f"between the checkpoint {self._checkpoint.version} and the head {self._head.version}",
            is_lost=True,
        )

    def _difference(self, info: VersionInfo, point: StatePoint, *, is_checkpoint: bool) -> str:
        where = f"fragment {info.fragment}, version {info.version}"
        what = "parameters" if point.parameters_digest != info.parameters_digest else "momentum or downlink residual"
        if is_checkpoint:
            return f"{where}: the {what} of its checkpoint differ from the committed values, so its store is damaged"
        return (
            f"{where}: the recomputed {what} differ from the committed values. Start the outer with the build "
            "that created this version (isles, numpy, zstandard, processor)"
        )
