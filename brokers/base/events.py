"""Inputs (events) and outputs (instructions) of the broker's state machine."""

from collections.abc import Mapping
from typing import Any, Literal

from isles.proto.auth.keys import AllowList
from isles.proto.messages import BlobRef, Channel, Hint, Message, Offer, Upload
from isles.proto.runtime.dataclass import value

Bytes = bytes | memoryview


# ------------------------------------------------------------------------------------------------------------- events


@value
class MessageArrived:
    channel: Channel
    connection: bytes
    message: Message
    payload: Bytes | None = None
    key: str = ""
    """The sender's authenticated public key (Z85); empty on a broker without keys."""

    def is_on(self, channel: Channel) -> bool:
        """Return whether the message came on its usual channel, or else is a request that brings its payload."""
        return self.channel is channel or (self.payload is not None and isinstance(self.message, Offer | Upload))


@value
class GarbageArrived:
    """A client sent bytes that do not parse as a message. `text` gives the reason."""

    channel: Channel
    connection: bytes
    text: str
    key: str = ""


@value
class ChunkWritten:
    """An upload's bytes below `offset` have been written, though not synced, and have left memory."""

    transfer: int
    offset: int


@value
class UploadDurable:
    """An upload is complete, matches its announced digest and is synced to disk."""

    transfer: int


@value
class UploadFailed:
    """An upload was discarded because of a digest mismatch or a full disk."""

    transfer: int
    code: Literal["damaged", "full"]
    text: str


@value
class ChunkRead:
    """A chunk of a download has been read from disk."""

    download: int
    offset: int
    payload: Bytes


@value
class ReadFailed:
    """The blob of a download is missing or corrupt."""

    download: int
    code: Literal["not-found", "damaged"]
    text: str


@value
class Tick:
    """Periodic timer event, with the current free disk space."""

    disk_free_bytes: int


@value
class AllowListChanged:
    """The allow-list was replaced. None means a broker without keys."""

    allowed: AllowList | None


@value
class KeyDenied:
    """The handshake has refused a key. `name` is empty unless this process has seen the key in the allow-list."""

    public: str
    name: str = ""


DiskEvent = ChunkWritten | UploadDurable | UploadFailed | ChunkRead | ReadFailed
Event = MessageArrived | GarbageArrived | DiskEvent | Tick | AllowListChanged | KeyDenied


# ------------------------------------------------------------------------------------------------------- instructions


@value
class Send:
    """Send a message on one connection."""

    channel: Channel
    connection: bytes
    message: Message
    payload: Bytes | None = None


@value
class Publish:
    """Broadcast a notification to all subscribers."""

    hint: Hint


@value
class WriteChunk:
    """Append to the partial file of an upload; reported by ChunkWritten or UploadFailed."""

    transfer: int
    blob: BlobRef
    offset: int
    payload: Bytes


@value
class FinishUpload:
    """Check the digest and make the blob durable; reported by UploadDurable or UploadFailed."""

    transfer: int
    blob: BlobRef


@value
class AbandonUpload:
    """Delete the partial file of an upload."""

    transfer: int
    blob: BlobRef


@value
class ReadChunk:
    """Read some bytes of a blob; reported by ChunkRead or ReadFailed."""

    download: int
    blob: BlobRef
    offset: int
    num_bytes: int
    is_suspect: bool = False
    """Verify the whole blob first, even if it was verified before."""


@value
class DeleteBlob:
    """Delete an unreferenced blob."""

    blob: BlobRef


@value
class Log:
    """Write a log event."""

    level: Literal["debug", "info", "warning", "error"]
    event: str
    fields: Mapping[str, Any]


DiskInstruction = WriteChunk | FinishUpload | AbandonUpload | ReadChunk | DeleteBlob
Instruction = Send | Publish | DiskInstruction | Log
