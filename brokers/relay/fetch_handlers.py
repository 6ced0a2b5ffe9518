"""The relay's download handlers: serve blobs from the cache, fetching each from the home broker once. Pure."""

from isles.brokers.base.events import (
    ChunkRead,
    DeleteBlob,
    FinishUpload,
    MessageArrived,
    ReadFailed,
    UploadFailed,
    WriteChunk,
)
from isles.brokers.base.replies import log, respond
from isles.brokers.base.sessions import Session
from isles.brokers.relay.events import Instruction
from isles.brokers.relay.pending_fetches import PendingFetch
from isles.brokers.relay.state import RelayState
from isles.brokers.transfer.uploads import DISK_FULL_RETRY_SECONDS
from isles.proto.client.protocol import Announced, Fetched, FetchFailed
from isles.proto.messages import BlobRef, Channel, Credit, Error, Fetch, Message, RetryAfter


def handle_fetch(state: RelayState, session: Session, arrival: MessageArrived, message: Fetch) -> list[Instruction]:
    """Handle FETCH: serve the blob from the cache, or queue the request until it is cached."""
    blob = state.cache.use(message.digest)
    if blob is not None:
        result = state.downloads.fetch(session, message, blob, state.now)
        return [*respond(arrival, result)] if isinstance(result, Message) else [*result]
    if (refusal := _refusal(state, session, message)) is not None:
        return [*respond(arrival, refusal)]
    num_asked = state.fetches.num_asked(session.token)
    state.fetches.ask(session.token, message, BlobRef(digest=message.digest, size_bytes=message.size_bytes))
    progress = state.progress_reply() if state.fetches.num_asked(session.token) == num_asked else None
    return [*(respond(arrival, progress) if progress else ()), *fetch_next(state)]


def _refusal(state: RelayState, session: Session, message: Fetch) -> Message | None:
    settings = state.settings
    which = f"blob {message.digest[:12]}"
    if message.size_bytes == 0:
        text = f"{which} is not in the cache of this relay, and FETCH gives no size: ask for the version again"
        return Error(code="not-found", text=text)
    if message.size_bytes > (bytes_max := state.uploads.limits.blob):
        text = f"{which} has {message.size_bytes} bytes; the limit is {bytes_max} (blob_bytes_max)"
        return Error(code="too-large", text=text)
    if state.fetches.num_asked(session.token) >= settings.downloads_per_client_max:
        text = f"{session.role} {session.id} has too many fetches open (downloads_per_client_max)"
        return RetryAfter(seconds=settings.retry_seconds, reason=text)
    return None


def fetch_next(state: RelayState) -> list[Instruction]:
    """Start as many upstream fetches as the limits allow."""
    instructions: list[Instruction] = []
    while (found := state.fetches.take_next(len(state.links.clients))) is not None:
        pending, link = found
        sent, events = state.links.fetch(link, pending.blob, state.now, pending.blob.size_bytes)
        assert not events
        instructions += sent
    return instructions


def handle_announced(state: RelayState, link: int, event: Announced) -> list[Instruction]:
    """Pass a new version on to its recipients, which then fetch its update here."""
    version = event.version
    passed = version.changed(recipients={}, is_at_relay=event.is_pushed)
    if event.is_pushed:
        state.fetches.adopt(version.updates[0], link)
    return [
        instruction
        for token, row in version.recipients.items()
        for instruction in state.send_to(token, Channel.CONTROL, passed.changed(row=row))
    ]


def handle_fetched(state: RelayState, event: Fetched) -> list[Instruction]:
    """Write a fetched and verified blob to disk, from where clients are served."""
    pending = state.fetches.fetched(event.blob)
    if pending is None:
        return []
    write = WriteChunk(pending.transfer, pending.blob, 0, memoryview(event.data))
    logged = log(
        "debug",
        "blob.fetched",
        digest=pending.blob.digest,
        bytes=pending.blob.size_bytes,
        num_askers=len(pending.requesters),
    )
    return [logged, *state.evict_to_fit(pending.blob.size_bytes), write, FinishUpload(pending.transfer, pending.blob)]


