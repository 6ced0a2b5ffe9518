"""Agree on one final model that obeys the script's constraints: offer this worker's, and load the first offered."""

from contextlib import AbstractContextManager, closing
from typing import Final

import torch

from isles.proto.client.connection import Connection
from isles.proto.client.progress import StallTimer
from isles.proto.client.protocol import Answered, as_error
from isles.proto.codec.torch_codec import encode_state
from isles.proto.errors import PayloadError, UnreachableError
from isles.proto.messages import (
    AskHeads,
    AskVersion,
    BlobRef,
    Constrain,
    ConstrainedFragment,
    Done,
    Heads,
    Message,
    RunState,
    Stored,
    Upload,
    VersionReply,
)
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.comm.global_parameters import ParameterFetcher, parameters_digest
from isles.workers.learner.comm.run_end import POLL_SECONDS
from isles.workers.learner.comm.run_record import LEAVE_SECONDS, poll_events
from isles.workers.learner.session.leader import Leader

PEER_SECONDS: Final = 10.0
"""Time for which a worker that has not seen the constraints act leaves the first offer to the others."""


class ConstrainedModel:
    """One such exchange of a worker that holds the final weights. Use it on the leader, within a collective call."""

    def __init__(self, leader: Leader) -> None:
        self._leader, self._options, self._flat = leader, leader.options, leader.executor.flat
        self._record = leader.run_progress.record
        self._final_versions = tuple(version for _, version in sorted(leader.machine.versions.items()))
        self._fragments = range(self._record.sync.num_fragments)
        self._connection: Connection

    def agree(self, *, is_sure: bool, may_offer: bool) -> dict[int, int] | None:
        """Return the versions that the model then holds, or None if no worker has offered one in time.

        Args:
            is_sure: Whether the constraints have acted on this model for certain, so that it need not wait.
            may_offer: Whether a last pass has run on it.

        Raises:
            UnreachableError: If the broker does not answer, or on a stop request.
            RefusedError: If it refuses this worker.
            PayloadError: If it refuses the model, or its own is damaged.
        """
        with self._connect() as self._connection:
            is_visit = not self._connection.client.session
            if is_visit:
                timeout_seconds, address = self._options.drain_timeout_seconds, self._options.route.address
                self._connection.wait_for_welcome(timeout_seconds, address=address)
            if not is_sure:
                self._await_peers()
            if may_offer:
                self._offer(is_sure=is_sure)
            if (state := self._state()).is_constrained:
                self._load()
            if is_visit:
                self._connection.leave_and_wait(self._connection.client.session, LEAVE_SECONDS)
        return dict(enumerate(state.final_versions)) if state.is_constrained else None

    def _connect(self) -> AbstractContextManager[Connection]:
        options, comm_thread = self._options, self._leader.comm_thread
        if comm_thread.is_running:
            return comm_thread.lend()
        if options.connect:
            return closing(Connection(comm_thread.hello, options.connect(), options.clock))
        return closing(options.route.connect(comm_thread.hello, options.clock))

    def _await_peers(self) -> None:
        now = self._options.clock.now
        deadline = now() + min(PEER_SECONDS, self._options.drain_timeout_seconds)
        while now() < deadline and self._is_open():
            self._connection.poll(POLL_SECONDS)

    def _offer(self, *, is_sure: bool) -> None:
        """Upload the fragments that have changed, for as long as no other worker has been faster."""
        parts = []
        for fragment in self._fragments:
            if not self._is_open():
                return
            values = self._live_values(fragment)
            if not values.isfinite().all():
                raise PayloadError("the script has written NaN or infinity to its parameters")
            if (digest := parameters_digest(values)) != self._head_digest(fragment):
                payload = encode_state(values)
                blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
                self._ask(Upload(blob=blob), Stored, payload)
                parts.append(ConstrainedFragment(fragment=fragment, parameters_digest=digest, parameters=blob))
        if parts or is_sure:
            self._ask(Constrain(final_versions=self._final_versions, fragments=tuple(parts)), Done)

    def _load(self) -> None:
        options = self._options
        fetcher = ParameterFetcher(
            self._connection,
            self._record,
            address=options.route.address,
            timeout_seconds=options.drain_timeout_seconds,
            clock=options.clock,
            should_stop=self._leader.access.poll_stop,
        )
        for fragment in self._fragments:
            values = self._live_values(fragment)
            if parameters_digest(values) != self._head_digest(fragment):
                values = fetcher.fragment(fragment).values
            self._flat.scatter(fragment, values)  # also its own, which rounds a float64 model as the export does

    def _live_values(self, fragment: int) -> torch.Tensor:
        """Return what the model computes with. A rounding residual would fill the zeros of a 16-bit model again."""
        flat = self._flat
        values, (lives, _) = flat.gather(fragment), flat.rounded(fragment)
        for place, part in zip(flat.places(fragment), flat.views(fragment, values).parts, strict=True):
            if place.name in lives:
                part.copy_(lives[place.name])
        return values

    def _is_open(self) -> bool:
        """Return whether the run still has the final model of this worker, without the constraints."""
        state = self._state()
        return state.final_versions == self._final_versions and not state.is_constrained

    def _state(self) -> RunState:
        if (state := self._ask(AskHeads(), Heads).run_state) is None:
            raise PayloadError("the broker has lost its run")
        return state

    def _head_digest(self, fragment: int) -> str:
        asked = AskVersion(fragment=fragment, base_version=self._final_versions[fragment])
        return self._ask(asked, VersionReply).head.parameters_digest

    def _ask[Reply: Message](self, message: Message, kind: type[Reply], payload: bytes | None = None) -> Reply:
        connection, options = self._connection, self._options
        timer = StallTimer(options.drain_timeout_seconds, options.clock.now, connection.client.traffic.moved)
        connection.ask(message, payload)
        try:
            for event in poll_events(connection, timer, self._leader.access.poll_stop, options.route.address):
                if isinstance(event, Answered) and event.ask is message:
                    if isinstance(event.reply, kind):
                        return event.reply
                    raise PayloadError(as_error(event.reply).text)
        finally:
            connection.client.forget(lambda asked: asked is message)
        raise UnreachableError(f"the broker at {options.route.address} has not answered")
