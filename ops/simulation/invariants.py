"""Invariants that a simulated run must satisfy under any faults.

`InvariantChecker` observes everything the broker makes durable, maintains an exact integer reference model, and raises
AssertionError as soon as the two differ. The cost of each check is independent of the length of the run:

    HELLO           the incarnations of that process
    contribution    its status and payload, which the checker keeps until it is merged or rejected
    rejection       the reason, and whether the payload was corrupted
    version         its number, its merge inputs, and the fragment's item counters before and after
    lease           its epochs
    blob deletion   the versions and contributions that need the blob

The whole store is checked at each broker start, and the whole reference model at the end of the run.

`CreditChecker` verifies flow control: a sender never exceeds the credit granted by the receiver.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from isles.brokers.base import events as broker
from isles.brokers.core import retention
from isles.brokers.store.index import Index
from isles.ops.simulation.merge_backend import POISON, Values, make_version
from isles.ops.simulation.nodes.learner import LearnerActor
from isles.ops.simulation.nodes.outer import OuterActor
from isles.ops.simulation.rollback_scenario import RollbackChecker
from isles.ops.simulation.sites_scenario import SitesChecker
from isles.ops.simulation.values import (
    UP_QUANTUM,
    ItemId,
    Pair,
    counted,
    is_once_each,
    missing,
    num_counted,
    ref_of,
)
from isles.proto.messages import (
    HEADER_BYTES_MAX,
    Accepted,
    BlobRef,
    Chunk,
    Credit,
    Fetch,
    Grant,
    Hint,
    Leased,
    Message,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.workers.learner.sync.fragment_state import FragmentSyncState

BINDING_REPLIES: Final = frozenset({Accepted, Leased})
"""Reply types that carry a guarantee from the broker."""
RECENT_MAX: Final = 6
"""Number of blobs that count as recent: roughly those of each fragment's latest version."""