def handle_fetch_failed(state: RelayState, event: FetchFailed) -> list[Instruction]:
    """Forward the home broker's error to the clients waiting for the blob."""
    pending = state.fetches.failed(event.blob)
    error = Error(code=event.code, text=event.text)
    return [*([] if pending is None else _reply_all(state, pending, error)), *fetch_next(state)]


def _reply_all(state: RelayState, pending: PendingFetch, message: Message) -> list[Instruction]:
    return [
        instruction
        for (token, _), fetch in pending.requesters.items()
        for instruction in state.send_to(token, Channel.BULK, message.addressed(request=fetch.request))
    ]


def blob_cached(state: RelayState, pending: PendingFetch) -> list[Instruction]:
    """Serve the clients waiting for a blob that is now on disk."""
    state.cache.put(pending.blob)
    instructions: list[Instruction] = []
    for (token, _), fetch in pending.requesters.items():
        session = state.sessions.get(token)
        if session is None:
            continue
        result = state.downloads.fetch(session, fetch, pending.blob, state.now)
        if isinstance(result, Message):
            instructions += state.send_to(token, Channel.BULK, result.addressed(request=fetch.request))
        else:
            instructions += result
    return [*instructions, *fetch_next(state)]


def blob_not_cached(state: RelayState, pending: PendingFetch, event: UploadFailed) -> list[Instruction]:
    """Clear the cache after a failed write and ask the waiting clients to retry."""
    doomed = state.cache.clear(state.is_pinned)
    later = RetryAfter(seconds=DISK_FULL_RETRY_SECONDS, reason=event.text)
    logged = log("error", "store.full", bytes=state.disk_free_bytes, limit_bytes=pending.blob.size_bytes)
    return [logged, *state.delete(doomed), *_reply_all(state, pending, later), *fetch_next(state)]


def handle_credit(state: RelayState, session: Session, message: Credit) -> list[Instruction]:
    """Handle CREDIT: schedule more reads."""
    return [*state.downloads.credit(session, message, state.now)]


def chunk_read(state: RelayState, event: ChunkRead) -> list[Instruction]:
    """Send a chunk to the client that is downloading it."""
    download = state.downloads.disk_is_done(event.download, len(event.payload), state.now)
    if download is None or state.sessions.get(download.session) is None:
        return [*state.downloads.serve()]
    return state.send_to(download.session, Channel.BULK, download.header(event.offset), event.payload)


def read_failed(state: RelayState, event: ReadFailed) -> list[Instruction]:
    """Delete and refetch a missing or corrupt cached blob while the client waits, up to REFETCHES_MAX times."""
    download = state.downloads.disk_is_done(event.download, 0, state.now)
    if download is None:
        return [*state.downloads.serve()]
    state.downloads.drop(event.download)
    blob, place = download.blob, (download.session, download.transfer)
    instructions: list[Instruction] = []
    exceeds_refetch_limit = False
    if state.cache.drop(blob.digest) is not None:
        exceeds_refetch_limit = state.fetches.exceeds_refetch_limit(blob.digest)
        instructions.append(log("error", "blob.corrupt", digest=blob.digest, text=event.text))
        instructions.append(DeleteBlob(blob))
    if exceeds_refetch_limit:
        error = Error(request=download.transfer, code=event.code, text=event.text)
        return [*instructions, *state.send_to(download.session, Channel.BULK, error), *state.downloads.serve()]
    again = Fetch(
        request=download.transfer,
        transfer=download.transfer,
        digest=blob.digest,
        offset=download.sent,
        credit_chunks=max(1, download.credit_bytes // state.settings.chunk_bytes),
        size_bytes=blob.size_bytes,
    )
    if state.sessions.get(place[0]) is not None:
        state.fetches.ask(place[0], again, blob)
    return [*instructions, *fetch_next(state), *state.downloads.serve()]
