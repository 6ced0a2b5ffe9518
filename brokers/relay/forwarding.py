"""Forward outbox entries to the home broker and handle its replies. Pure."""

from typing import Final

from isles.brokers.base.events import DeleteBlob
from isles.brokers.base.replies import log, named
from isles.brokers.relay.events import BlobMapped, BlobUnmappable, DropOffer, Instruction, MapBlob
from isles.brokers.relay.outbox import SENT_MAX, OutboxEntry
from isles.brokers.relay.state import RelayState
from isles.proto.client.protocol import Answered
from isles.proto.messages import Error, Fenced, Message, Offer, Upload

DROPPED: Final = "The relay drops it. That is expected if it is left over from a run that home no longer has."


def forward(state: RelayState) -> list[Instruction]:
    """Start mapping as many queued payloads as the links have capacity for."""
    instructions: list[Instruction] = []
    digests: set[str] = set()
    while state.outbox.num_in_flight < SENT_MAX * len(state.links.clients):
        entry = state.outbox.take_next()
        if entry is None:
            break
        if entry.blob.digest not in digests:
            digests.add(entry.blob.digest)
            instructions.append(MapBlob(entry.blob))
    return instructions


def blob_mapped(state: RelayState, event: BlobMapped) -> list[Instruction]:
    """Send each entry that was waiting for this blob on the least loaded link."""
    instructions: list[Instruction] = []
    links = range(len(state.links.clients))
    for entry in state.outbox.mapped(event.blob.digest):
        link = min(links, key=lambda number: (state.outbox.num_on(number), number))
        entry.stage, entry.link = "sent", link
        asked = state.links.clients[link].ask(entry.message, state.now, memoryview(event.payload))
        instructions += state.links.split(link, asked)[0]
    return instructions


def blob_unmappable(state: RelayState, event: BlobUnmappable) -> list[Instruction]:
    """Drop the entries of a lost blob. Their senders still have the payload and will offer it again."""
    instructions: list[Instruction] = [log("error", "blob.corrupt", digest=event.blob.digest, text=event.text)]
    if state.cache.drop(event.blob.digest) is not None:
        instructions.append(DeleteBlob(event.blob))
    for entry in state.outbox.mapped(event.blob.digest):
        instructions += state.reply_all(entry.requesters, Error(code="damaged", text=event.text))
        instructions += end(state, entry)
    return [*instructions, *forward(state)]


def home_answered(state: RelayState, event: Answered) -> list[Instruction]:
    """Pass the home broker's final reply to the sender and remove the outbox entry."""
    asked = event.ask
    assert isinstance(asked, Offer | Upload)
    entry = state.outbox.find(asked.contribution.id if isinstance(asked, Offer) else asked.blob.digest)
    if entry is None or entry.message is not asked:
        return []
    answer = _for_worker(event.reply)
    instructions = state.reply_all(entry.requesters, answer)
    if isinstance(asked, Offer):
        instructions.append(_forwarded_log(asked, event.reply))
        if not isinstance(answer, Error | Fenced):
            state.outbox.remember(asked.contribution.id, answer.addressed(request=0))
    return [*instructions, *end(state, entry), *forward(state)]


def _for_worker(reply: Message) -> Message:
    """Translate a `retired` error back to FENCED for the worker."""
    return Fenced() if isinstance(reply, Error) and reply.code == "retired" else reply


def _forwarded_log(offer: Offer, reply: Message) -> Instruction:
    answer = reply.code if isinstance(reply, Error) else type(reply).__name__.lower()
    fields = {**named(offer.contribution.id), "answer": answer, "bytes": offer.contribution.blob.size_bytes}
    if isinstance(reply, Error) and not reply.is_harmless:
        return log("warning", "contribution.forwarded", **fields, text=f"{reply.text} {DROPPED}")
    return log("debug", "contribution.forwarded", **fields)


def end(state: RelayState, entry: OutboxEntry) -> list[Instruction]:
    """Remove an entry. The offer is deleted first, so that a crash cannot leave it without its blob."""
    state.outbox.drop(entry)
    instructions: list[Instruction] = []
    if isinstance(entry.message, Offer):
        instructions.append(DropOffer(entry.message.contribution.id, entry.blob))
        if not state.cache.holds(entry.blob.digest) and not state.outbox.holds(entry.blob.digest):
            instructions.append(DeleteBlob(entry.blob))
    return [*instructions, *state.evict_to_fit()]
