"""Holds the state of one fragment's head and recovers it when it is missing."""

from collections.abc import Callable
from functools import partial

from isles.outer.drivers.compute import CachedState
from isles.outer.drivers.concurrency import Release
from isles.outer.drivers.context import OuterContext, SharedResources
from isles.outer.drivers.recovery import RecoveryDriver, RecoveryResult
from isles.outer.merge.interface import MergeBackend
from isles.outer.rounds.recovery import Recovery
from isles.proto.messages import VersionInfo
from isles.proto.observability.logs import Logger
from isles.proto.run.record import RunRecord


class HeadState:
    """The newest cached state known to be committed, and any running recovery of a newer one."""

    def __init__(
        self,
        fragment: int,
        record: RunRecord,
        context: OuterContext,
        resources: SharedResources,
        backend: MergeBackend,
        logger: Logger,
        then: Callable[[RecoveryResult, dict[int, int]], None],
    ) -> None:
        """Start without a cached state.

        After each recovery, `then` receives the result and the input payload bytes of each version read from the
        history. This object keeps ownership of the result's state.
        """
        self.held: CachedState | None = None
        self._fragment = fragment
        self._record = record
        self._context = context
        self._resources = resources
        self._backend = backend
        self._logger = logger
        self._then = then
        self._driver: RecoveryDriver | None = None
        self._release: Release = lambda: None
        """Releases the permit, if one is held."""

    @property
    def is_recovering(self) -> bool:
        """Whether a recovery is queued or running."""
        return self._driver is not None

    def has(self, head: VersionInfo) -> bool:
        """Return whether the state of this version is cached."""
        return self.held is not None and self.held.point.is_of(head)

    def recover(self, head: VersionInfo, checkpoint: VersionInfo) -> None:
        """Recover the head state unless it is cached or being recovered. Both arguments come from one listing."""
        if self.is_recovering or self.has(head):
            return
        held = self.held
        recovery = Recovery(head, checkpoint, None if held is None else held.point, self._record.sync_of)
        driver = RecoveryDriver(
            recovery,
            self._fragment,
            self._context,
            self._resources,
            self._backend,
            partial(self._handle_restored, head, checkpoint, self._context.now()),
        )
        self._driver = driver
        self._resources.recoveries.join(partial(self._start, driver), self._backend.state_bytes)

    def keep(self, held: CachedState) -> None:
        """Replace the head state and take ownership of the new slot."""
        if self.held is not None:
            self._resources.states.drop(self.held.slot)
        self.held = held

    def cancel(self) -> None:
        """Cancel any recovery and keep the cached state."""
        if self._driver is not None:
            self._driver.cancel()
            self._end()

    def close(self) -> None:
        """Cancel any recovery and release the cached state."""
        self.cancel()
        held, self.held = self.held, None
        if held is not None:
            self._resources.states.drop(held.slot)

    def _start(self, driver: RecoveryDriver, release: Release) -> None:
        if driver is not self._driver:
            release()
            return
        self._release = release
        driver.start(None if self.held is None else self.held.slot)

    def _end(self) -> None:
        self._driver = None
        self._release()

    def _handle_restored(
        self, head: VersionInfo, checkpoint: VersionInfo, began_at: float, restored: RecoveryResult
    ) -> None:
        assert self._driver is not None
        recovery = self._driver.recovery
        if restored.held is not None:
            self.keep(restored.held)
        if not restored.reason:
            log = self._logger.info if recovery.num_recomputed else self._logger.debug
            log(
                "state.recovered",
                fragment=self._fragment,
                version=head.version,
                checkpoint=checkpoint.version,
                num_versions=recovery.num_recomputed,
                seconds=round(self._context.now() - began_at, 6),
            )
        self._end()
        self._then(restored, recovery.payload_bytes)
