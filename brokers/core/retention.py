"""Version retention, and the update chains that lead to the head. Pure rules over an index.

    version    0 ........ c ....... h - versions_kept ....... h
    kept       parameters |-- updates, payloads, full states --|

A checkpoint is a version whose full state is stored: version 0, and any version registered by CHECKPOINT. Everything is
kept from the newest checkpoint c at or before `h - versions_kept`. Starting at c or a later checkpoint, a client can
apply the updates up to the head h, or recompute every version from merge records and payloads.
"""

from collections.abc import Set as AbstractSet
from typing import Final

from isles.brokers.store.index import Index
from isles.proto.messages import (
    BlobRef,
    Checkpoint,
    Done,
    Error,
    Fenced,
    Head,
    Message,
    Row,
    VersionInfo,
    VersionReply,
)

UPDATES_MAX: Final = 4096
"""Maximum updates in a VERSION reply. It also bounds the versions after a checkpoint, so that clients can join."""


def version_owner(fragment: int, version: int) -> str:
    """Return the owner key of the references to a version's update and input payloads."""
    return f"version/{fragment}/{version}"


def _state_owner(fragment: int, version: int) -> str:
    return f"state/{fragment}/{version}"


def heads(index: Index) -> tuple[Head, ...]:
    """Summarise the newest version of every fragment."""
    return tuple(
        Head(fragment=info.fragment, version=info.version, tokens_total=info.tokens_total) for info in index.heads()
    )


def state_blobs(version: Checkpoint | VersionInfo) -> list[BlobRef]:
    """Return the blobs of a version's full state; empty if it is not a checkpoint."""
    candidates = (version.parameters, version.momentum, version.remainder)
    return [] if version.parameters is None else [blob for blob in candidates if blob is not None]


def blob_fault(index: Index, blob: BlobRef, damaged: AbstractSet[str] = frozenset()) -> str | None:
    """Return why a message may not refer to this blob, or None if it is stored intact."""
    stored = index.blob(blob.digest)
    if stored is None:
        return f"blob {blob.digest[:12]} is not in the store: UPLOAD it first"
    if stored.size_bytes != blob.size_bytes:
        return f"blob {blob.digest[:12]} has {stored.size_bytes} bytes, not {blob.size_bytes}"
    if blob.digest in damaged:
        return f"blob {blob.digest[:12]} is damaged in the store: UPLOAD it again"
    return None


# -------------------------------------------------------------------------------------------------------- checkpoints


def newest_checkpoint(index: Index, fragment: int, head: int, damaged: AbstractSet[str]) -> VersionInfo | None:
    """Return a new outer's starting point: the newest readable checkpoint, or the newest if none is readable.

    Version 0 is always kept, but is skipped once its successors have been pruned. Checkpoints from before a
    rollback or a script's constraints are always skipped, because no replay leads from them to the head.
    """
    found = index.checkpoints(fragment, head)
    if len(found) > 1 and found[-1].version == 0 and not index.retained(fragment, 1):
        found.pop()
    for info in found:
        if is_readable(info, damaged):
            return info
        if not info.is_merged:
            break
    return found[0] if found else None


def is_readable(checkpoint: VersionInfo, damaged: AbstractSet[str]) -> bool:
    """Return whether none of a checkpoint's blobs is known to be damaged."""
    return not any(blob.digest in damaged for blob in state_blobs(checkpoint))


def num_since_checkpoint(index: Index, fragment: int, head: int) -> int:
    """Count the versions after the newest checkpoint."""
    found = index.checkpoints(fragment, head)
    return head - found[0].version if found else head


def checkpoint(
    index: Index, message: Checkpoint, *, epoch: int, versions_kept: int, damaged: AbstractSet[str]
) -> Message:
    """Make a retained version a checkpoint and prune the versions it supersedes. `epoch` is the current epoch.

    Idempotent, except that a damaged state is replaced by the new one.
    """
    fragment, version = message.fragment, message.version
    if message.epoch < epoch:
        return Fenced(epoch=epoch)
    if epoch == 0 or message.epoch > epoch:
        return Error(code="broken-rule", text=f"CHECKPOINT of fragment {fragment} without a LEASE on it")
    head, info = index.head_version(fragment), index.version(fragment, version)
    if head is None or info is None:
        return Error(code="not-found", text=f"CHECKPOINT: fragment {fragment} has no version {version}, only {head}")
    if info.parameters is not None and is_readable(info, damaged):
        return Done()
    if not info.is_retained:
        text = f"CHECKPOINT: version {version} of fragment {fragment} has been pruned: a later checkpoint covers it"
        return Error(code="not-found", text=text)
    for blob in state_blobs(message):
        if fault := blob_fault(index, blob, damaged):
            return Error(code="not-found", text=f"CHECKPOINT: {fault}")
    fields = {"parameters": message.parameters, "momentum": message.momentum, "remainder": message.remainder}
    put_state(index, info.model_copy(update=fields))
    prune(index, fragment, head, versions_kept=versions_kept, damaged=damaged)
    return Done()


