"""Execution of one merge plan: accumulate the payloads, apply the outer step and upload the update."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from isles.outer.drivers.compute import CachedState, UncommittedVersion, compute_version
from isles.outer.drivers.concurrency import Release
from isles.outer.drivers.context import OuterContext, SharedResources
from isles.outer.drivers.prefetch import PayloadPrefetcher, PrefetchFailure
from isles.outer.merge.interface import Merge, MergeBackend, PayloadSink, Peaks
from isles.outer.rounds.events import Plan
from isles.outer.screening.metadata import NOT_FINITE
from isles.outer.screening.outliers import reason_of
from isles.proto.client.protocol import as_error
from isles.proto.errors import RefusedError
from isles.proto.messages import Message, Rejection, Stored, Upload
from isles.proto.run.record import SyncSettings


@dataclass(frozen=True)
class Failure:
    """A failed merge, with a rejection for the contribution that caused it, if any."""

    reason: str
    rejections: tuple[Rejection, ...] = ()


class MergePipeline:
    """One merge in progress. It first waits for a permit, which bounds accumulator memory."""

    def __init__(
        self,
        plan: Plan,
        start: CachedState,
        sync: SyncSettings,
        context: OuterContext,
        resources: SharedResources,
        backend: MergeBackend,
        then: Callable[[UncommittedVersion | Failure], None],
    ) -> None:
        """Prepare a merge from `start`, the state of the plan's head. The caller keeps its reference to `start`.

        Unless the merge is cancelled, `then` is called once on the calling thread and owns the result's slot.
        """
        self.plan = plan
        self.work_seconds = 0.0
        """This merge's share of the outer's time, without queueing. Known once the version is computed."""
        self._began_at = 0.0
        self._start_state = start
        self._sync = sync
        self._context = context
        self._resources = resources
        self._backend = backend
        self._then = then
        self._prefetcher: PayloadPrefetcher | None = None
        self._release: Release = lambda: None
        """Releases the permit, if one is held."""
        self._version: UncommittedVersion | None = None
        self._is_over = False
        resources.states.share(start.slot)

    def begin(self) -> None:
        """Queue the merge for a permit."""
        self._resources.merges.join(self._start, self._backend.state_bytes)

    def cancel(self) -> None:
        """Suppress the callback and release any computed state."""
        if self._is_over:
            return
        self._end()
        if self._version is not None:
            self._resources.states.drop(self._version.held.slot)

    def _start(self, release: Release) -> None:
        if self._is_over:
            release()
            return
        self._release = release
        self._began_at = self._resources.merges.shared_seconds()
        merge = self._backend.start_merge(self.plan.recipe, self._sync)
        self._start_prefetch(merge, partial(self._handle_accumulated, merge))

    def _start_prefetch(self, sink: PayloadSink, then: Callable[[PrefetchFailure | None], None]) -> None:
        contributions = self.plan.contributions
        self._prefetcher = PayloadPrefetcher(
            sink,
            [contribution.blob for contribution in contributions],
            self._context,
            bytes_max=self._backend.payload_bytes_max,
            find=lambda index: self._resources.payloads.get(contributions[index].id),
            then=then,
        )
        self._prefetcher.start()

    def _handle_accumulated(self, merge: Merge, failure: PrefetchFailure | None) -> None:
        if failure is not None:
            self._fail_without(failure)
            return
        self._resources.states.share(self._start_state.slot)  # until the worker thread has read it
        self._context.work(
            partial(compute_version, merge, self._start_state, self._resources.states), self._handle_version
        )

    def _fail_without(self, failure: PrefetchFailure) -> None:
        kind = "payload" if failure.is_unreadable else "lost"
        rejection = self._reject(failure.index, kind, failure.reason)
        self._fail(Failure(rejection.reason, (rejection,) if failure.is_lost else ()))

    def _handle_version(self, version: UncommittedVersion | str) -> None:
        self._resources.states.drop(self._start_state.slot)
        if self._is_over:
            if isinstance(version, UncommittedVersion):
                self._resources.states.drop(version.held.slot)
            return
        if isinstance(version, str):
            peaks = self._backend.start_peaks()
            self._start_prefetch(peaks, partial(self._handle_peaks, version, peaks))
            return
        self._version, self._prefetcher = version, None
        self.work_seconds = self._resources.merges.shared_seconds() - self._began_at
        self._release()
        self._context.ask(Upload(blob=version.blob), partial(self._handle_stored, version), version.update)

    def _handle_peaks(self, what: str, peaks: Peaks, failure: PrefetchFailure | None) -> None:
        """Reject the largest delta, found by a second pass over the payloads."""
        if failure is not None:
            self._fail_without(failure)
        else:
            self._fail(Failure(what, (self._blame(peaks, what),)))

    def _handle_stored(self, version: UncommittedVersion, reply: Message) -> None:
        if self._is_over:
            return
        if isinstance(reply, Stored):
            self._end()
            self._then(version)
            return
        error = as_error(reply)
        if error.code == "too-large":
            raise RefusedError(
                f"the broker refused the new version of fragment {self.plan.fragment}: {error.text}. Raise that "
                "limit on the broker, or split the model into more fragments"
            )
        self._fail(Failure(f"the broker did not store the new version: {error.text}"))

    def _fail(self, failure: Failure) -> None:
        self.cancel()
        self._then(failure)

    def _end(self) -> None:
        self._is_over = True
        self._resources.states.drop(self._start_state.slot)
        if self._prefetcher is not None:
            self._prefetcher.cancel()
            self._prefetcher = None
        self._release()

    # ------------------------------------------------------------------------------------------------------- rejections

    def _blame(self, peaks: Peaks, what: str) -> Rejection:
        """Reject the largest contribution when every payload is finite but the step is not.

        Even if the state is the cause, each round rejects one contribution, so no round repeats forever.
        """
        largest = max(peaks.found)
        text = (
            f"{what}; this contribution is the largest in the merge, reaching {largest:.3g} (the step is "
            f"{NOT_FINITE} or out of range)"
        )
        return self._reject(peaks.found.index(largest), "step", text)

    def _reject(self, index: int, kind: str, text: str) -> Rejection:
        blamed = self.plan.contributions[index].id
        return Rejection(id=blamed, reason=reason_of(blamed, text), kind=kind)
