"""Fetches and screens one fragment's pending payloads ahead of their merge."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from isles.outer.drivers.concurrency import Release
from isles.outer.drivers.context import OuterContext, SharedResources, Unavailable
from isles.outer.merge.interface import MergeBackend, Screening
from isles.outer.rounds import events
from isles.outer.screening.metadata import screen_metadata
from isles.outer.screening.outliers import reason_of
from isles.outer.screening.payload_cache import Payload
from isles.proto.messages import Contribution
from isles.proto.observability.logs import Logger
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import RunRecord


class ScreeningPipeline:
    """Runs screenings and tracks which results are still needed."""

    def __init__(
        self,
        fragment: int,
        record: RunRecord,
        slices: Sequence[TensorSlice],
        context: OuterContext,
        resources: SharedResources,
        backend: MergeBackend,
        logger: Logger,
        *,
        emit: Callable[[events.Event], None],
    ) -> None:
        """Create a pipeline that calls `emit` with PayloadScreened or ScreeningDeferred for each contribution."""
        self._fragment = fragment
        self._sync, self._past = record.sync, record.past_sync
        self._slices = slices
        self._context = context
        self._resources = resources
        self._logger = logger
        self._backend = backend
        self._emit = emit
        self._wanted: set[ContributionId] = set()
        """Contributions that are being fetched or screened, or may still be merged."""

    def want(self, contributions: Iterable[Contribution], *, head_version: int) -> None:
        """Screen these contributions and cache the payloads that pass, space permitting."""
        contributions = tuple(contributions)
        self._wanted.update(contribution.id for contribution in contributions)
        for contribution in contributions:
            reason = screen_metadata(
                contribution, head_version=head_version, slices=self._slices, sync=self._sync, past=self._past
            )
            if reason:
                self._emit(events.PayloadScreened(contribution.id, reason, "books"))
            else:
                self._resources.screenings.join(partial(self._fetch, contribution), contribution.blob.size_bytes)

    def forget(self, ids: Iterable[ContributionId]) -> None:
        """Discard contributions that this outer will not merge."""
        for contribution_id in ids:
            self._wanted.discard(contribution_id)
            self._resources.payloads.drop(contribution_id)

    def _fetch(self, contribution: Contribution, release: Release) -> None:
        if contribution.id not in self._wanted:
            release()
            return
        then = partial(self._handle_payload, contribution, release)
        self._context.fetch(contribution.blob, then, bytes_max=self._backend.payload_bytes_max)

    def _handle_payload(self, contribution: Contribution, release: Release, payload: Payload | Unavailable) -> None:
        if contribution.id not in self._wanted:
            release()
            return
        if isinstance(payload, Unavailable):
            release()
            self._handle_unavailable(contribution, payload)
            return
        call = partial(self._backend.screen, contribution, payload)
        self._context.work_concurrently(call, partial(self._handle_result, contribution.id, payload, release))

    def _handle_unavailable(self, contribution: Contribution, why: Unavailable) -> None:
        """Reject a permanently lost payload. Defer a temporary failure until the next listing."""
        self._logger.warning(
            "blob.unavailable", digest=contribution.blob.digest, text=why.text, fragment=self._fragment
        )
        if not why.is_lost:
            self._emit(events.ScreeningDeferred(contribution.id))
            return
        reason = reason_of(contribution.id, f"its payload is unavailable: {why.text}")
        self._emit(events.PayloadScreened(contribution.id, reason, "lost"))

    def _handle_result(
        self, contribution_id: ContributionId, payload: Payload, release: Release, found: Screening
    ) -> None:
        if not found.reason and contribution_id in self._wanted:
            self._resources.payloads.put(contribution_id, payload, found.decoded)
        release()
        self._emit(events.PayloadScreened(contribution_id, found.reason, found.kind, found.norm, found.sketch))
