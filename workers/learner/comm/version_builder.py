"""Build each fragment's newest version, as a flat vector, from VERSION replies and NEW_VERSION.

    Theta_w = Theta_v + dec(update of v + 1) + ... + dec(update of w)

v is the cached version or a full snapshot. Updates are added in order in fp32, as in the outer, so all learners hold
identical bits; the head's digest verifies this. If one starting point fails, the next request uses the other.

NEW_VERSION and a reply may overtake each other. The contribution status in NEW_VERSION is that of the commit, so it is
newer than in any reply with an older head, and no newer than in one with the same head.
"""

import operator
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

import torch

from isles.proto.client.connection import ClientEvent, Connection
from isles.proto.client.protocol import Announced, Answered, Fetched, FetchFailed
from isles.proto.codec.dispatch import uses_kernels
from isles.proto.codec.torch_codec import add_decoded, decode
from isles.proto.errors import PayloadError
from isles.proto.messages import AskVersion, BlobRef, NewVersion, Row, SyncChoices, VersionReply
from isles.proto.observability.logs import Logger
from isles.workers.learner.comm.global_parameters import parameters_digest, payload_bytes_max
from isles.workers.learner.sync.deltas import CachedVersion
from isles.workers.learner.sync.parameter_delta import UPDATES_MAX

FETCHES_AHEAD: Final = 2
"""Blobs in flight or buffered per fragment. One is decoded while the next downloads, and memory use does not depend on
the chain's length."""

FETCH_BYTES_MAX: Final = 256 << 20
"""Payload bytes in flight or buffered over all fragments, unless one fragment needs more. Bounds the extra memory of
joining while keeping a fast link busy."""

BEHIND_VERSIONS_MIN: Final = 4
BEHIND_SECONDS_MIN: Final = 10.0
"""Fewer versions, or a shorter download, may show a pause and not a slow link."""


@dataclass(frozen=True, slots=True)
class BuiltVersion:
    """A built version, with the learner's contribution status from the same message."""

    fragment: int
    held: CachedVersion
    row: Row | None
    tokens_total: int
    choices: SyncChoices
    update_bytes: int = 0
    """Mean size of the updates that were downloaded; 0 if there were none."""
    chain_bytes: int = 0
    """Size of all those updates, and of the snapshot before them if there was one."""
    updates: Sequence[bytearray] = ()
    """Their payloads, if they are few and were added to a version held."""


@dataclass
class _UpdateChain:
    """Progress through one reply. `values` includes every blob that was removed from `blobs`."""

    reply: VersionReply
    blobs: deque[BlobRef]
    """The snapshot, if any, then the updates in order."""
    start: torch.Tensor | None
    """The local values that the chain starts from, if any."""
    values: torch.Tensor | None = None
    """Updated in place; None until the first blob arrives."""
    num_requested: int = 0
    """Number of leading `blobs` that are requested or received."""
    parts: dict[str, bytearray] = field(default_factory=dict)
    added: list[bytearray] = field(default_factory=list)
    """Becomes `BuiltVersion.updates`."""

    @property
    def bytes_ahead(self) -> int:
        """Payload bytes in the current prefetch window."""
        return sum(blob.size_bytes for blob in islice(self.blobs, FETCHES_AHEAD))


@dataclass
class _Track:
    """One fragment's download state. At most one reply is processed at a time."""

    fragment: int
    num_values: int
    held: CachedVersion | None = None
    is_asking: bool = False
    is_wanted_again: bool = False
    needs_checkpoint: bool = False
    """Whether the last chain started from the cached version and failed."""
    chain: _UpdateChain | None = None
    announced: NewVersion | None = None
    """The last NEW_VERSION that was followed during the request in flight."""
    catch_up: tuple[float, int] | None = None
    """Start time and bytes of the last chain, if it was long and the next request follows it at once."""

    @property
    def is_busy(self) -> bool:
        return self.is_asking or self.chain is not None


