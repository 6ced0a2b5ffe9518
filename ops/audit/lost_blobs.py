"""Find the blobs that a shared store's bucket lacks, and decide whether the run can resume without them."""

from collections.abc import Set as AbstractSet
from contextlib import closing
from typing import Final, NamedTuple

from isles.brokers.core import retention
from isles.brokers.store.errors import IndexBehindError, IndexMismatchError, StoreUnavailableError
from isles.brokers.store.index import Index
from isles.brokers.store.urls import IndexUrl
from isles.ops.audit.invariants import Finding
from isles.ops.monitor.history_reader import PAGE_BYTES_MAX, PAGE_VERSIONS_MAX
from isles.proto.errors import ConfigError
from isles.proto.runtime.advice import advised
lazy from isles.brokers.store.cluster.bucket import MARKER
lazy from isles.brokers.store.shared import SharedStore

GUARANTEE: Final = "the bucket matches the index"


class Comparison(NamedTuple):
    num_blobs: int
    lost: frozenset[str]
    """Digests of blobs in use whose object is missing or has the wrong size."""
    needed: frozenset[str]
    """The lost blobs that the run needs in order to resume."""
    has_marker: bool


def needed_to_resume(index: Index, lost: AbstractSet[str]) -> frozenset[str]:
    """Return the lost blobs that a new outer needs: those of its checkpoint, and the inputs of all later versions."""
    needed: set[str] = set()
    for head in index.heads():
        start = retention.newest_checkpoint(index, head.fragment, head.version, lost)
        if start is None:
            continue
        needed.update(blob.digest for blob in retention.state_blobs(start))
        version = start.version
        while page := index.versions(head.fragment, version + 1, PAGE_VERSIONS_MAX, PAGE_BYTES_MAX):
            needed.update(one.digest for info in page if info.recipe for one in info.recipe.ingredients)
            version = page[-1].version
    return frozenset(needed & lost)


def compare(shared: SharedStore) -> Comparison:
    """Compare the index with the bucket's listing. What a live broker adds or prunes meanwhile is left out."""
    before, listing = shared.object_names(), shared.claims().bucket.listing()
    with closing(shared.open(None)) as store:
        index = store.index
        after, unused = shared.object_names(), {blob.digest for blob, _ in index.unused_blobs()}
        blobs = [blob for blob in index.blobs() if blob.digest not in unused]
        sizes = {digest: listing[name].size_bytes for digest, name in before.items() if name in listing}
        stable = {digest for digest, _ in before.items() & after.items()}
        lost = frozenset(
            one.digest for one in blobs if one.digest in stable and sizes.get(one.digest) != one.size_bytes
        )
        return Comparison(len(blobs), lost, needed_to_resume(index, lost) if lost else lost, MARKER in listing)


def check_bucket(url: IndexUrl) -> Finding:
    """Check that the index is the bucket's current one, and that the bucket has all its blobs. Writes nothing."""
    note = ""
    with closing(SharedStore(url)) as shared:
        try:
            try:
                shared.claims().check()
            except IndexBehindError as error:
                if shared.is_replica():
                    return Finding(GUARANTEE, "unknown", "this replica lags behind the bucket: check on the primary")
                return Finding(GUARANTEE, "broken", str(error))
            except IndexMismatchError:
                note = f"; a broker would need {advised('store', 'adopt')} to use this database or address"
            found = compare(shared)
        except (ConfigError, StoreUnavailableError) as error:
            return Finding(GUARANTEE, "unknown", str(error))
    faults = []
    if found.lost:
        outcome = (
            "cannot resume without them"
            if found.needed
            else f"can resume, and {advised('store', 'copy')} can back it up"
        )
        first = min(found.needed or found.lost)[:12]
        faults.append(f"{len(found.lost)} of {found.num_blobs} blobs are lost, such as {first}. The run {outcome}")
    if not found.has_marker:
        faults.append("the object isles-store is missing, until an active broker writes it again")
    if faults:
        return Finding(GUARANTEE, "broken", f"{'; '.join(faults)}. Remove any expiry rule from the bucket.")
    return Finding(GUARANTEE, "holds", f"all {found.num_blobs} blobs are in the bucket{note}")
