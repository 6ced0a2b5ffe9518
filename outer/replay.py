"""Replay of a run's version history from its oldest checkpoint, merge records and payloads.

The update, parameters, momentum and downlink residual of each recomputed version are verified against the history.
Memory use is two fragment states and a few payloads, regardless of the history's length.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol, cast

from isles.outer.drivers.compute import Encoded, with_blob_ref
from isles.outer.merge.backends import open_backend
from isles.outer.merge.interface import PARTS, StepResult
from isles.outer.merge.nesterov import (
    FragmentState,
    Vector,
    optimizer_digest,
    parameters_digest,
)
from isles.outer.rounds.merge_record import merge_record_error
from isles.outer.screening.payload_cache import ANY_CODEC, Payload
from isles.proto.codec import bound_bytes, decode
from isles.proto.codec.buffer_changes import payload_values
from isles.proto.errors import IslesError, PayloadError, RemoteDataError, UsageError
from isles.proto.messages import BlobRef, MergeInput, MergeRecord, VersionInfo
from isles.proto.run.features import FIXED_ORDER_SUMS
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord, SyncSettings
from isles.proto.runtime.digests import digest_of

PAGE_VERSIONS: Final = 64
"""Versions per history page, which is a few hundred kilobytes including merge records."""
VERSIONS_MAX: Final = 1 << 40
"""Upper bound on a fragment's versions, so that searching a fully damaged history terminates."""
ATTEMPTS_MAX: Final = 4
"""Replay attempts that pruning may interrupt before the retained history is considered too short to follow."""


Kind = Literal["differs", "unreadable", "outrun"]
"""Why a version failed verification: recomputed or stored data differs from the commit (`differs`), required data is
missing or damaged (`unreadable`), or a running broker pruned the version first (`outrun`).
"""