class VersionBuilder:
    """Requests, downloads and builds versions. Use it only on the connection's thread."""

    def __init__(
        self,
        connection: Connection,
        num_values: Sequence[int],
        log: Logger,
        held: Mapping[int, CachedVersion],
        *,
        own: Callable[[int], torch.Tensor | None] | None = None,
        work: Callable[[Callable[[], Any]], Any] = operator.call,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        """Set up the builder with each fragment's size and cached version. `work` runs the decoding on any thread.

        `own` returns a copy of a fragment's initial local weights. It is called only while no version is cached.
        """
        uses_kernels(max(num_values))  # compile now: later, a data loader could fork while numba holds its locks
        self._connection = connection
        self._log = log
        self._own = own
        self._work = work
        self._now = now
        self._has_fallen_behind = False
        self._tracks = [_Track(fragment, count, held.get(fragment)) for fragment, count in enumerate(num_values)]
        self._waiting: deque[tuple[_Track, _UpdateChain]] = deque()
        """Chains whose downloads have not started."""

    def version(self, fragment: int) -> int:
        """Return the newest built version, or -1 if there is none."""
        held = self._tracks[fragment].held
        return -1 if held is None else held.version

    def expected(self, fragment: int) -> int:
        """Return the newest version that is built or being downloaded, or -1 if there is none."""
        chain = self._tracks[fragment].chain
        return self.version(fragment) if chain is None else chain.reply.head.version

    def want(self, fragment: int) -> None:
        """Request the head and contribution status. If a request is in flight, repeat it afterwards."""
        track = self._tracks[fragment]
        if track.is_busy:
            track.is_wanted_again = True
            return
        track.is_asking, track.is_wanted_again, track.announced = True, False, None
        base = None if track.held is None or track.needs_checkpoint else track.held.version
        self._connection.ask(AskVersion(fragment=fragment, base_version=base))

    def handle(self, event: ClientEvent) -> list[BuiltVersion]:
        """Handle one connection event and return the versions that it completes."""
        found = self._dispatch(event)
        self._start_chains()
        return found

    def _dispatch(self, event: ClientEvent) -> list[BuiltVersion]:
        match event:
            case Answered(ask=AskVersion() as ask, reply=reply):
                return self._handle_reply(self._tracks[ask.fragment], ask, reply)
            case Announced(version=version) if version.head.fragment < len(self._tracks):
                self._handle_announced(self._tracks[version.head.fragment], event)
            case Fetched(blob=blob, data=data):
                return [built for track in self._awaiting(blob) for built in self._handle_blob(track, blob, data)]
            case FetchFailed(blob=blob, text=text):
                for track in self._awaiting(blob):
                    self._give_up(track, blob.digest, text)
        return []

    def _awaiting(self, blob: BlobRef) -> list[_Track]:
        """Return the tracks that this blob is being fetched for."""
        return [
            track
            for track in self._tracks
            if track.chain is not None
            and blob.digest not in track.chain.parts
            and any(track.chain.blobs[place].digest == blob.digest for place in range(track.chain.num_requested))
        ]

    def _start_chains(self) -> None:
        """Start queued chains while their payloads fit within FETCH_BYTES_MAX."""
        while self._waiting:
            track, chain = self._waiting[0]
            busy = sum(
                one.chain.bytes_ahead for one in self._tracks if one.chain is not None and one.chain.num_requested
            )
            if track.chain is chain and busy and busy + chain.bytes_ahead > FETCH_BYTES_MAX:
                return
            self._waiting.popleft()
            if track.chain is chain:
                self._fetch_ahead(track, chain)

    # ---------------------------------------------------------------------------------------------------- one fragment

    def _handle_announced(self, track: _Track, event: Announced) -> None:
        """Follow a new version without a request, if it is the next one."""
        reply, held = event.version, track.held
        if reply.head.version <= self.expected(track.fragment):
            return
        if held is None or reply.head.version > held.version + 1 or track.chain is not None or track.needs_checkpoint:
            self.want(track.fragment)
            return
        track.announced = reply
        track.chain = _UpdateChain(reply, deque(reply.updates), held.values, num_requested=int(event.is_pushed))
        if not event.is_pushed:
            self._waiting.append((track, track.chain))

    def _handle_reply(self, track: _Track, ask: AskVersion, reply: object) -> list[BuiltVersion]:
        track.is_asking = False
        catch_up, track.catch_up = track.catch_up, None
        if not isinstance(reply, VersionReply) or reply.head.fragment != track.fragment:
            return []
        if (announced := track.announced) is not None:
            lead = reply.head.version - announced.head.version
            has_news = lead > 0 or (lead == 0 and reply.row != announced.row)
            if has_news or track.is_wanted_again or track.needs_checkpoint:
                self.want(track.fragment)
            return []
        if track.held is not None and reply.head.version <= track.held.version and not track.needs_checkpoint:
            # An older head comes from another store, so its contribution status does not apply.
            is_same = reply.head.version == track.held.version
            return self._finish(track, track.held, reply) if is_same else []
        track.chain = self._chain(track, ask, reply)
        if track.chain is None:
            self._give_up(track, "", f"no update chain from {ask.base_version} to {reply.head.version}")
            return []
        if (start := self._find_own(track, reply)) is not None:
            track.chain = _UpdateChain(reply, deque(reply.updates), start)
            if not reply.updates:
                track.held = CachedVersion(reply.head.version, start)
                return self._finish(track, track.held, reply)
        if catch_up is not None:
            self._check_pace(reply, *catch_up)
        if reply.snapshot is not None or len(reply.updates) >= BEHIND_VERSIONS_MIN:
            track.catch_up = self._now(), sum(blob.size_bytes for blob in track.chain.blobs)
        self._waiting.append((track, track.chain))
        return []

    def _check_pace(self, reply: VersionReply, began_at: float, num_bytes: int) -> None:
        """Warn once if the run has made more bytes of updates than the last chain brought in the same time."""
        head, seconds = reply.head, self._now() - began_at
        num_behind = head.version - self.version(head.fragment)
        factor = num_behind * (head.update.size_bytes if head.update else 0) / max(1, num_bytes)
        if self._has_fallen_behind or factor <= 1 or num_behind < BEHIND_VERSIONS_MIN or seconds < BEHIND_SECONDS_MIN:
            return
        self._has_fallen_behind = True
        text = (
            f"This worker's link cannot keep up with the run: during a download of {seconds:.0f} s, the run made "
            f"{num_behind} more versions, with {factor:.1f} times as many bytes. Its work may come too late to be "
            "merged. Use a faster link, or make the run sync less often with --sync.bandwidth-mbit or "
            "--sync.interval-steps."
        )
        self._log.warning("link.too_slow", fragment=head.fragment, versions_behind=num_behind, text=text)

    def _find_own(self, track: _Track, reply: VersionReply) -> torch.Tensor | None:
        """Return the local weights if they equal the version 0 that the chain starts from.

        This saves a download for the learner that started the run, and for all that share a seed or pretrained model.
        """
        begin, own = reply.snapshot, self._own
        if begin is None or begin.version > 0 or track.held is not None or own is None:
            return None
        values: torch.Tensor | None = self._work(lambda: own(track.fragment))
        is_equal = values is not None and self._work(lambda: parameters_digest(values)) == begin.parameters_digest
        return values if is_equal else None

    @staticmethod
    def _chain(track: _Track, ask: AskVersion, reply: VersionReply) -> _UpdateChain | None:
        """Return the chain to fetch, or None if the reply does not lead to the head."""
        begin, blobs = reply.snapshot, deque(reply.updates)
        first = ask.base_version if begin is None else begin.version
        if first is None or len(reply.updates) != reply.head.version - first:
            return None
        if begin is not None:
            if begin.parameters is None:
                return None
            blobs.appendleft(begin.parameters)
            return _UpdateChain(reply, blobs, None)
        if track.held is None or track.held.version != first or not blobs:
            return None
        return _UpdateChain(reply, blobs, track.held.values)

    def _fetch_ahead(self, track: _Track, chain: _UpdateChain) -> None:
        bytes_max = payload_bytes_max(track.num_values)
        while chain.num_requested < min(FETCHES_AHEAD, len(chain.blobs)):
            chain.num_requested += 1
            blob = chain.blobs[chain.num_requested - 1]
            if blob.digest not in chain.parts:
                self._connection.fetch(blob, bytes_max=bytes_max)

    def _handle_blob(self, track: _Track, blob: BlobRef, data: bytearray) -> list[BuiltVersion]:
        chain = track.chain
        assert chain is not None
        chain.parts[blob.digest] = data
        try:
            while chain.blobs and chain.blobs[0].digest in chain.parts:
                self._work(lambda: self._decode_next(track, chain))
            if chain.blobs:
                self._fetch_ahead(track, chain)
                return []
            values, head = chain.values, chain.reply.head
            assert values is not None
            self._work(lambda: _check(values, track.fragment, head.version, head.parameters_digest))
        except PayloadError as error:
            self._give_up(track, blob.digest, str(error))
            return []
        track.needs_checkpoint = False
        track.held = CachedVersion(head.version, values)
        return self._finish(track, track.held, chain.reply)

    @staticmethod
    def _decode_next(track: _Track, chain: _UpdateChain) -> None:
        """Decode and add the next blob. Raises PayloadError if it is invalid."""
        blob = chain.blobs.popleft()
        chain.num_requested -= 1
        is_last_use = all(chain.blobs[place].digest != blob.digest for place in range(chain.num_requested))
        payload = chain.parts.pop(blob.digest) if is_last_use else chain.parts[blob.digest]
        if chain.start is not None and len(chain.reply.updates) <= UPDATES_MAX:
            chain.added.append(payload)
        if chain.values is not None:
            add_decoded(payload, chain.values)
            return
        decoded = decode(payload, num_values=track.num_values)
        chain.values = decoded if chain.start is None else decoded.add_(chain.start)
        begin = chain.reply.snapshot if chain.start is None else None
        if begin is not None and chain.blobs:  # else it is the head, which is checked anyway
            _check(decoded, track.fragment, begin.version, begin.parameters_digest)

    def _give_up(self, track: _Track, digest: str, text: str) -> None:
        """Drop the chain. The next request, at the latest at the next poll, uses the other starting point."""
        self._log.warning("blob.unavailable", digest=digest, text=text)
        track.needs_checkpoint = track.held is not None and not track.needs_checkpoint
        track.chain = track.catch_up = None

    def _finish(self, track: _Track, held: CachedVersion, reply: VersionReply) -> list[BuiltVersion]:
        added, track.chain = track.chain.added if track.chain else [], None
        if track.is_wanted_again:
            self.want(track.fragment)
        else:
            track.catch_up = None
        head, total = reply.head, sum(blob.size_bytes for blob in reply.updates)
        snapshot = reply.snapshot.parameters if reply.snapshot else None
        sizes = total // max(1, len(reply.updates)), total + (snapshot.size_bytes if snapshot else 0)
        return [BuiltVersion(track.fragment, held, reply.row, head.tokens_total, reply.choices, *sizes, added)]


def _check(values: torch.Tensor, fragment: int, version: int, digest: str) -> None:
    if parameters_digest(values) != digest:
        raise PayloadError(f"fragment {fragment}, version {version}: the values do not match the outer's digest")