def put_state(index: Index, info: VersionInfo) -> None:
    """Record the full state of an existing version, in place of any earlier one."""
    owner = _state_owner(info.fragment, info.version)
    index.drop_references(owner)
    for blob in state_blobs(info):
        index.add_reference(blob.digest, owner)
    index.put_checkpoint(info)


# ---------------------------------------------------------------------------------------------------------- retention


def keep_from(index: Index, fragment: int, head: int, *, versions_kept: int, damaged: AbstractSet[str]) -> int:
    """Return the oldest version to retain: the newest readable checkpoint at least `versions_kept` old."""
    old = index.checkpoints(fragment, max(0, head - versions_kept))
    return next((info.version for info in old if is_readable(info, damaged)), 0)


def prune(index: Index, fragment: int, head: int, *, versions_kept: int, damaged: AbstractSet[str]) -> None:
    """Release the blobs of old versions. Their index entries and version 0 are kept."""
    first = keep_from(index, fragment, head, versions_kept=versions_kept, damaged=damaged)
    for version in index.retained(fragment, first - 1):
        index.drop_references(version_owner(fragment, version))
        index.drop_references(_state_owner(fragment, version))
        index.put_not_retained(fragment, version)


# -------------------------------------------------------------------------------------------------------- update chains


def version_reply(
    index: Index,
    fragment: int,
    base_version: int | None,
    row: Row | None,
    damaged: AbstractSet[str] = frozenset(),
) -> Message:
    """Return the smaller download to the head: updates from `base_version`, or a checkpoint plus updates.

    `row` is the requester's contribution status. Blobs in `damaged` are currently unreadable and are never used.
    """
    head = index.head(fragment)
    if head is None:
        return Error(code="not-found", text=f"there is no fragment {fragment} in this run")
    if base_version is not None and base_version > head.version:
        return Error(
            code="broken-rule",
            text=f"Version {base_version} of fragment {fragment} is not in this store, whose newest is "
            f"{head.version}. Check whether the store was replaced by an older one.",
        )
    if base_version == head.version:
        return VersionReply(head=head, row=row)
    chain = None if base_version is None else _chain(index, fragment, base_version, head.version, damaged)
    bytes_max = None if chain is None else _num_bytes(chain)
    whole = _from_checkpoint(index, fragment, head.version, damaged, bytes_max)
    if chain is not None and (whole is None or _num_bytes(chain) < _num_bytes(whole[1], whole[0])):
        return VersionReply(head=head, updates=chain, row=row)
    if whole is None:
        text = f"Fragment {fragment} has no intact update chain to its head. Wait for the outer's next checkpoint."
        return Error(code="not-found", text=text)
    return VersionReply(head=head, snapshot=whole[0], updates=whole[1], row=row)


def has_update_chain(index: Index, fragment: int, head: int, damaged: AbstractSet[str]) -> bool:
    """Return whether a client without any state can reach the head."""
    return _from_checkpoint(index, fragment, head, damaged, None) is not None


def _from_checkpoint(
    index: Index, fragment: int, head: int, damaged: AbstractSet[str], bytes_max: int | None
) -> tuple[VersionInfo, tuple[BlobRef, ...]] | None:
    """Return the newest readable checkpoint and its unbroken update chain. Older ones can only be larger.

    Return None early if the checkpoint alone exceeds `bytes_max`, as is usual for a client that has a base version.
    """
    for info in index.checkpoints(fragment, head):
        if bytes_max is not None and _num_bytes((), info) > bytes_max:
            return None
        chain = _chain(index, fragment, info.version, head, damaged)
        if chain is None:
            return None  # the chains of older checkpoints have the same gap
        if info.parameters is not None and info.parameters.digest not in damaged:
            return info.changed(recipe=None), chain
    return None


def _chain(
    index: Index, fragment: int, base_version: int, head: int, damaged: AbstractSet[str]
) -> tuple[BlobRef, ...] | None:
    if head - base_version > UPDATES_MAX:
        return None
    updates = index.updates(fragment, base_version + 1, head)
    is_whole = len(updates) == head - base_version and not any(blob.digest in damaged for blob in updates)
    return tuple(updates) if is_whole else None


def _num_bytes(updates: tuple[BlobRef, ...], snapshot: VersionInfo | None = None) -> int:
    parameters = None if snapshot is None else snapshot.parameters
    return sum(blob.size_bytes for blob in updates) + (parameters.size_bytes if parameters else 0)