class InvariantChecker:
    """Checks the broker's durable state against a reference model of the run."""

    def __init__(
        self,
        num_fragments: int,
        index: Index,
        stored: Callable[[BlobRef], bytes],
        increment: Callable[[ItemId, int], int],
    ) -> None:
        """Create a checker. `stored` reads a blob; `increment` gives the change from one step on an item."""
        self.heads = dict.fromkeys(range(num_fragments), Values())
        """Fragment -> state of the newest version."""
        self.num_versions = dict.fromkeys(self.heads, 0)
        self.num_versions_all = 0
        """Number of committed versions across all fragments."""
        self.offered: dict[ContributionId, int] = {}
        """Item counters of every contribution offered so far."""
        self.accepted: set[ContributionId] = set()
        self.rejected: set[ContributionId] = set()
        self.merged: set[ContributionId] = set()
        self.endangered: set[ContributionId] = set()
        """Contributions whose payload was corrupted while pending. Only these may be rejected without poison."""
        self.corrupted: set[str] = set()
        """Digests of all blobs ever corrupted on disk."""
        self.merged_by: set[str] = set()
        self.num_checkpoints = 0
        self.is_corrupt: Callable[[str], bool] = lambda _: False
        """Returns whether the blob with a given digest is currently corrupt on disk."""
        self._index = index
        self._stored = stored
        self._increment = increment
        self.sites: SitesChecker | None = None
        """Set if the run has sites."""
        self.rollbacks = RollbackChecker(index, num_fragments)
        self._before_rollback: set[ContributionId] = set()
        """Contributions accepted before the last rollback, which the final model need not contain."""
        self._epochs: dict[int, int] = {}
        self._checkpoints: dict[int, list[int]] = {fragment: [0] for fragment in self.heads}
        self._needs: defaultdict[str, set[tuple[str, int, int]]] = defaultdict(set)
        """Blob digest -> its uses, as ("update" or "state", fragment, version)."""
        self._pending: dict[ContributionId, str] = {}
        """Payload digests of contributions that are accepted but not yet merged or rejected."""
        self._deltas: dict[ContributionId, Pair] = {}
        """Deltas of pending contributions as accepted, unaffected by later corruption."""
        self._current: dict[tuple[str, str], str] = {}
        """(role, id) -> its current incarnation."""
        self._retired: set[tuple[str, str, str]] = set()

    # ------------------------------------------------------------------------------------------------ continuous checks

    def observe(self, instructions: Iterable[broker.Instruction]) -> None:
        """Check the instructions of a transaction that has just become durable."""
        for instruction in instructions:
            match instruction:
                case broker.Send(message=message) if type(message) in BINDING_REPLIES:
                    if isinstance(message, Accepted):
                        self._on_accepted(message.id)
                        if self.sites is not None:
                            self.sites.on_accepted()
                    elif isinstance(message, Leased):
                        self._on_leased(message.epochs)
                case broker.Send():
                    pass
                case broker.Publish(Hint(kind="settled") as hint):
                    self._on_rejected(hint.learner, hint.fragment)
                case broker.Log(event=event, fields=fields):
                    self._on_log(event, fields)
                case broker.DeleteBlob(blob):
                    self._on_deleted(blob.digest)

    def _on_log(self, event: str, fields: Mapping[str, Any]) -> None:
        match event:
            case "contribution.accepted":  # its sender may be gone, and get no ACCEPTED
                row = self._index.row(fields["learner"], fields["fragment"])
                assert row is not None
                self._on_accepted(row.id)
            case "round.committed":
                self._on_version(fields["fragment"])
            case "version.checkpointed":
                self._on_checkpoint(fields["fragment"], fields["version"])
            case "client.joined":
                self._on_joined(fields["role"], fields["id"], fields["incarnation"])

    def _on_leased(self, epochs: Mapping[int, int]) -> None:
        for fragment, epoch in epochs.items():
            assert epoch >= self._epochs.get(fragment, 0), f"the epoch of fragment {fragment} decreased"
            self._epochs[fragment] = epoch

    def _on_accepted(self, accepted: ContributionId) -> None:
        if accepted in self.accepted:
            return
        self.accepted.add(accepted)
        row = self._index.row(accepted.learner, accepted.fragment)
        assert row is not None, f"{accepted} was accepted but is not in the store"
        assert row.id == accepted, f"{accepted} was accepted but is not in the store"
        assert ("worker", accepted.learner, accepted.incarnation) not in self._retired, (
            f"{accepted} is from a retired process"
        )
        self._pending[accepted] = row.contribution.blob.digest
        self._deltas[accepted] = Pair.decode(self._stored(row.contribution.blob))

    def _on_rejected(self, learner: str, fragment: int) -> None:
        row = self._index.row(learner, fragment)
        assert row is not None
        assert row.reason == POISON or row.id in self.endangered, f"{row.id} was wrongly rejected: {row.reason}"
        self.rejected.add(row.id)
        self._pending.pop(row.id, None)
        self._deltas.pop(row.id, None)

    def _on_version(self, fragment: int) -> None:
        before = self.heads[fragment].parameters
        found = self._index.versions(fragment, self.num_versions[fragment] + 1, 2, HEADER_BYTES_MAX)
        assert [info.version for info in found] == [self.num_versions[fragment] + 1], "versions are not contiguous"
        [head] = found
        assert head.recipe is not None
        ids = [merged.id for merged in head.recipe.ingredients]
        assert not self.merged.intersection(ids), "a contribution is merged twice"
        assert not self.rejected.intersection(ids), "a rejected contribution is merged"
        assert self.accepted.issuperset(ids), "a contribution is merged that was not accepted"
        _, made = make_version(self.heads[fragment], [self._deltas.pop(merged) for merged in ids])
        parameters = made.parameters
        assert ref_of(parameters).digest == head.parameters_digest, "the version does not match its merge record"
        assert is_once_each(parameters.counters), "an item counter is neither 0 nor 1"
        assert not missing(before.counters, parameters.counters), "a merged item disappeared from the model"
        self.rollbacks.on_version(fragment, made)
        tokens = head.tokens_total - self.rollbacks.tokens_undone[fragment]
        assert tokens == num_counted(parameters.counters), "the token total differs from the item count"
        if self.sites is not None:
            self.sites.on_version(head.recipe)
        self.merged.update(ids)
        self.merged_by.update(merged.learner for merged in ids)
        self.num_versions[fragment] = head.version
        self.num_versions_all += 1
        self.heads[fragment] = made
        self._note_needs(head)

    def follow_rollback(self) -> None:
        """Continue the reference model from the restored states. Pending work must never be merged."""
        for fragment, version in enumerate(self.rollbacks.published):
            self.heads[fragment], self.num_versions[fragment] = self.rollbacks.states[fragment][-1], version
            self._on_checkpoint(fragment, version)
        self.rejected.update(self._pending)
        self._pending.clear()
        self._before_rollback = set(self.accepted)

    # ---------------------------------------------------------------------------------------------------- incarnations

    def _on_joined(self, role: str, name: str, incarnation: str) -> None:
        """Check that a retired incarnation never returns. The one whose first HELLO came last is current."""
        if role == "worker" and self.sites is not None:
            self.sites.on_joined(name)
        if role == "operator" or self._current.get((role, name)) == incarnation:
            return
        assert (role, name, incarnation) not in self._retired, f"{role} {name}: a retired incarnation is current again"
        if (before := self._current.get((role, name))) is not None:
            self._retired.add((role, name, before))
        self._current[role, name] = incarnation

    @staticmethod
    def check_bases(before: Iterable[int | None], fragments: Iterable[FragmentSyncState]) -> None:
        """Check that no fragment of a learner has a base version older than in `before`."""
        for base, now in zip(before, fragments, strict=True):
            assert base is None or (now.base is not None and now.base >= base), "a learner goes to an older version"

    def check_fenced(self, role: str, name: str, incarnation: str) -> None:
        """Check that a fenced incarnation was really replaced."""
        assert (role, name, incarnation) in self._retired, f"{role} {name} was fenced but never replaced"

    def check_fatal_error(self, name: str, reason: str) -> None:
        """Check that an outer aborted only for a corrupt blob that it could not avoid by rejecting a contribution."""
        missed = [digest for digest in self.corrupted if digest[:12] in reason]
        assert missed, f"{name} aborted although no blob it needs was corrupted: {reason}"
        for digest in missed:
            pending = self._pending_with(digest)
            # Equal deltas share a blob, so the outer may have needed this one to replay a version.
            needs = self._needs.get(digest, ())
            is_replayed = any(f"version {version} of fragment {fragment}:" in reason for _, fragment, version in needs)
            assert is_replayed or not pending, f"{name} aborted instead of rejecting {pending[0]}: {reason}"

    # -------------------------------------------------------------------------------------------------------- retention

    def _note_needs(self, head: VersionInfo) -> None:
        assert head.update is not None
        assert head.recipe is not None
        need = ("update", head.fragment, head.version)
        self._needs[head.update.digest].add(need)
        for merged in head.recipe.ingredients:
            self._needs[merged.digest].add(need)
            self._pending.pop(merged.id, None)

    def _pending_with(self, digest: str) -> list[ContributionId]:
        """Return the pending contributions with this payload. Equal deltas share a digest."""
        return [one for one, payload in self._pending.items() if payload == digest]

    def recent_digests(self) -> list[str]:
        """Return the digests of pending payloads and of the latest versions' updates, payloads and states."""
        return [*list(self._needs)[-RECENT_MAX:], *self._pending.values()]

    def record_corruption(self, digest: str) -> None:
        """Record that a blob was corrupted on disk."""
        self.corrupted.add(digest)
        self.endangered.update(self._pending_with(digest))

    def _on_checkpoint(self, fragment: int, version: int) -> None:
        info = self._index.version(fragment, version)
        assert info is not None
        if version not in self._checkpoints[fragment]:
            self.num_checkpoints += 1
            self._checkpoints[fragment].append(version)
        for blob in retention.state_blobs(info):
            self._needs[blob.digest].add(("state", fragment, version))

    def _on_deleted(self, digest: str) -> None:
        pending = self._pending_with(digest)
        assert not pending, f"the payload of {pending[0]}, which is pending, is deleted"
        for kind, fragment, version in self._needs.pop(digest, ()):
            newest = max(self._checkpoints[fragment])
            is_covered = version <= newest if kind == "update" else version < newest
            assert is_covered, f"the {kind} of version {version} is deleted, which a new outer needs"

    def check_store(self) -> None:
        """Check that every indexed blob is readable unless deliberately corrupted. Called when a broker starts."""
        for digest in sorted(self._index.digests()):
            blob = self._index.blob(digest)
            assert blob is not None
            if not self.is_corrupt(digest):
                self._stored(blob)

    # ----------------------------------------------------------------------------------------------------- final checks

    def check_end(self, learners: Iterable[LearnerActor], num_losses: int) -> None:
        """Check that all work is accounted for once nothing is open, pending or unmerged.

        `num_losses` counts learner crashes and resets. Each may lose half a quantum to rounding.
        """
        is_current = self.rollbacks.is_current
        learners = [actor for actor in learners if is_current([state.base for state in actor.session.fragments])]
        for fragment, state in self.heads.items():
            for learner in learners:
                lost = missing(learner.worked[fragment], state.parameters.counters)
                assert not lost, f"work of {learner.learner} is lost: {lost[:5]}"
            self._check_units(fragment, learners, num_losses)
        for accepted in sorted(self.accepted):
            is_settled = accepted in self.merged or accepted in self.rejected
            assert is_settled, f"{accepted} was accepted but never merged or rejected"
            if accepted not in self.rejected and accepted not in self._before_rollback:
                lost = missing(self.offered[accepted], self.heads[accepted.fragment].parameters.counters)
                assert not lost, f"{accepted} was accepted, and its items {lost[:5]} are in no version"

    def check_outers(self, outers: Iterable[OuterActor]) -> None:
        """Check for leaks: an idle outer holds only the head states and those being checkpointed."""
        for outer in outers:
            num_held = outer.states.num_held
            assert num_held <= len(self.heads) + outer.num_checkpointing, f"{outer.name} leaks states: {num_held} held"

    def _check_units(self, fragment: int, learners: list[LearnerActor], num_losses: int) -> None:
        """Check that x(Theta) + downlink residual - sum of x(U) equals the sum of the merged items' increments.

        U is a learner's pending delta. The tolerance covers rounding errors lost in crashes and resets.
        """
        parameters, remainder = self.heads[fragment].parameters, self.heads[fragment].remainder
        unmerged = sum(learner.account(fragment).x for learner in learners)
        wanted = sum(self._increment(item_id, fragment) for item_id in counted(parameters.counters))
        gap = abs(parameters.x + remainder.x - unmerged - wanted)
        assert gap <= num_losses * UP_QUANTUM // 2, f"work is not conserved: fragment {fragment} is off by {gap} units"


