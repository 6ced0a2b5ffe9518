"""Short exchanges with the broker before training: read the run record, request a learner ID, open a session."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from isles.proto.client.connection import ClientEvent, Connection, raise_if_refused
from isles.proto.client.progress import StallTimer
from isles.proto.client.protocol import Answered, Welcomed, as_error
from isles.proto.client.route import Route
from isles.proto.errors import RefusedError, unanswered
from isles.proto.messages import COUNT_MAX, AskStatus, Hello, Role, Status, Welcome
from isles.proto.run.record import RunRecord, Scalar
from isles.proto.runtime.clock import Clock, SystemClock
from isles.workers.learner.identity import Identity, new_incarnation

SLICE_SECONDS: Final = 0.25
"""Longest wait between checks for a stop request."""

LEAVE_SECONDS: Final = 2.0
"""Longest wait for the reply to LEAVE. If LEAVE is lost, the lease expires instead."""


def connect(
    route: Route, role: Role, name: str, *, stated: Mapping[str, Scalar] | None = None, clock: Clock | None = None
) -> Connection:
    """Create a ZeroMQ connection for a new incarnation, without sending anything.

    Raises ConfigError for an invalid address or key file.
    """
    return route.connect(Hello(role=role, id=name, incarnation=new_incarnation(), stated=dict(stated or {})), clock)


def read_run_record(
    route: Route,
    timeout_seconds: float,
    *,
    stated: Mapping[str, Scalar] | None = None,
    should_stop: Callable[[], bool] = lambda: False,
    clock: Clock | None = None,
    on_status: Callable[[Status], None] = lambda _: None,
) -> RunRecord | None:
    """Return the broker's run record, or None if no run has started.

    Opens no session, so it cannot fence a learner. `on_status` gets the whole answer first.

    Raises:
        UnreachableError: On timeout or a stop request.
        RefusedError: If `stated` contradicts the run, or the broker refuses this process.
    """
    status = read_status(route, timeout_seconds, should_stop, clock)
    on_status(status)
    record = status.run_record
    if record is not None and (difference := record.first_difference(dict(stated or {}))):
        raise RefusedError(f"Run {record.run} at {route.address} has different settings: " + difference)
    return record


def read_status(
    route: Route, timeout_seconds: float, should_stop: Callable[[], bool], clock: Clock | None = None
) -> Status:
    """Return the broker's status, with its run record. Raises UnreachableError or RefusedError."""
    address, connection = route.address, connect(route, "operator", "reader", clock=clock)
    timer = StallTimer(timeout_seconds, (clock or SystemClock()).now, lambda: None)
    try:
        connection.ask(AskStatus(reports_after=COUNT_MAX, wants_record=True))
        for event in poll_events(connection, timer, should_stop, address):
            if isinstance(event, Answered):
                if isinstance(event.reply, Status):
                    return event.reply
                raise RefusedError(f"The broker at {address} could not report its run: {as_error(event.reply).text}")
        raise unanswered(address, timeout_seconds)
    finally:
        connection.close()


@contextmanager
def requesting_id(
    route: Route,
    region: str,
    timeout_seconds: float,
    *,
    incarnation: str,
    should_stop: Callable[[], bool],
) -> Iterator[Identity]:
    """Yield a broker-assigned learner ID and rejoin token. Requires a key; raises as `say_hello` does.

    The same incarnation gets the same ID until the context exits without an error, which confirms that the ID is saved.
    """
    address, connection = route.address, connect(route, "worker", "")
    hello = connection.client.hello
    connection.client.hello = hello.changed(region=region, incarnation=incarnation, is_id_request=True)
    try:
        welcome = say_hello(connection, timeout_seconds, address=address, should_stop=should_stop)
        if not welcome.rejoin:
            raise RefusedError(f"The broker at {address} does not assign IDs. Name this worker with --id.")
        yield Identity(id=welcome.learner, rejoin=welcome.rejoin)
        # Training uses another incarnation, so no round should wait for this one.
        connection.leave_and_wait(welcome.new_session, LEAVE_SECONDS)
    finally:
        connection.close()


def say_hello(
    connection: Connection, timeout_seconds: float, *, address: str, should_stop: Callable[[], bool]
) -> Welcome:
    """Send HELLO and wait for WELCOME.

    Raises UnreachableError on timeout or a stop request, and RefusedError or FencedError if the broker refuses.
    """
    connection.start()
    timer = StallTimer(timeout_seconds, SystemClock().now, lambda: None)
    for event in poll_events(connection, timer, should_stop, address):
        if isinstance(event, Welcomed):
            return event.welcome
    raise unanswered(address, timeout_seconds)


def poll_events(
    connection: Connection, timer: StallTimer, should_stop: Callable[[], bool], address: str
) -> Iterator[ClientEvent]:
    """Yield a connection's events until the timer expires or a stop is requested. Raises if the broker refuses."""
    while (left := timer.left()) > 0 and not should_stop():
        for event in connection.poll(min(left, SLICE_SECONDS)):
            raise_if_refused(event, address)
            yield event
