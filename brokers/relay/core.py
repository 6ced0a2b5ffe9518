"""The relay's state machine. Pure.

    control requests   are proxied to the home broker (proxy.py)
    uploads            are stored, then forwarded even if the sender has gone (upload_handlers.py, forwarding.py)
    downloads          are fetched once and served from the cache (fetch_handlers.py)
    new versions       are passed on to each worker, and a pushed update goes into the cache (fetch_handlers.py)
    notifications      are republished unchanged

A relay is a broker to its region and a client to its home broker, with the same protocol on both sides.
"""

from typing import Final, assert_never

from isles.brokers.base.events import (
    ChunkRead,
    ChunkWritten,
    GarbageArrived,
    MessageArrived,
    Publish,
    ReadFailed,
    Send,
    Tick,
    UploadDurable,
    UploadFailed,
)
from isles.brokers.base.relay_limits import RelayingSettings
from isles.brokers.base.replies import joined_log, left_log, log, refuse, reply
from isles.brokers.relay import fetch_handlers, forwarding, heartbeat, upload_handlers
from isles.brokers.relay.events import (
    BlobMapped,
    BlobUnmappable,
    DropOffer,
    End,
    Event,
    Instruction,
    LinkChanged,
    LinkDenied,
    OfferSaved,
    OfferSaveFailed,
    RelayDiskEvent,
    SendUp,
    UpstreamMessage,
)
from isles.brokers.relay.proxy import PROXIED_REQUESTS_FROM, ProxiedRequest
from isles.brokers.relay.state import FETCHED_FROM, RelayState, StoredState
from isles.brokers.relay.upstream import LinkEvent
from isles.proto.auth.keys import AllowList
from isles.proto.client.protocol import Announced, Answered, Fetched, FetchFailed, Notified, Refused, Welcomed
from isles.proto.messages import (
    AskStatus,
    Channel,
    Chunk,
    Credit,
    Done,
    Error,
    Fetch,
    Hello,
    Leave,
    Offer,
    OtherRelease,
    RelayBeat,
    RetryAfter,
    Role,
    Upload,
    Welcome,
)
from isles.proto.run.ids import Name, Token

SAME_NAME: Final = (
    "; if that is another relay, give each of them an --id or a key of its own (an invite, under Compose)"
)
"""Without keys, relays in one region have the same name by default."""
DIRECT_ROLES: Final[frozenset[Role]] = frozenset({"outer", "relay"})
"""Roles that must connect directly to the home broker."""
RESOLVED_FRACTION: Final = 0.75
"""Fraction of the outbox limit below which a full outbox is logged as recovered."""