CREDIT_MESSAGES: Final = frozenset({Credit, Fetch, Grant})
"""Message types that grant credit."""


@dataclass
class CreditChecker:
    """Tracks the byte offset up to which each transfer may be sent, and checks chunks against it."""

    chunk_bytes: int
    credit_chunks: int
    _uploads: dict[tuple[bytes, int], int] = field(default_factory=dict)
    _downloads: dict[tuple[bytes, int], int] = field(default_factory=dict)

    def on_receive(self, connection: bytes, message: Message, *, is_at_broker: bool) -> None:
        """Record the credit granted by a message. Only `CREDIT_MESSAGES` have an effect."""
        window = self.credit_chunks * self.chunk_bytes
        match message:
            case Credit(transfer=transfer, offset=offset):
                limits = self._downloads if is_at_broker else self._uploads
                self._allow(limits, connection, transfer, offset + window)
            case Fetch(transfer=transfer, offset=offset) if is_at_broker:
                self._allow(self._downloads, connection, transfer, offset + window)
            case Grant(transfer=transfer, offset=offset) if not is_at_broker:
                self._allow(self._uploads, connection, transfer, offset + window)

    def on_push(self, connection: bytes, transfer: int) -> None:
        """Record the credit that a download has when the broker begins it."""
        self._allow(self._downloads, connection, transfer, self.credit_chunks * self.chunk_bytes)

    def on_send(self, connection: bytes, chunk: Chunk, num_bytes: int, *, is_from_broker: bool) -> None:
        """Raise AssertionError if an outgoing chunk exceeds the granted credit."""
        limits = self._downloads if is_from_broker else self._uploads
        limit = limits.get((connection, chunk.transfer), 0)
        end = chunk.offset + num_bytes
        assert end <= limit, f"byte {end} of transfer {chunk.transfer} exceeds the credit limit of {limit}"

    @staticmethod
    def _allow(limits: dict[tuple[bytes, int], int], connection: bytes, transfer: int, limit: int) -> None:
        key = connection, transfer
        if limit > limits.get(key, 0):
            limits[key] = limit
