"""Driver for the recovery state machine: loads a checkpoint, reads the history and recomputes versions.

Memory use is one state, one accumulator and a few payloads, regardless of the history's length.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from isles.outer.drivers.compute import CachedState, read_part
from isles.outer.drivers.context import LOST_CODES, OuterContext, SharedResources, Slot, Unavailable
from isles.outer.drivers.prefetch import PayloadPrefetcher, PrefetchFailure
from isles.outer.merge.interface import PARTS, Merge, MergeBackend, Part, State, StepResult
from isles.outer.rounds.recovery import (
    GiveUp,
    HistoryRead,
    Instruction,
    ReadCheckpoint,
    ReadHistory,
    Recompute,
    Recovered,
    Recovery,
    RecoveryFailed,
    StateComputed,
    StatePoint,
)
from isles.outer.screening.payload_cache import Payload
from isles.proto.client.protocol import as_error
from isles.proto.errors import RefusedError
from isles.proto.messages import AskHistory, BlobRef, History, Message, VersionInfo


@dataclass(frozen=True)
class RecoveryResult:
    """The last recovered state, if any, and the failure reason if recovery did not reach the head."""

    held: CachedState | None
    reason: str = ""
    is_lost: bool = False
    """Whether data required by the listing is permanently lost."""


class RecoveryDriver:
    """Executes the instructions of one recovery attempt."""

    def __init__(
        self,
        recovery: Recovery,
        fragment: int,
        context: OuterContext,
        resources: SharedResources,
        backend: MergeBackend,
        then: Callable[[RecoveryResult], None],
    ) -> None:
        """Prepare the driver. Unless cancelled, `then` runs once on the calling thread and owns the result's slot."""
        self.recovery = recovery
        self._fragment = fragment
        self._context = context
        self._resources = resources
        self._backend = backend
        self._then = then
        self._state: State | None = None
        self._parts: dict[str, Part] = {}
        self._prefetcher: PayloadPrefetcher | None = None
        self._is_over = False

    def start(self, slot: Slot | None) -> None:
        """Start recovery, from the state in `slot` if it is usable. The caller keeps its reference."""
        if slot is not None and self.recovery.is_from_held:
            call = partial(self._resources.states.copy, self._resources.states.share(slot))
            self._context.work(call, partial(self._handle_held, slot))
        else:
            self._execute(self.recovery.start())

    def cancel(self) -> None:
        """Suppress the callback and discard partial results."""
        self._is_over = True
        self._state = None
        self._parts.clear()
        if self._prefetcher is not None:
            self._prefetcher.cancel()

    def _handle_held(self, slot: Slot, state: State) -> None:
        self._resources.states.drop(slot)
        if not self._is_over:
            self._state = state
            self._execute(self.recovery.start())

    def _execute(self, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            match instruction:
                case ReadCheckpoint():
                    self._state = None
                    self._read(instruction.info)
                case ReadHistory():
                    ask = AskHistory(fragment=self._fragment, first=instruction.first, num_max=instruction.num_max)
                    self._context.ask(ask, self._handle_history)
                case Recompute():
                    self._recompute(instruction)
                case Recovered():
                    self._end("")
                case GiveUp():
                    self._end(instruction.reason, is_lost=instruction.is_lost)

    def _fail(self, reason: str, *, is_lost: bool) -> None:
        self._execute(self.recovery.handle(RecoveryFailed(reason, is_lost)))

    # ------------------------------------------------------------------------------------------------------- checkpoint

    def _read(self, info: VersionInfo) -> None:
        """Fetch the remaining checkpoint parts sequentially."""
        where = f"the checkpoint of fragment {self._fragment}, version {info.version}"
        for name in PARTS:
            blob: BlobRef | None = getattr(info, name)
            if blob is not None and name not in self._parts:
                then = partial(self._handle_payload, info, name, where)
                self._context.fetch(blob, then, bytes_max=self._backend.part_bytes_max)
                return
        if "parameters" not in self._parts:
            self._fail(f"{where} has no parameters in the store", is_lost=True)
            return
        parts, self._parts = self._parts, {}
        self._state = self._backend.join(parts)
        self._context.work(partial(self._backend.digests, self._state), self._handle_digests)

    def _handle_payload(self, info: VersionInfo, name: str, where: str, payload: Payload | Unavailable) -> None:
        if self._is_over:
            return
        if isinstance(payload, Unavailable):
            self._fail(f"{where} is unavailable: {payload.text}", is_lost=payload.is_lost)
            return
        then = partial(self._handle_part, info, name, where)
        self._context.work(partial(read_part, payload, self._backend), then)

    def _handle_part(self, info: VersionInfo, name: str, where: str, part: Part | str) -> None:
        if self._is_over:
            return
        if isinstance(part, str):
            raise RefusedError(f"{where} cannot be read: invalid {name} payload: {part}")
        self._parts[name] = part
        self._read(info)

    def _handle_digests(self, found: tuple[str, str]) -> None:
        if not self._is_over:
            self._execute(self.recovery.handle(StateComputed(*found)))

    # ---------------------------------------------------------------------------------------------------------- history

    def _handle_history(self, reply: Message) -> None:
        if self._is_over:
            return
        if isinstance(reply, History):
            self._execute(self.recovery.handle(HistoryRead(reply.versions)))
        else:
            error = as_error(reply)
            is_lost = error.code in LOST_CODES
            self._fail(f"the history of fragment {self._fragment} cannot be read: {error.text}", is_lost=is_lost)

    def _recompute(self, instruction: Recompute) -> None:
        recipe = instruction.info.recipe
        assert recipe is not None
        try:
            merge = self._backend.start_merge(recipe, instruction.sync)
        except ValueError as error:
            raise RefusedError(
                f"fragment {self._fragment}, version {instruction.info.version} cannot be recomputed: its merge record "
                f"does not fit the model: {error}"
            ) from error
        self._prefetcher = PayloadPrefetcher(
            merge,
            [BlobRef(digest=part.digest, size_bytes=part.size_bytes) for part in recipe.ingredients],
            self._context,
            bytes_max=self._backend.payload_bytes_max,
            find=lambda _: None,
            then=partial(self._handle_accumulated, instruction, merge),
        )
        self._prefetcher.start()

    def _handle_accumulated(self, instruction: Recompute, merge: Merge, failure: PrefetchFailure | None) -> None:
        if failure is not None:
            where = self._where(instruction, failure.index)
            if failure.is_unreadable:
                raise RefusedError(f"{where} was merged but is not a valid delta: {failure.reason}")
            self._fail(f"{where}: {failure.reason}", is_lost=failure.is_lost)
            return
        then = partial(self._handle_update, instruction, merge)
        if instruction.info.update is None:
            then(None)
        else:
            self._context.fetch(instruction.info.update, then, bytes_max=self._backend.payload_bytes_max)

    def _handle_update(self, instruction: Recompute, merge: Merge, found: Payload | Unavailable | None) -> None:
        """Step with the stored update, since this processor may quantise differently. Encode a lost one again."""
        if self._is_over:
            return
        if isinstance(found, Unavailable) and not found.is_lost:
            where = f"the update of fragment {self._fragment}, version {instruction.info.version}"
            self._fail(f"{where} is unavailable: {found.text}", is_lost=False)
            return
        update = None if found is None or isinstance(found, Unavailable) else bytes(found)
        self._context.work(partial(merge.finish, self._state, update), partial(self._handle_recomputed, instruction))

    def _handle_recomputed(self, instruction: Recompute, made: StepResult | str) -> None:
        if self._is_over:
            return
        if isinstance(made, str):
            raise RefusedError(
                f"fragment {self._fragment}, version {instruction.info.version} was committed but cannot be "
                f"recomputed: {made}. Start the outer with the build that created this version"
            )
        self._resources.states.recycle(self._state)
        self._state = made.state
        self._execute(self.recovery.handle(StateComputed(made.parameters_digest, made.optimizer_digest)))

    def _where(self, instruction: Recompute, index: int) -> str:
        assert instruction.info.recipe is not None
        learner = instruction.info.recipe.ingredients[index].id.learner
        return (
            f"the contribution of worker {learner} to version {instruction.info.version} of fragment {self._fragment}"
        )

    # -------------------------------------------------------------------------------------------------------------- end

    def _end(self, reason: str, *, is_lost: bool = False) -> None:
        """Cache and report the last recovered state, so that a later attempt can resume from it."""
        point, state = self.recovery.point, self._state
        if point is None or state is None:
            self._is_over = True
            self._then(RecoveryResult(None, reason, is_lost))
            return
        then = partial(self._handle_slot, point, reason, is_lost)
        self._context.work(partial(self._resources.states.put, state), then)

    def _handle_slot(self, point: StatePoint, reason: str, is_lost: bool, slot: Slot) -> None:
        if self._is_over:
            self._resources.states.drop(slot)
            return
        self.cancel()
        self._then(RecoveryResult(CachedState(point, slot), reason, is_lost))
