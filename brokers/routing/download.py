"""Download handlers: FETCH, CREDIT and disk read results. Pure."""

from isles.brokers.base.events import (
    ChunkRead,
    Instruction,
    MessageArrived,
    ReadFailed,
)
from isles.brokers.base.replies import log, refuse, respond
from isles.brokers.base.sessions import Session
from isles.brokers.routing.state import State
from isles.proto.messages import (
    Channel,
    Credit,
    Error,
    Fetch,
    Message,
)


def handle_fetch(state: State, session: Session, arrival: MessageArrived, message: Fetch) -> list[Instruction]:
    """Handle FETCH: start reading a blob."""
    blob = state.index.blob(message.digest)
    if blob is None:
        text = f"blob {message.digest[:12]} is not in the store (any more): ask for the version again"
        return refuse(arrival, Error(code="not-found", text=text), level="info")  # pruning can race with a reader
    if message.size_bytes not in (0, blob.size_bytes):
        text = f"blob {message.digest[:12]} has {blob.size_bytes} bytes, and not {message.size_bytes}"
        return respond(arrival, Error(code="broken-rule", text=text))
    result = state.downloads.fetch(session, message, blob, state.now)
    return respond(arrival, result) if isinstance(result, Message) else result


def handle_credit(state: State, session: Session, _: MessageArrived, message: Credit) -> list[Instruction]:
    """Handle CREDIT: schedule more reads."""
    state.deliveries.move(session, "downloads", state.now)
    return state.downloads.credit(session, message, state.now)


def chunk_read(state: State, event: ChunkRead) -> list[Instruction]:
    """Send a chunk to the client that is downloading it."""
    download = state.downloads.disk_is_done(event.download, len(event.payload), state.now)
    session = None if download is None else state.sessions.get(download.session)
    if download is None or session is None:
        return state.downloads.serve()
    if session.role in ("worker", "evaluator", "relay"):
        state.bytes_down += len(event.payload)
    return state.send(download.session, Channel.BULK, download.header(event.offset), event.payload)


def read_failed(state: State, event: ReadFailed) -> list[Instruction]:
    """Report a missing or corrupt blob and mark it as damaged. Nothing is deleted."""
    download = state.downloads.disk_is_done(event.download, 0, state.now)
    if download is None:
        return state.downloads.serve()
    state.downloads.drop(event.download)
    state.damaged.add(download.blob.digest)
    error = Error(request=download.transfer, code=event.code, text=event.text)
    logged = log("error", "blob.corrupt", digest=download.blob.digest, text=event.text)
    return [*state.send(download.session, Channel.BULK, error), logged, *state.downloads.serve()]