class HistorySource(Protocol):
    """A source of versions and blobs: a stopped store or a running broker."""

    def versions(self, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        """Return contiguous versions from `first`, or none past the head. Raises RemoteDataError if damaged."""

    def read(self, blob: BlobRef, *, bytes_max: int) -> Payload:
        """Return a verified blob; a size of 0 means unknown. Raises PayloadError if it is missing or damaged."""


@dataclass(frozen=True)
class VersionRange:
    """The replayable versions of a fragment, from the state at `start` through version `last`."""

    fragment: int
    start: VersionInfo
    last: int
    to_version: int | None = None
    """The requested end version. None means the head."""

    @property
    def num_versions(self) -> int:
        """Versions to recompute."""
        return max(0, self.last - self.start.version)


@dataclass(frozen=True)
class Difference:
    """The first version that could not be reproduced bit for bit, and the reason."""

    version: int
    """The failing version or, for `outrun`, the target version."""
    kind: Kind
    text: str


@dataclass(frozen=True)
class Replayed:
    """The replay result for one fragment: the verified versions `first`..`last` and any failure after them."""

    fragment: int
    checkpoint: int
    """The version that replay started from."""
    last: int
    """The last version reproduced bit for bit, or the checkpoint if there is none."""
    difference: Difference | None = None

    @property
    def first(self) -> int:
        return self.checkpoint + 1

    @property
    def num_versions(self) -> int:
        return self.last - self.checkpoint


class _DiffersError(RemoteDataError):
    """A recomputed version or one of its inputs differs from the commit."""


class _PrunedError(IslesError):
    """A version was pruned during replay."""


def find_replay_range(history: HistorySource, fragment: int, *, to_version: int | None = None) -> VersionRange:
    """Return a fragment's longest replayable range that ends at the head, or at `to_version` if that is earlier.

    Raises UsageError if there is no such range or `to_version` precedes it.
    """
    start: VersionInfo | None = None
    last = -1
    for info in _entries(history, fragment, _oldest_kept(history, fragment) - 1):
        last = info.version
        if not info.is_retained:
            start = None
        if start is None and info.parameters is not None:
            start = info
    if start is None:
        raise UsageError(f"fragment {fragment} has no replayable history")
    if to_version is not None and to_version < start.version:
        raise UsageError(
            f"version {to_version} of fragment {fragment} has been pruned. Only versions "
            f"{start.version}..{last} can be replayed. To replay a whole run, raise broker.versions_kept"
        )
    return VersionRange(fragment, start, last if to_version is None else min(last, to_version), to_version)


def _oldest_kept(history: HistorySource, fragment: int) -> int:
    """Binary-search for the oldest version from which all updates are retained. Return 1 for a full history.

    The store prunes oldest first. A damaged entry counts as pruned, so that the subsequent scan encounters it.
    """

    def is_kept(version: int) -> bool:
        try:
            page = history.versions(fragment, version, 1)
        except RemoteDataError:
            return False
        return not page or page[0].is_retained

    gone, kept = 0, 1
    while kept < VERSIONS_MAX and not is_kept(kept):
        gone, kept = kept, 2 * kept
    while kept - gone > 1:
        middle = (gone + kept) // 2
        gone, kept = (gone, middle) if is_kept(middle) else (middle, kept)
    return kept


@dataclass
class Replay:
    """Recomputes and verifies version ranges of one run."""

    history: HistorySource
    record: RunRecord
    on_version: Callable[[int, int], None] = lambda _fragment, _version: None
    """Called with the fragment and version after each successful verification."""
    _manifest: Manifest = field(init=False)

    def __post_init__(self) -> None:
        self._manifest = Manifest.from_text(self.record.manifest)

    def run(self, version_range: VersionRange) -> Replayed:
        """Recompute a range until its end or the first difference.

        If a running broker prunes the versions, replay restarts from the checkpoint that replaced them. Raises
        UnreachableError if the broker stops answering.
        """
        for _ in range(ATTEMPTS_MAX):
            try:
                return self._run(version_range)
            except _PrunedError:
                try:
                    version_range = find_replay_range(
                        self.history, version_range.fragment, to_version=version_range.to_version
                    )
                except UsageError as error:
                    return self._outrun(version_range, str(error))
        text = (
            "the run prunes versions faster than this machine replays them. Stop the run or raise broker.versions_kept"
        )
        return self._outrun(version_range, text)

    def encode_head(self, checkpoint: VersionInfo) -> Iterator[tuple[str, Encoded]]:
        """Recompute a stopped run's head from a checkpoint, and yield its parts by name. Raises RemoteDataError."""
        before, state = checkpoint, self._state_of(checkpoint)
        for info in _entries(self.history, checkpoint.fragment, checkpoint.version + 1):
            before, state = info, self._step(before, info, state)
        backend = open_backend(self._manifest.slices(checkpoint.fragment), self.record.sync)
        for name in PARTS:
            if (part := getattr(state, name)) is not None:
                yield name, with_blob_ref(backend.encode_part(part))

    @staticmethod
    def _outrun(version_range: VersionRange, text: str) -> Replayed:
        start = version_range.start.version
        return Replayed(version_range.fragment, start, start, Difference(version_range.last, "outrun", text))

    def _run(self, version_range: VersionRange) -> Replayed:
        fragment, before = version_range.fragment, version_range.start
        version = before.version
        try:
            state = self._state_of(before)
            entries = _entries(self.history, fragment, before.version + 1)
            while before.version < version_range.last:
                version = before.version + 1
                info = next(entries, None)
                if info is None:
                    raise PayloadError("it is missing from the history")
                state = self._step(before, info, state)
                before = info
                self.on_version(fragment, version)
        except RemoteDataError as error:
            self._check_kept(fragment, version)
            kind: Kind = "differs" if isinstance(error, _DiffersError) else "unreadable"
            return Replayed(
                fragment, version_range.start.version, before.version, Difference(version, kind, str(error))
            )
        return Replayed(fragment, version_range.start.version, before.version)

    def _check_kept(self, fragment: int, version: int) -> None:
        """Raise _PrunedError if the inputs of `version` have been pruned."""
        try:
            found = next(iter(self.history.versions(fragment, version, 1)), None) if version else None
        except RemoteDataError:
            return  # the entry itself is damaged
        if found is not None and not found.is_retained:
            raise _PrunedError(f"version {version} of fragment {fragment} has been pruned")

    # ------------------------------------------------------------------------------------------------- one version

    def _step(self, before: VersionInfo, info: VersionInfo, state: FragmentState) -> FragmentState:
        """Recompute and verify a version from the previous state. Raises _DiffersError or RemoteDataError."""
        if info.restored_from is not None:
            return self._restore(info, info.restored_from)
        if info.constrained_by:  # only the script could recompute it
            return self._state_of(info)
        if info.recipe is None or info.update is None:
            raise PayloadError("its merge record or update is missing from the history")
        if info.recipe_digest not in (None, info.recipe.digest()):
            raise _DiffersError("its merge record differs from the committed one: its entry was changed or damaged")
        sync = self._settings_of(info.recipe)
        if fault := merge_record_error(info.recipe, sync) or _metadata_error(before, info, info.recipe):
            raise _DiffersError(fault)
        try:
            made = self._merge(info.fragment, info.recipe, sync, state)
        except ValueError as error:
            raise _DiffersError(str(error)) from error
        _compare(info, made)
        self._read(info.update, info.fragment, "its update")
        if info.parameters is not None:
            self._state_of(info)
        return cast("FragmentState", made.state)

    def _restore(self, info: VersionInfo, restored_from: int) -> FragmentState:
        """Load a version that a rollback published, and verify that it repeats the earlier one."""
        sources = self.history.versions(info.fragment, restored_from, 1)
        digests = [(source.parameters_digest, source.optimizer_digest) for source in sources]
        if digests != [(info.parameters_digest, info.optimizer_digest)]:
            raise _DiffersError(f"it differs from version {restored_from}, which its rollback restored")
        return self._state_of(info)

    def _settings_of(self, recipe: MergeRecord) -> SyncSettings:
        sync = self.record.sync_of(recipe.settings_digest)
        if sync is None:
            raise _DiffersError(
                f"its merge record names settings (digest {recipe.settings_digest[:12]}) that this run never had"
            )
        return sync

    def _merge(self, fragment: int, recipe: MergeRecord, sync: SyncSettings, state: FragmentState) -> StepResult:
        merge = open_backend(self._manifest.slices(fragment), sync).start_merge(recipe, sync)
        for one in recipe.ingredients:
            blob = BlobRef(digest=one.digest, size_bytes=one.size_bytes)
            what = f"the payload of {one.id.learner}'s contribution {one.id.number}"
            if fault := merge.add(self._read(blob, fragment, what)):
                raise PayloadError(fault.reason)
        made = merge.finish(state)
        if isinstance(made, str):
            raise _DiffersError(made)
        return made

    def _state_of(self, info: VersionInfo) -> FragmentState:
        """Load a checkpoint. Raises _DiffersError on a digest mismatch and PayloadError if it is unreadable."""
        parameters = self._read_vector(info.parameters, info.fragment, "the parameters of its checkpoint")
        if parameters is None or parameters_digest(parameters) != info.parameters_digest:
            raise _DiffersError("the parameters of its checkpoint differ from the committed values")
        momentum = self._read_vector(info.momentum, info.fragment, "the momentum of its checkpoint")
        remainder = self._read_vector(info.remainder, info.fragment, "the downlink residual of its checkpoint")
        state = FragmentState(parameters, momentum, remainder)
        if info.optimizer_digest is not None and optimizer_digest(state) != info.optimizer_digest:
            raise _DiffersError("the momentum or downlink residual of its checkpoint differ from the committed values")
        return state

    def _read_vector(self, blob: BlobRef | None, fragment: int, what: str) -> Vector | None:
        if blob is None:
            return None
        return decode(self._read(blob, fragment, what), num_values=self._manifest.fragments[fragment].num_values)

    def _read(self, blob: BlobRef, fragment: int, what: str) -> Payload:
        bytes_max = bound_bytes(ANY_CODEC, payload_values(self._manifest.slices(fragment)))
        try:
            return self.history.read(blob, bytes_max=bytes_max)
        except PayloadError as error:
            raise PayloadError(f"{what} cannot be read: {error}") from error


def _entries(history: HistorySource, fragment: int, first: int) -> Iterator[VersionInfo]:
    """Yield all versions from `first`, reading one page at a time. Raises RemoteDataError on a gap."""
    while page := history.versions(fragment, first, PAGE_VERSIONS):
        for info in page:
            if info.fragment != fragment or info.version != first:
                raise PayloadError(
                    f"the history returned version {info.version} of fragment {info.fragment} instead of version "
                    f"{first} of fragment {fragment}"
                )
            yield info
            first += 1


def _metadata_error(before: VersionInfo, info: VersionInfo, recipe: MergeRecord) -> str | None:
    """Return an error message if a version's metadata is inconsistent, otherwise None."""
    ingredients = recipe.ingredients
    if len(ingredients) != info.num_participants:
        return f"it counts {info.num_participants} participants, its merge record has {len(ingredients)}"
    tokens = sum(one.tokens for one in ingredients)
    if before.tokens_total + tokens != info.tokens_total:
        return f"its merge record adds {tokens} tokens, its total grows by {info.tokens_total - before.tokens_total}"
    return next((fault for one in ingredients if (fault := _merge_input_error(info, one))), None)


def _merge_input_error(info: VersionInfo, one: MergeInput) -> str | None:
    if one.id.fragment != info.fragment:
        return f"its merge record has a contribution of {one.id.learner} to fragment {one.id.fragment}"
    if one.base_version >= info.version:
        return f"its merge record has a contribution of {one.id.learner} with the later base version {one.base_version}"
    return None


def _compare(info: VersionInfo, made: StepResult) -> None:
    """Raise _DiffersError if the recomputed version differs from the committed one."""
    differing = []
    if made.parameters_digest != info.parameters_digest:
        differing.append("parameters")
    if info.update is not None and digest_of(made.update) != info.update.digest:
        differing.append("update")
    if info.optimizer_digest is not None and made.optimizer_digest != info.optimizer_digest:
        differing.append("momentum and downlink residual")
    if differing:
        is_portable = info.recipe is not None and FIXED_ORDER_SUMS in info.recipe.features
        cause = "another build of zstd" if is_portable else "another kind of processor or build of numpy or zstd"
        raise _DiffersError(
            f"the recomputed {', '.join(differing)} differ from the committed values. Either the merge record "
            f"was changed, or the version was created with {cause}"
        )