class Relay:
    """The state machine of one relay process."""

    def __init__(
        self,
        name: Name,
        settings: RelayingSettings,
        incarnation: Token,
        now: float,
        *,
        has_keys: bool = False,
        kept: StoredState = StoredState(),  # noqa: B008 - frozen
    ) -> None:
        """`incarnation` is random per process start, `now` is in monotonic seconds, and `kept` is the state on disk."""
        self.state = RelayState(name, settings, incarnation, has_keys, now)
        self.heartbeats = heartbeat.HeartbeatState(now)
        self._kept = kept

    def start(self) -> list[Instruction]:
        """Restore the state found on disk and send HELLO to the home broker."""
        state, kept = self.state, self._kept
        instructions = self._restore(kept)
        if state.has_keys:
            state.access.allowed = AllowList()
            if kept.keys is not None:
                heartbeat.apply_keys(state, kept.keys)
        for link, client in enumerate(state.links.clients):
            instructions += state.links.split(link, client.start(state.now))[0]
        return [*instructions, *forwarding.forward(state)]

    def leave(self, now: float) -> list[Instruction]:
        """Tell the home broker that this relay stops on purpose, unless the link is lost. No heartbeat follows."""
        link = self.state.links.clients[0]
        self.heartbeats.has_left = True
        if not link.session or self.heartbeats.lost_at is not None:
            return []
        return self.state.links.split(0, link.ask(Leave(), now))[0]

    @property
    def is_leaving(self) -> bool:
        """Whether the answer to `leave` is awaited."""
        return self.state.links.clients[0].is_asking(Leave)

    def _restore(self, kept: StoredState) -> list[Instruction]:
        state = self.state
        present = {blob.digest: blob for blob in kept.blobs}
        instructions: list[Instruction] = []
        for offer in kept.offers:
            blob = offer.contribution.blob
            if present.get(blob.digest) == blob:
                state.outbox.put(offer, "waiting")
            else:
                instructions.append(DropOffer(offer.contribution.id, blob))
        for blob in kept.blobs:
            if not state.outbox.holds(blob.digest):
                state.cache.put(blob)
        return [*instructions, *state.evict_to_fit()]

    def handle(self, event: Event, now: float) -> list[Instruction]:
        self.state.now = now
        if isinstance(event, MessageArrived | GarbageArrived) and not self.state.has_allow_list:
            return []  # without an allow-list any reply would be a denial, which ends the client
        match event:
            case MessageArrived():
                return self._handle_message(event)
            case GarbageArrived():
                error = self.state.access.key_error(event.key)
                return [*refuse(event, error or Error(code="bad-message", text=event.text))]
            case UpstreamMessage():
                return self._handle_upstream(event)
            case LinkDenied(text):
                return [End("denied", text)]
            case LinkChanged(link, link_state):
                return self.state.links.split(link, self.state.links.clients[link].follow(link_state, now))[0]
            case Tick():
                return self._tick(event)
            case _:
                return self._handle_disk(event)

    # -------------------------------------------------------------------------------------------------- from the region

    def _handle_message(self, arrival: MessageArrived) -> list[Instruction]:
        state, message = self.state, arrival.message
        if error := state.access.key_error(arrival.key):
            return [*refuse(arrival, error)]
        if isinstance(message, Hello) and arrival.channel is Channel.CONTROL:
            return self._handle_hello(arrival, message)
        if isinstance(message, AskStatus | OtherRelease) and arrival.channel is Channel.CONTROL:
            return self._proxy_request(arrival, "")
        session = state.sessions.get(message.session)
        if session is None:
            text = "Unknown session; the relay may have restarted. Send HELLO."
            return [*refuse(arrival, Error(code="unknown-session", text=text), level="info")]
        if error := state.access.session_error(arrival.key, session):
            return [*refuse(arrival, error)]
        state.sessions.touch(session, arrival.channel, arrival.connection, state.now, arrival.key)
        match arrival.channel, message:
            case _, Offer() if arrival.is_on(Channel.CONTROL):
                return upload_handlers.handle_offer(state, session, arrival, message)
            case _, Upload() if arrival.is_on(Channel.CONTROL):
                return upload_handlers.handle_upload(state, session, arrival, message)
            case Channel.CONTROL, _:
                return self._proxy_request(arrival, session.key_name)
            case Channel.BULK, Chunk():
                return upload_handlers.handle_chunk(state, session, arrival, message)
            case Channel.BULK, Fetch():
                return fetch_handlers.handle_fetch(state, session, arrival, message)
            case Channel.BULK, Credit():
                return fetch_handlers.handle_credit(state, session, message)
        text = f"{session.role} {session.id} may not send {type(message).__name__} on the {arrival.channel} channel"
        return [*refuse(arrival, Error(code="bad-message", text=text))]

    def _handle_hello(self, arrival: MessageArrived, hello: Hello) -> list[Instruction]:
        """Proxy a HELLO if the client may join through this relay."""
        state = self.state
        error = None
        if hello.role in DIRECT_ROLES:
            text = f"{hello.role} {hello.id} cannot join through a relay. Connect it directly to the home broker."
            error = Error(code="denied", text=text)
        holder = state.sessions.find(hello.role, hello.id, hello.incarnation)
        error = error or state.access.hello_error(arrival.key, hello, holder)
        if error is not None:
            logged = log("warning", "client.refused", role=hello.role, id=hello.id, code=error.code, text=error.text)
            return [*reply(arrival, error), logged]
        key_name = state.access.principal(arrival.key, hello).key_name
        if holder is None and state.sessions.is_full(key_name):
            text = f"{state.settings.sessions_max} sessions are open (sessions_max)"
            return [*reply(arrival, RetryAfter(seconds=state.settings.retry_seconds, reason=text))]
        return self._proxy_request(arrival, key_name)

    def _proxy_request(self, arrival: MessageArrived, key_name: str) -> list[Instruction]:
        message = self.state.proxy.forward(arrival, key_name, self.state.now)
        if message is None:
            text = "too many requests at this relay are waiting for the home broker"
            return [*reply(arrival, RetryAfter(seconds=self.state.settings.retry_seconds, reason=text))]
        return [SendUp(0, Channel.CONTROL, message)]

    # --------------------------------------------------------------------------------------------- from the home broker

    def _handle_upstream(self, event: UpstreamMessage) -> list[Instruction]:
        state, message = self.state, event.message
        instructions = heartbeat.heard(state, self.heartbeats) if event.link == 0 else []
        if isinstance(message, Welcome) and message.run_record is not None:
            self.heartbeats.logs.note_run(is_private=message.run_record.has_private_data)
        if event.channel is Channel.CONTROL and message.request >= PROXIED_REQUESTS_FROM:
            return [*instructions, *self._proxy_reply(event)]
        state.links.note_chunk(event.payload)
        answered = state.links.clients[event.link].handle(message, state.now, event.payload)
        sent, events = state.links.split(event.link, answered)
        return [*instructions, *sent, *self._handle_link_events(event.link, events)]

    def _proxy_reply(self, event: UpstreamMessage) -> list[Instruction]:
        """Return the reply to a proxied request to its client."""
        state, message = self.state, event.message
        proxied = state.proxy.answered(message.request)
        if proxied is None:
            return []
        asked, answer = proxied.asked, message
        instructions: list[Instruction] = []
        if isinstance(message, Welcome) and isinstance(asked, Hello):
            instructions = self._adopt_session(proxied, asked, message)
            instructions += state.links.rejoin(message.broker_incarnation, state.now)
            chunks = {"chunk_bytes": state.settings.chunk_bytes, "credit_chunks": state.settings.credit_chunks}
            answer = message.changed(limits=message.limits.changed(**chunks))
        if isinstance(message, Done) and isinstance(asked, Leave):
            session = state.sessions.get(asked.session)
            if session is not None and not session.has_left:
                session.has_left = True
                instructions = [left_log(session)]
        return [Send(proxied.channel, proxied.connection, answer.addressed(request=proxied.request)), *instructions]

    def _adopt_session(self, proxied: ProxiedRequest, hello: Hello, welcome: Welcome) -> list[Instruction]:
        """Register a session that the home broker has opened."""
        state = self.state
        state.follow_model(welcome.run_record)
        hello = hello.changed(id=hello.id or welcome.learner)
        earlier = state.sessions.find(hello.role, hello.id, hello.incarnation)
        if earlier is not None:
            state.drop_session(earlier.token)
        who = state.access.principal(proxied.key, hello)
        session = state.sessions.adopt(
            welcome.new_session, hello, proxied.connection, state.now, key_name=who.key_name, public=proxied.key
        )
        older = state.abandon(state.uploads.drop_older(session.owner, session.incarnation))
        return [*older, *([joined_log(session)] if earlier is None else [])]

    def _handle_link_events(self, link: int, events: list[LinkEvent]) -> list[Instruction]:
        return [instruction for one in events for instruction in self._handle_link_event(link, one)]

    def _handle_link_event(self, link: int, event: LinkEvent) -> list[Instruction]:
        state = self.state
        match event:
            case Notified(hint):
                return [Publish(hint)] if link == 0 else []
            case Announced():
                return fetch_handlers.handle_announced(state, link, event)
            case Welcomed(welcome):
                state.outbox.note_home(welcome.broker_incarnation)
                state.links.note_store(welcome.store)
                logged = log("info", "link.joined", link=link, broker_incarnation=welcome.broker_incarnation)
                return [logged, *forwarding.forward(state), *fetch_handlers.fetch_next(state)]
            case Answered(ask) if isinstance(ask, RelayBeat):
                return heartbeat.beat_answered(state, self.heartbeats, event)
            case Answered(Leave()):
                return []
            case Answered():
                return forwarding.home_answered(state, event)
            case Fetched():
                return fetch_handlers.handle_fetched(state, event)
            case FetchFailed():
                return fetch_handlers.handle_fetch_failed(state, event)
            case Refused(code, text):
                return [End(code, text + SAME_NAME if code == "fenced" else text)]

    # --------------------------------------------------------------------------------------------------- from the disk

    def _handle_disk(self, event: RelayDiskEvent) -> list[Instruction]:
        state = self.state
        match event:
            case ChunkWritten(transfer):
                return [] if transfer >= FETCHED_FROM else upload_handlers.chunk_written(state, event)
            case UploadDurable(transfer) if transfer >= FETCHED_FROM:
                pending = state.fetches.written(transfer)
                return [] if pending is None else fetch_handlers.blob_cached(state, pending)
            case UploadDurable():
                return upload_handlers.upload_durable(state, event)
            case UploadFailed(transfer) if transfer >= FETCHED_FROM:
                pending = state.fetches.written(transfer)
                return [] if pending is None else fetch_handlers.blob_not_cached(state, pending, event)
            case UploadFailed():
                return upload_handlers.upload_failed(state, event)
            case ChunkRead():
                return fetch_handlers.chunk_read(state, event)
            case ReadFailed():
                return fetch_handlers.read_failed(state, event)
            case OfferSaved():
                return upload_handlers.offer_saved(state, event)
            case OfferSaveFailed():
                return upload_handlers.offer_save_failed(state, event)
            case BlobMapped():
                return forwarding.blob_mapped(state, event)
            case BlobUnmappable():
                return forwarding.blob_unmappable(state, event)
        assert_never(event)

    # ----------------------------------------------------------------------------------------------------------- timers

    def _tick(self, event: Tick) -> list[Instruction]:
        state = self.state
        settings, now = state.settings, state.now
        state.disk_free_bytes = state.uploads.disk_free_bytes = event.disk_free_bytes
        instructions: list[Instruction] = []
        for link, client in enumerate(state.links.clients):
            sent, events = state.links.split(link, client.tick(now))
            instructions += [*sent, *self._handle_link_events(link, events)]
        instructions += heartbeat.beat(state, self.heartbeats)
        state.proxy.forget_old(now)
        state.offers.forget(now)
        for session in state.sessions.forget_idle(now - settings.session_idle_seconds):
            state.drop_session(session.token)
        state.downloads.drop_idle(now - settings.upload_idle_seconds)
        instructions += state.abandon(state.uploads.drop_idle(now - settings.upload_idle_seconds))
        instructions += [*state.downloads.serve(), *forwarding.forward(state), *fetch_handlers.fetch_next(state)]
        return [*instructions, *self._free_space()]

    def _free_space(self) -> list[Instruction]:
        """Evict cached blobs to keep disk space free, and log when the outbox has space again."""
        state = self.state
        missing = state.settings.disk_free_bytes_min - state.disk_free_bytes
        instructions: list[Instruction] = [*state.evict_to_fit()]
        if missing > 0:
            instructions += state.delete(state.cache.shrink(state.is_pinned, missing))
        if state.is_full and state.outbox.waiting_bytes < RESOLVED_FRACTION * state.outbox.bytes_max:
            state.is_full = False
            instructions.append(log("info", "outbox.relieved", bytes=state.outbox.waiting_bytes))
        return instructions
