"""The relay's upload handlers, which fill the outbox: OFFER, UPLOAD, CHUNK and disk write results. Pure."""

from isles.brokers.base.events import ChunkWritten, DeleteBlob, MessageArrived, UploadDurable, UploadFailed
from isles.brokers.base.replies import log, named, refusal_log, refuse, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.relay.events import Instruction, OfferSaved, OfferSaveFailed, SaveOffer
from isles.brokers.relay.forwarding import forward
from isles.brokers.relay.outbox import OutboxEntry, blob_of, key_of, requester_of
from isles.brokers.relay.state import RelayState
from isles.brokers.transfer.uploads import DISK_FULL_RETRY_SECONDS
from isles.proto.messages import BlobRef, Channel, Chunk, Contribution, Error, Offer, Receipt, RetryAfter, Upload


def handle_offer(state: RelayState, session: Session, arrival: MessageArrived, message: Offer) -> list[Instruction]:
    """Handle OFFER: take or grant the payload if it is missing. The home broker decides on acceptance later."""
    contribution = message.contribution
    name = contribution.id
    if (session.role, name.learner, name.incarnation) != ("worker", session.id, session.incarnation):
        text = f"{session.role} {session.id} offers contribution {name}, which is not its own"
        return [*refuse(arrival, Error(code="broken-rule", text=text))]
    if session.key_name and (seconds := state.offers.count(session.owner, state.now)):
        text = f"{session.owner} has made {state.offers.per_minute_max} offers in a minute (offers_per_minute_max)"
        return [*reply(arrival, RetryAfter(seconds=seconds, reason=text))]
    entry = state.outbox.find(name)
    upload = state.uploads.find(session.owner, contribution.blob, arrival, name.learner)
    is_in_flight = upload is not None and upload.contribution is not None and upload.contribution.id == name
    if (entry is not None and entry.blob != contribution.blob) or (
        not is_in_flight and state.uploads.has_conflict(name, contribution.blob)
    ):
        text = f"Contribution {name} is already at this relay with a different payload. Use a new id."
        return [*refuse(arrival, Error(code="conflict", text=text))]
    if entry is not None:
        entry.requesters = {requester_of(session): message.request}
        return [*_receipt(state, entry), *_progress(state, arrival)]
    if (answer := state.outbox.answer_to(name)) is not None:
        return [*reply(arrival, answer)]
    if upload is not None and is_in_flight:
        state.offered[upload.transfer] = message
        return [*state.uploads.admit(upload, session, arrival, state.now, is_reply_late=True)]
    return _open_upload(state, session, arrival, message)


def _progress(state: RelayState, arrival: MessageArrived) -> list[Instruction]:
    progress = state.progress_reply()
    return [] if progress is None else [*reply(arrival, progress)]


def _receipt(state: RelayState, entry: OutboxEntry) -> list[Instruction]:
    """Send a RECEIPT if regional acknowledgement is enabled and the contribution is durable."""
    if state.settings.ack != "region" or entry.stage == "kept" or not isinstance(entry.message, Offer):
        return []
    return state.reply_all(entry.requesters, Receipt(id=entry.message.contribution.id))


def handle_upload(state: RelayState, session: Session, arrival: MessageArrived, message: Upload) -> list[Instruction]:
    """Handle UPLOAD: take or grant the blob if it is missing. STORED follows once the home broker has it."""
    blob = message.blob
    entry = state.outbox.find(blob.digest)
    if entry is None and state.cache.use(blob.digest) == blob:
        entry = state.outbox.put(Upload(blob=blob), "waiting")
    if entry is not None and entry.blob == blob:
        entry.requesters[requester_of(session)] = message.request
        return [*_progress(state, arrival), *forward(state)]
    upload = state.uploads.find(session.owner, blob, arrival)
    if upload is not None:
        return [*state.uploads.admit(upload, session, arrival, state.now, is_reply_late=True)]
    return _open_upload(state, session, arrival, message)


def _open_upload(
    state: RelayState, session: Session, arrival: MessageArrived, message: Offer | Upload
) -> list[Instruction]:
    contribution = message.contribution if isinstance(message, Offer) else None
    blob = blob_of(message)
    refusal = state.uploads.refusal(session.owner, blob, lambda: state.outbox.waiting_bytes + state.cache.num_bytes)
    if refusal is not None:
        refused = respond(arrival, refusal)
        if isinstance(refusal, RetryAfter):
            refused.append(refusal_log("retry-after", refusal.reason))
        lacks_space, state.uploads.lacks_space = state.uploads.lacks_space, False
        return [*refused, *state.delete(state.cache.shrink(state.is_pinned, blob.size_bytes if lacks_space else 0))]
    held_bytes, bytes_max, limit = _usage(state, message)
    if held_bytes + blob.size_bytes > bytes_max:
        state.is_full, was_full = True, state.is_full
        text = f"{held_bytes} of {bytes_max} bytes wait at this relay for the home broker ({limit})"
        answer = reply(arrival, RetryAfter(seconds=state.settings.retry_seconds, reason=text))
        logged = log("warning", "outbox.full", bytes=held_bytes, limit_bytes=bytes_max)
        return [*answer, *([] if was_full else [logged])]
    upload = state.uploads.open(session, blob, contribution, state.now)
    if isinstance(message, Offer):
        state.offered[upload.transfer] = message
    return [*state.uploads.admit(upload, session, arrival, state.now, is_reply_late=True)]


