"""Upload handlers: OFFER, UPLOAD, CHUNK and disk write results. Pure."""

from isles.brokers.base.events import (
    ChunkWritten,
    Instruction,
    MessageArrived,
    UploadDurable,
    UploadFailed,
)
from isles.brokers.base.replies import log, named, refusal_log, refuse, reply, respond
from isles.brokers.base.sessions import Owner, Session
from isles.brokers.core import ledger
from isles.brokers.routing.announce import request_sync, tell_outers
from isles.brokers.routing.budget import count_accepted_work
from isles.brokers.routing.relay import for_offerer, offer_error
from isles.brokers.routing.state import State
from isles.brokers.transfer.uploads import DISK_FULL_RETRY_SECONDS
from isles.brokers.transfer.uploads import Upload as OpenUpload
from isles.proto.messages import (
    ROLLBACK_REASON,
    Accepted,
    Channel,
    Chunk,
    Contribution,
    Error,
    Expired,
    Offer,
    Rejected,
    RetryAfter,
    Stored,
    Upload,
)
from isles.proto.rules.sizing import ModelSize
from isles.proto.run.ids import ContributionId


def handle_offer(state: State, session: Session, arrival: MessageArrived, message: Offer) -> list[Instruction]:
    """Handle OFFER: take or grant the payload if it is needed, or else reply with the ledger's result."""
    _follow_model(state)
    contribution = message.contribution
    name = contribution.id
    if error := _ownership_error(state, session, message):
        return refuse(arrival, error)
    offerer = Owner("worker", name.learner, session.key_name)
    if session.key_name and (seconds := state.offers.count(offerer, state.now)):
        text = f"{offerer} has made {state.offers.per_minute_max} offers in a minute (offers_per_minute_max)"
        return reply(arrival, RetryAfter(seconds=seconds, reason=text))
    upload = state.uploads.find(session.owner, contribution.blob, arrival, name.learner)
    if upload is not None and upload.contribution is not None and upload.contribution.id == name:
        return _admit(state, upload, session, arrival)
    if state.uploads.has_conflict(name, contribution.blob):
        text = f"Contribution {name} is already being uploaded with a different payload. Use a new id."
        return refuse(arrival, Error(code="conflict", text=text))
    assert state.record is not None
    horizon = state.record.sync.max_staleness
    if contribution.blob.size_bytes > (bytes_max := state.contribution_bytes_max(name.fragment)):
        text = f"Contribution {name} has {contribution.blob.size_bytes} bytes; the limit is {bytes_max}."
        return refuse(arrival, Error(code="too-large", text=text))
    is_late, rollback_version = _is_late(state, name), state.record.rollback_version(name.fragment)
    answer = ledger.check_offer(
        state.index, contribution, max_staleness=horizon, is_late=is_late, rollback_version=rollback_version
    )
    if isinstance(answer, Rejected) and answer.reason == ROLLBACK_REASON:
        state.membership.shards.advance(name.learner, dict(contribution.cursor))  # these batches may be the bad ones
        return reply(arrival, answer)
    if is_late and isinstance(answer, Rejected):
        return [*reply(arrival, answer), _unused_log(contribution)]
    if isinstance(answer, Expired):
        fields = {"base_version": contribution.base_version, "head": answer.head}
        warned = state.alerts.record_expiry(
            name, answer.head - contribution.base_version, state.unix, state.record.features
        )
        return [*reply(arrival, answer), log("warning", "contribution.expired", **named(name), **fields), *warned]
    if answer is not None:
        return respond(arrival, for_offerer(session.role, name, answer))
    if upload is not None:
        upload.contribution, upload.signer = contribution, _signer(session, message)
        return _admit(state, upload, session, arrival)
    return _open_upload(state, session, arrival, message)


def _is_late(state: State, name: ContributionId) -> bool:
    """Return whether a contribution is new and the run no longer takes it."""
    return state.ending.is_late(name.learner, name.incarnation) and not ledger.is_answered(state.index, name)


def _unused_log(contribution: Contribution) -> Instruction:
    return log("warning", "contribution.unused", **named(contribution.id), tokens=contribution.tokens)


def _ownership_error(state: State, session: Session, offer: Offer) -> Error | None:
    """Return an error if this session may not offer the contribution."""
    if session.role == "relay":
        return offer_error(state, offer)
    name = offer.contribution.id
    if (name.learner, name.incarnation) == (session.id, session.incarnation):
        return None
    text = f"{session.role} {session.id} offers contribution {name}, which is not its own"
    return Error(code="broken-rule", text=text)


