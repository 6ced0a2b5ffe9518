"""Refuse a client, and tell the operator who it was. Pure."""

from isles.brokers.auth.access import SHOWN_CHARACTERS
from isles.brokers.base.events import Instruction, KeyDenied, Log, MessageArrived
from isles.brokers.base.replies import log, reply
from isles.brokers.base.sessions import Session
from isles.brokers.monitoring.refusals import Client
from isles.brokers.routing.state import State
from isles.proto.messages import Error, Hello, OtherRelease
from isles.proto.run.release import client_mismatch


def refuse_hello(state: State, arrival: MessageArrived, hello: Hello, error: Error) -> list[Instruction]:
    """Refuse a join. The status shows that, unless it is an operator's or has an alert of its own."""
    is_replaced = hello.store in state.replaced_stores  # such a worker returns under any name
    client = Client(hello.role, "" if is_replaced else hello.id, hello.region)
    is_duplicate = state.record is not None and hello.store not in ("", state.store) and not is_replaced
    if hello.role != "operator" and error.code != "quarantined" and not (is_duplicate and error.code == "run"):
        state.refusals.record(client, error.text, state.unix)
    return [*reply(arrival, error), refused_log(hello.role, hello.id, error.code, error.text)]


def handle_other_release(state: State, arrival: MessageArrived, message: OtherRelease) -> list[Instruction]:
    """Refuse a process of another release, before anything else is read from it."""
    client = Client(message.role, message.id, message.region) if message.role else _unnamed_client(state, arrival)
    error = Error(code="protocol", text=client_mismatch(client.role, client.name, message.release))
    if client.role in ("", "operator"):  # a command shows the error to whoever ran it
        return reply(arrival, error)
    return [*reply(arrival, error), *_record(state, client, error)]


def handle_key_denied(state: State, event: KeyDenied) -> list[Instruction]:
    """Record a key that the handshake has refused. Nothing else is known of its process."""
    if state.access.is_allowed(event.public):  # it was added meanwhile
        return []
    name = event.name or f"{event.public[:SHOWN_CHARACTERS]}.."
    text = f"Its key {name} is not in the allow-list. Send it a new invite or key, or stop it."
    return _record(state, Client(name=name), Error(code="denied", text=text))


def record_mismatch(state: State, session: Session) -> list[Instruction]:
    """Record a worker that was admitted, and has then found that it does not match the run."""
    text = "Its model, tokenizer or data differs from the run's. Its own log has the difference and the remedy."
    return _record(state, Client(session.role, session.id, session.region), Error(code="manifest", text=text))


def refused_log(role: str, name: str, code: str, text: str) -> Log:
    return log("warning", "client.refused", role=role, id=name, code=code, text=text)


def _unnamed_client(state: State, arrival: MessageArrived) -> Client:
    """Know a worker by its key or its relay. It asks for the run before it joins, and states no name then."""
    if state.access.key_role(arrival.key) == "worker":
        return Client("worker", state.access.key_name(arrival.key))
    relay = state.sessions.relay_at(arrival.connection)
    regions = (one.region for one in state.sessions if (one.role, one.id) == ("relay", relay))
    return Client("worker", region=next(regions)) if relay else Client()


def _record(state: State, client: Client, error: Error) -> list[Instruction]:
    is_news = state.refusals.record(client, error.text, state.unix)
    return [refused_log(client.role or "process", client.name, error.code, error.text)] if is_news else []