def _usage(state: RelayState, message: Offer | Upload) -> tuple[int, int, str]:
    """Return the undelivered bytes including open uploads, their limit and the limit's setting name.

    Contributions count against the outbox. Other blobs count against the cache, where they are pinned until delivered.
    """
    if isinstance(message, Offer):
        held_bytes = state.outbox.waiting_bytes + state.uploads.open_bytes(is_contribution=True)
        return held_bytes, state.outbox.bytes_max, "outbox_bytes_max"
    held_bytes = state.outbox.upload_bytes + state.uploads.open_bytes(is_contribution=False)
    # Version 0 arrives before the model's size is known.
    bytes_max = state.settings.cache_bytes_max or max(state.cache.bytes_max, message.blob.size_bytes)
    return held_bytes, bytes_max, "cache_bytes_max"


def handle_chunk(state: RelayState, session: Session, arrival: MessageArrived, message: Chunk) -> list[Instruction]:
    return [*state.uploads.take(session, message, arrival.payload, state.now)]


def chunk_written(state: RelayState, event: ChunkWritten) -> list[Instruction]:
    """Send more credit to the uploader."""
    granted = _chunk_gone(state, event.transfer)
    written = state.uploads.wrote(event.transfer, event.offset, state.now)
    if written is None:
        return granted
    upload, credit = written
    return [*state.send_to(upload.session, Channel.BULK, credit), *granted]


def _chunk_gone(state: RelayState, transfer: int) -> list[Instruction]:
    """Release a chunk's memory and resume the uploads that were waiting for it."""
    return [
        instruction
        for upload, grant in state.uploads.disk_is_done(transfer)
        for instruction in state.send_to(upload.session, Channel.CONTROL, grant)
    ]


def upload_durable(state: RelayState, event: UploadDurable) -> list[Instruction]:
    """Add a durable payload to the outbox. A contribution is forwarded only once its offer is durable too."""
    offer = state.offered.pop(event.transfer, None)
    upload = state.uploads.drop(event.transfer)
    if upload is None:
        return []
    if upload.is_unwanted:
        return [*delete_unused(state, upload.blob)]
    requester = upload.owner.role, upload.owner.id, upload.incarnation
    if offer is None:
        state.cache.put(upload.blob)
        entry = state.outbox.find(upload.blob.digest) or state.outbox.put(Upload(blob=upload.blob), "waiting")
        entry.requesters[requester] = upload.request
        return [*state.evict_to_fit(), *forward(state)]
    if (known := state.outbox.find(key_of(offer))) is not None:
        known.requesters[requester] = upload.request
        return _receipt(state, known)
    kept = offer.addressed(request=0)
    entry = state.outbox.put(kept, "kept")
    entry.requesters[requester] = upload.request
    return [SaveOffer(kept)]


def delete_unused(state: RelayState, blob: BlobRef) -> list[Instruction]:
    """Delete a blob unless it is in the cache or the outbox."""
    if state.cache.holds(blob.digest) or state.outbox.holds(blob.digest):
        return []
    return [DeleteBlob(blob)]


def upload_failed(state: RelayState, event: UploadFailed) -> list[Instruction]:
    """Report an upload that was discarded because of corruption or a full disk."""
    granted = _chunk_gone(state, event.transfer)
    state.offered.pop(event.transfer, None)
    upload = state.uploads.drop(event.transfer)
    if upload is None:
        return granted
    if event.code == "full":
        later = RetryAfter(request=upload.request, seconds=DISK_FULL_RETRY_SECONDS, reason=event.text)
        logged = log("error", "store.full", bytes=state.disk_free_bytes, limit_bytes=upload.blob.size_bytes)
        return [*state.send_to(upload.session, Channel.CONTROL, later), logged, *granted]
    error = Error(request=upload.request, code="damaged", text=event.text)
    logged = refusal_log("damaged", event.text)
    if upload.contribution is not None:
        logged = log("warning", "contribution.damaged", **named(upload.contribution.id), text=event.text)
    return [*state.send_to(upload.session, Channel.CONTROL, error), logged, *granted]


def offer_saved(state: RelayState, event: OfferSaved) -> list[Instruction]:
    """Queue a durable contribution. It will be delivered even if the relay restarts or the learner dies."""
    entry = state.outbox.find(event.id)
    if entry is None or not isinstance(entry.message, Offer):
        return []
    state.outbox.mark_durable(entry)
    logged = log("debug", "contribution.kept", **named(event.id), **_log_fields(entry.message.contribution))
    return [logged, *_receipt(state, entry), *forward(state)]


def _log_fields(contribution: Contribution) -> dict[str, int]:
    return {"base_version": contribution.base_version, "bytes": contribution.blob.size_bytes}


def offer_save_failed(state: RelayState, event: OfferSaveFailed) -> list[Instruction]:
    """Drop a payload whose offer did not fit on disk, and ask the worker to retry."""
    entry = state.outbox.find(event.id)
    if entry is None:
        return []
    state.outbox.drop(entry)
    later = RetryAfter(seconds=DISK_FULL_RETRY_SECONDS, reason=event.text)
    logged = log("error", "store.full", bytes=state.disk_free_bytes, limit_bytes=entry.blob.size_bytes)
    return [*state.reply_all(entry.requesters, later), logged, *delete_unused(state, entry.blob)]
