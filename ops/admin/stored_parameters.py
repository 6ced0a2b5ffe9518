"""Read the newest global parameters from a store, without a broker and without taking its lease."""

from contextlib import suppress

from isles.brokers.core.ledger import run_record
from isles.brokers.core.retention import version_reply
from isles.brokers.store.blobs import MissingBlobError
from isles.brokers.store.errors import SnapshotLostError
from isles.brokers.store.places import Place, query_index, read_store
from isles.proto.codec.torch_codec import decode
from isles.proto.errors import PayloadError, UsageError
from isles.proto.messages import VersionReply
from isles.proto.run.manifest import Manifest
from isles.proto.runtime.advice import advised
from isles.workers.learner.comm.global_parameters import (
    FETCHES_MAX,
    FragmentValues,
    StreamedParameters,
    parameters_digest,
)


def read_parameters(place: Place) -> StreamedParameters:
    """Return parameters that are read one fragment at a time. Reading raises PayloadError if the store is damaged."""
    record = query_index(place, run_record)
    if record is None:
        raise UsageError(f"The store {place} has no parameters yet. Start a worker first.")
    fragments = Manifest.from_text(record.manifest).fragments
    return StreamedParameters(record, lambda fragment: _newest(place, fragment, fragments[fragment].num_values))


def _newest(place: Place, fragment: int, num_values: int) -> FragmentValues:
    """Add the updates to a checkpoint. If a blob is damaged or was just pruned, try a chain without it."""
    unreadable: set[str] = set()
    fault = "it has no checkpoint"
    for _ in range(FETCHES_MAX):
        with suppress(SnapshotLostError), read_store(place) as store:
            chain = version_reply(store.index, fragment, None, None, unreadable)
            if not isinstance(chain, VersionReply) or chain.snapshot is None or chain.snapshot.parameters is None:
                break
            blob = chain.snapshot.parameters
            try:
                values = decode(store.blobs.read(blob, 0, blob.size_bytes), num_values=num_values)
                for blob in chain.updates:
                    values = values + decode(store.blobs.read(blob, 0, blob.size_bytes), num_values=num_values)
            except (MissingBlobError, PayloadError) as error:
                unreadable.add(blob.digest)
                fault = str(error)
                continue
            if parameters_digest(values) == chain.head.parameters_digest:
                return FragmentValues(chain.head.version, chain.head.tokens_total, values)
            fault = f"version {chain.head.version} does not match the outer's digest"
            break
    raise PayloadError(f"Cannot read fragment {fragment} from {place}: {fault}. Run {advised('check')} on the store.")
