"""Poll a broker for the run's status, tolerating outages.

At most one request is in flight, so polling adds no backlog to a slow broker. Polling stops if the broker refuses this
client: `wait` raises the error, and callers of `poll` find it in `refusal`.
"""

from __future__ import annotations

from isles.ops.monitor.client import BrokerEndpoint, operator_hello
from isles.ops.monitor.loss_curve import LossCurve
from isles.proto.client.connection import Connection, raise_if_refused
from isles.proto.client.protocol import Refused, Welcomed
from isles.proto.errors import unanswered
from isles.proto.messages import AskStatus, Message, ReportInfo, Status
from isles.proto.run_record import RunRecord
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import ClientTransport


class StatusPoller:
    """Tracks a broker's latest status and the loss curve. Not thread-safe."""

    def __init__(
        self,
        transport: ClientTransport,
        *,
        every_seconds: float = 1.0,
        wants_newest: bool = False,
        clock: Clock | None = None,
    ) -> None:
        """Create a poller that fetches all metrics oldest first, or with `wants_newest` only the latest page."""
        self._clock: Clock = clock or SystemClock()
        self._connection = Connection(operator_hello(), transport, self._clock)
        self._every_seconds = every_seconds
        self._wants_newest = wants_newest
        self._asked_at: float | None = None
        self.status: Status | None = None
        self.status_asked_at = 0.0
        """Request time of the latest status, which bounds its age."""
        self.status_at: float | None = None
        """Arrival time of the latest status."""
        self.reports: tuple[ReportInfo, ...] = ()
        """New metrics in the latest status."""
        self.curve = LossCurve()
        self._last_seq = 0
        self.record: RunRecord | None = None
        """The run record, once the reply to `ask_record` has arrived."""
        self.refusal: Refused | None = None
        """The broker's refusal of this client, if any."""

    def poll(self, timeout_seconds: float) -> bool:
        """Wait up to the timeout and return whether a new status arrived."""
        now = self._clock.now()
        is_due = self._asked_at is None or now - self._asked_at >= self._every_seconds
        if is_due and self.refusal is None and not self._connection.client.is_asking(AskStatus):
            self._ask(now)
        is_new = False
        for event in self._connection.poll(timeout_seconds):
            if isinstance(event, Welcomed):
                self.record = event.welcome.run_record
            if isinstance(event, Refused):
                self.refusal = event
            reply: Message | None = getattr(event, "reply", None)
            if isinstance(reply, Status):
                self._handle_status(reply)
                is_new = True
        return is_new

    def wait(self, timeout_seconds: float, *, address: str) -> Status:
        """Wait for the first status. Raises UnreachableError on timeout, or RefusedError if refused."""
        deadline = self._clock.now() + timeout_seconds
        while self.status is None:
            left = deadline - self._clock.now()
            if left <= 0:
                raise unanswered(address, timeout_seconds)
            self.poll(left)
            if self.refusal is not None:
                raise_if_refused(self.refusal, address)
        return self.status

    def ask_record(self) -> None:
        """Request the run record, which may be large. A later `poll` stores it in `record`."""
        self._connection.start()

    def close(self) -> None:
        self._connection.close()

    def _ask(self, now: float) -> None:
        self._connection.ask(AskStatus(reports_after=self._last_seq, wants_newest=self._wants_newest))
        self._asked_at = now

    def _handle_status(self, status: Status) -> None:
        reports = sorted(status.reports, key=lambda one: one.seq)
        self.reports = tuple(report for report in reports if report.seq > self._last_seq)
        self._last_seq = max([self._last_seq, *(report.seq for report in self.reports)])
        self.curve.take(self.reports)
        self.status = status
        self.status_asked_at = self._asked_at or 0.0
        self.status_at = self._clock.now()


def watch(endpoint: BrokerEndpoint, *, wants_newest: bool = False) -> StatusPoller:
    """Create a poller over ZeroMQ. Raises ConfigError for an invalid address or key file."""
    return StatusPoller(endpoint.dial(), wants_newest=wants_newest)