def _signer(session: Session, offer: Offer | Upload) -> str:
    """Return the learner's proved public key for a relayed offer, or else an empty string."""
    proof = offer.proof if session.role == "relay" and isinstance(offer, Offer) else None
    return "" if proof is None else proof.public


def handle_upload(state: State, session: Session, arrival: MessageArrived, message: Upload) -> list[Instruction]:
    """Handle UPLOAD: take or grant the payload, or reply with STORED if the blob exists."""
    _follow_model(state)
    blob = message.blob
    if state.index.blob(blob.digest) == blob and blob.digest not in state.damaged:
        state.index.put_blob(blob, state.unix)
        state.unused_since[blob.digest] = state.now
        _keep_related(state, message.earlier_parts)
        return reply(arrival, Stored(digest=blob.digest))
    upload = state.uploads.find(session.owner, blob, arrival)
    if upload is not None:
        return _admit(state, upload, session, arrival)
    if session.key_name and (limit := _unused_limit(state, session, blob.size_bytes)):
        text = f"the key {session.key_name} has stored too much unreferenced data ({limit})"
        alert = _checkpoint_alert(state, session.role, message.checkpoint_of, text)
        return [*reply(arrival, RetryAfter(seconds=state.settings.retry_seconds, reason=text)), *alert]
    return _open_upload(state, session, arrival, message)


def _follow_model(state: State) -> None:
    if state.uploads.size is None and state.record is not None:
        sizes = state.fragment_sizes
        state.uploads.size = ModelSize(sum(sizes), max(sizes), len(sizes))


def _keep_related(state: State, earlier_parts: tuple[str, ...]) -> None:
    """Restart the expiry of the blobs that a progressing upload belongs with. Before INIT, that may be any."""
    related = state.unused_since if state.record is None else earlier_parts
    state.unused_since.update(dict.fromkeys(related, state.now))


def _checkpoint_alert(state: State, role: str, fragment: int | None, fault: str) -> list[Instruction]:
    if role != "outer" or fragment is None:
        return []
    return [*state.alerts.record_checkpoint(fragment, fault, state.unix)]


def _unused_limit(state: State, session: Session, num_bytes: int) -> str:
    """Name the limit that one more unreferenced blob would exceed, counting open uploads; empty if none."""
    key_name, times = session.key_name, state.settings.times(session.role)
    num_open, bytes_open = state.uploads.unused_of_key(key_name)
    if state.unused.num(key_name) + num_open >= times * state.settings.unused_blobs_per_key_max:
        return "unused_blobs_per_key_max"
    if state.unused.num_bytes(key_name) + bytes_open + num_bytes > times * state.uploads.limits.unused_per_key:
        return "unused_bytes_per_key_max"
    return ""


def _open_upload(state: State, session: Session, arrival: MessageArrived, message: Offer | Upload) -> list[Instruction]:
    contribution = message.contribution if isinstance(message, Offer) else None
    blob = message.contribution.blob if isinstance(message, Offer) else message.blob
    if (refusal := state.uploads.refusal(session.owner, blob, state.index.stored_bytes)) is not None:
        answer = respond(arrival, refusal)
        is_queued = isinstance(refusal, RetryAfter) and not state.uploads.lacks_space
        text = refusal.reason if isinstance(refusal, RetryAfter) else refusal.text
        if isinstance(refusal, RetryAfter):
            size = state.uploads.size  # a draining learner offers all fragments at once
            is_usual = is_queued and size is not None and size.num_fragments > state.settings.uploads_per_client_max
            answer.append(refusal_log("retry-after", text, level="debug" if is_usual else "warning"))
        if isinstance(message, Upload) and not is_queued:
            answer += _checkpoint_alert(state, session.role, message.checkpoint_of, text)
        return answer
    upload = state.uploads.open(session, blob, contribution, state.now)
    if isinstance(message, Upload) and session.role == "outer":
        upload.checkpoint_of, upload.earlier_parts = message.checkpoint_of, message.earlier_parts
    upload.signer = _signer(session, message)
    return [*_admit(state, upload, session, arrival), *(request_sync(state, contribution.id) if contribution else ())]


def _admit(state: State, upload: OpenUpload, session: Session, arrival: MessageArrived) -> list[Instruction]:
    if arrival.payload is not None:
        state.deliveries.move(session, "uploads", state.now)
        _keep_related(state, upload.earlier_parts)
    return state.uploads.admit(upload, session, arrival, state.now)


