"""Helpers that build reply and log instructions. Pure."""

from typing import Any, Literal

from isles.brokers.base.events import GarbageArrived, Instruction, Log, MessageArrived, Send
from isles.brokers.base.sessions import Session
from isles.proto.messages import Error, Message
from isles.proto.run.ids import ContributionId

Level = Literal["debug", "info", "warning", "error"]


def reply(arrival: MessageArrived, message: Message) -> list[Instruction]:
    """Reply on the request's connection, with its request number."""
    answer = message.addressed(request=arrival.message.request)
    return [Send(arrival.channel, arrival.connection, answer)]


def refuse(arrival: MessageArrived | GarbageArrived, error: Error, *, level: Level = "warning") -> list[Instruction]:
    """Reply with an error and log it."""
    request = arrival.message.request if isinstance(arrival, MessageArrived) else 0
    answer = error.addressed(request=request)
    level = "debug" if error.is_harmless else level
    return [Send(arrival.channel, arrival.connection, answer), refusal_log(error.code, error.text, level=level)]


def respond(arrival: MessageArrived, message: Message) -> list[Instruction]:
    """Reply, and log a refusal if the message is an error."""
    return refuse(arrival, message) if isinstance(message, Error) else reply(arrival, message)


def log(level: Level, event: str, /, **fields: Any) -> Log:
    """Build a log instruction for an event of `isles.proto.observability.events`."""
    return Log(level, event, fields)


def refusal_log(code: str, text: str, *, level: Level = "warning") -> Log:
    return log(level, "message.refused", code=code, text=text)


def joined_log(session: Session) -> Log:
    return log(
        "debug" if session.is_id_request else "info",
        "client.joined",
        role=session.role,
        id=session.id,
        incarnation=session.incarnation,
        region=session.region,
    )


def left_log(session: Session) -> Log:
    return log("debug" if session.is_id_request else "info", "client.left", role=session.role, id=session.id)


def named(name: ContributionId) -> dict[str, Any]:
    """Return the log fields that identify a contribution."""
    return {
        "learner": name.learner,
        "fragment": name.fragment,
        "number": name.number,
        "incarnation": name.incarnation,
    }
