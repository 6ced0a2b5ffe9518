"""Record what one process of `rounds.py` does, without a hook in isles.

The taps wrap the transport and the state machines, and know no message but OFFER. So they outlive most changes of the
protocol. Each imports only the packages of its role.
"""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from isles.proto.messages import Offer, unpack
from isles.proto.transport.interface import Arrival, Bytes
from isles.proto.transport.zmq_transport import ZmqBroker, ZmqClient


class Trace:
    """A file of JSON lines. Any thread may add one, and a kill loses none."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def add(self, event: str, **fields: Any) -> None:
        """Record an event at the present Unix time, which the broker's log uses too."""
        os.write(self._descriptor, json.dumps({"event": event, "at": time.time(), **fields}).encode() + b"\n")


def _after(owner: type, name: str, observe: Callable[..., None]) -> None:
    """Call `observe` with the result and the arguments of each call of a method."""
    method = getattr(owner, name)

    def observed(*arguments: Any, **keywords: Any) -> Any:
        result = method(*arguments, **keywords)
        observe(result, *arguments, **keywords)
        return result

    setattr(owner, name, observed)


def tap_client(trace: Trace) -> None:
    """Record each message to and from the broker. A frame after the header is payload."""

    def add(direction: str, header: Bytes, payload: Bytes | None) -> None:
        sizes = {"header_bytes": len(header), "payload_bytes": 0 if payload is None else memoryview(payload).nbytes}
        trace.add("message", direction=direction, kind=type(unpack(header)).__name__, **sizes)

    def sent(is_sent: bool, _client: object, _channel: object, header: bytes, payload: Bytes | None = None) -> None:
        if is_sent:
            add("up", header, payload)

    def polled(arrivals: list[Arrival], *_: object) -> None:
        for arrival in arrivals:
            add("down", arrival.header, arrival.payload)

    _after(ZmqClient, "send", sent)
    _after(ZmqClient, "poll", polled)


def tap_broker(trace: Trace) -> None:
    """Record the arrival of each offer. The broker's log has the rest."""

    def polled(arrivals: list[Arrival], *_: object) -> None:
        for arrival in arrivals:
            if isinstance(message := unpack(arrival.header), Offer):
                name = message.contribution.id
                trace.add("offered", learner=name.learner, fragment=name.fragment, number=name.number)

    _after(ZmqBroker, "poll", polled)


def tap_outer(trace: Trace) -> None:
    """Record the inputs and the choices of each merge, when it begins."""
    from isles.outer.rounds.events import Merge
    from isles.outer.rounds.state_machine import RoundStateMachine

    def handled(instructions: list[object], *_: object) -> None:
        for plan in (one.plan for one in instructions if isinstance(one, Merge)):
            trace.add(
                "merging",
                fragment=plan.fragment,
                version=plan.head.version + 1,
                deltas=[(one.id.learner, one.id.number) for one in plan.contributions],
                interval_steps=plan.recipe.interval_steps,
                interval_limit=plan.recipe.interval_limit,
                codec=plan.recipe.codec,
            )

    _after(RoundStateMachine, "handle", handled)


def tap_worker(trace: Trace) -> None:
    """Record when a worker is asked for a delta, takes it, has a version and applies that."""
    from isles.workers.learner.sync.events import ApplyVersion, SubmitDelta, SyncRequested, VersionArrived
    from isles.workers.learner.sync.state_machine import SyncStateMachine

    def handled(instructions: list[object], machine: SyncStateMachine, *_: object) -> None:
        for one in instructions:
            if isinstance(one, SubmitDelta):
                trace.add("taken", fragment=one.fragment, number=one.id.number, step=machine.num_steps)
            elif isinstance(one, ApplyVersion):
                trace.add("applied", fragment=one.fragment, version=one.version, step=machine.num_steps)

    def asked(_result: None, request: SyncRequested, *_: object, **__: object) -> None:
        trace.add("asked", fragment=request.fragment, version=request.version + 1)

    def arrived(_result: None, arrival: VersionArrived, *_: object, **__: object) -> None:
        trace.add("arrived", fragment=arrival.fragment, version=arrival.version)

    _after(SyncStateMachine, "handle", handled)
    # The network thread creates these events at once. The state machine gets them only after the present step.
    _after(SyncRequested, "__init__", asked)
    _after(VersionArrived, "__init__", arrived)