def handle_chunk(state: State, session: Session, arrival: MessageArrived, message: Chunk) -> list[Instruction]:
    state.deliveries.move(session, "uploads", state.now)
    return state.uploads.take(session, message, arrival.payload, state.now)


def chunk_written(state: State, event: ChunkWritten) -> list[Instruction]:
    """Send more credit to the uploader."""
    granted = _chunk_gone(state, event.transfer)
    written = state.uploads.wrote(event.transfer, event.offset, state.now)
    if written is None:
        return granted
    upload, credit = written
    _keep_related(state, upload.earlier_parts)
    return [*state.send(upload.session, Channel.BULK, credit), *granted]


def _chunk_gone(state: State, transfer: int) -> list[Instruction]:
    """Release a chunk's memory and resume the uploads that were waiting for it."""
    return [
        instruction
        for upload, grant in state.uploads.disk_is_done(transfer)
        for instruction in state.send(upload.session, Channel.CONTROL, grant)
    ]


def upload_durable(state: State, event: UploadDurable) -> list[Instruction]:
    """Acknowledge a durable upload with ACCEPTED or STORED."""
    upload = state.uploads.finish(event.transfer, state.now)
    if upload is None:
        return []
    blob, contribution = upload.blob, upload.contribution
    state.damaged.discard(blob.digest)
    if upload.is_unwanted:
        if state.index.blob(blob.digest) is None:
            state.index.put_blob(blob, 0.0)
        return []
    if contribution is None:
        if upload.owner.key_name:
            state.unused.put(blob.digest, upload.owner.key_name, blob.size_bytes)
        state.index.put_blob(blob, state.unix)
        state.unused_since[blob.digest] = state.now
        return state.send(upload.session, Channel.CONTROL, Stored(request=upload.request, digest=blob.digest))
    name = contribution.id
    is_repeated = ledger.is_answered(state.index, name)  # it arrived by two routes at once
    is_late = _is_late(state, name)
    answer = ledger.accept(state.index, contribution, unix=state.unix, is_late=is_late)
    answer = for_offerer(upload.owner.role, name, answer)
    sent = state.send(upload.session, Channel.CONTROL, answer.addressed(request=upload.request))
    if not isinstance(answer, Accepted):
        if state.index.blob(blob.digest) is None:
            state.index.put_blob(blob, 0.0)  # unreferenced, so the next sweep deletes it
        if is_late and isinstance(answer, Rejected):
            return [*sent, _unused_log(contribution)]
        if answer.is_harmless if isinstance(answer, Error) else is_repeated:
            return sent
        return [*sent, refusal_log(type(answer).__name__.lower(), f"contribution {name}")]
    state.membership.keep(name.learner)
    state.privacy.flush()
    state.membership.shards.advance(name.learner, dict(contribution.cursor))
    state.deliveries.accept(name, state.now)
    if state.membership.opens_rounds(name.learner):
        sent += [*tell_outers(state, "contribution", name.fragment), *request_sync(state, name)]
    details = {"base_version": contribution.base_version, "tokens": contribution.tokens, "bytes": blob.size_bytes}
    eased = state.alerts.record_acceptance(name.learner)
    notices = [] if is_repeated else [log("info", "contribution.accepted", **named(name), **details)]
    moved = [] if is_repeated else count_accepted_work(state, contribution)
    return [*sent, *notices, *moved, *eased]


def upload_failed(state: State, event: UploadFailed) -> list[Instruction]:
    """Report an upload that was discarded because of corruption or a full disk."""
    granted = _chunk_gone(state, event.transfer)
    upload = state.uploads.drop(event.transfer)
    if upload is None:
        return granted
    if event.code == "full":
        later = RetryAfter(request=upload.request, seconds=DISK_FULL_RETRY_SECONDS, reason=event.text)
        logged = log("error", "store.full", bytes=state.uploads.disk_free_bytes, limit_bytes=upload.blob.size_bytes)
        alert = _checkpoint_alert(state, upload.owner.role, upload.checkpoint_of, event.text)
        return [*state.send(upload.session, Channel.CONTROL, later), logged, *alert, *granted]
    error = Error(request=upload.request, code="damaged", text=event.text)
    logged = refusal_log("damaged", event.text)
    if upload.contribution is not None:
        logged = log("warning", "contribution.damaged", **named(upload.contribution.id), text=event.text)
    return [*state.send(upload.session, Channel.CONTROL, error), logged, *granted]
