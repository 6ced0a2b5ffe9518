"""Poll a broker for the run's status, tolerating outages.

`isles up` polls from its own loop, and `RunSource` from a thread for all other commands.

At most one request is in flight, so polling adds no backlog to a slow broker. Polling stops if the broker refuses this
client: `wait` raises the error, and callers of `poll` find it in `refusal`.
"""

from collections.abc import Sequence

from isles.ops.crash import Crash
from isles.ops.monitor.client import BrokerEndpoint, operator_hello
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.view import RunView
from isles.ops.monitor.view_builder import ViewBuilder
from isles.proto.client.connection import Connection, raise_if_refused
from isles.proto.client.protocol import Answered, Notified, Refused, Welcomed, as_error
from isles.proto.errors import StoreError, unanswered
from isles.proto.messages import AskStatus, ReportInfo, Status
from isles.proto.run.record import RunRecord
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import ClientTransport


class StatusPoller:
    """Reads a broker's status page by page and keeps the latest `RunView`. Not thread-safe.

    Args:
        transport: The connection to the broker.
        place: The broker's address or run folder, for messages.
        every_seconds: Interval between requests. Further pages are requested at once.
        wants_newest: Fetch only the latest page of metrics instead of all, oldest first.
        clock: The time source.
    """

    def __init__(
        self,
        transport: ClientTransport,
        place: str = "",
        *,
        every_seconds: float = 1.0,
        wants_newest: bool = False,
        clock: Clock | None = None,
    ) -> None:
        self._clock: Clock = clock or SystemClock()
        self._connection = Connection(operator_hello(), transport, self._clock)
        self._place = place
        self._every_seconds = every_seconds
        self._wants_newest = wants_newest
        self._builder = ViewBuilder(place)
        self._incarnation = self._notifier = ""
        self._asked_at = 0.0
        self._due_at = self._clock.now()
        self._last_seq = 0
        self.view: RunView | None = None
        """The latest complete view. It is kept while the broker does not answer."""
        self.status_asked_at = 0.0
        """Request time of the latest status, which bounds its age."""
        self.status_at: float | None = None
        """Arrival time of the latest status."""
        self.answered_at = self._clock.now()
        """Arrival time of the last reply of any kind. Initially, the time of creation."""
        self.reports: tuple[ReportInfo, ...] = ()
        """Metrics that are new in the latest view."""
        self.curve = LossCurve()
        self.record: RunRecord | None = None
        """The run record, once the reply to `ask_record` has arrived."""
        self.refusal: Refused | None = None
        """The broker's refusal of this client, if any."""
        self.crashes: Sequence[Crash] = ()
        """The crashes that the launcher has logged. The caller sets them, and later views show them."""
        self._error_text: str | None = None

    @property
    def status(self) -> Status | None:
        """The broker's reply behind the latest view."""
        return self.view.status if self.view else None

    def poll(self, timeout_seconds: float) -> bool:
        """Wait up to the timeout and return whether there is a new view."""
        now = self._clock.now()
        if now >= self._due_at and self.refusal is None and not self._connection.client.is_asking(AskStatus):
            self._connection.ask(self._builder.request().changed(wants_newest=self._wants_newest))
            self._asked_at, self._due_at = now, now + self._every_seconds
        is_new = False
        for event in self._connection.poll(timeout_seconds):
            if isinstance(event, Welcomed):
                self.record = event.welcome.run_record
            elif isinstance(event, Refused):
                self.refusal = event
            elif isinstance(event, Answered):
                self.answered_at = self._clock.now()
                if isinstance(event.reply, Status):
                    is_new |= self._add_page(event.reply)
                else:
                    self._error_text = as_error(event.reply).text
            elif isinstance(event, Notified):
                before, self._notifier = self._notifier, event.hint.broker_incarnation
                if before not in ("", self._notifier):  # the request was lost in a restart; retries are seconds apart
                    self._connection.resend_status_request()
        return is_new

    def raise_failure(self, address: str) -> None:
        """Raise a pending refusal as RefusedError, or an error reply as StoreError. The next `poll` tries again."""
        refusal, text = self.refusal, self._error_text
        self.refusal = self._error_text = None
        if refusal is not None:
            raise_if_refused(refusal, address)
        if text is not None:
            raise StoreError(f"The broker at {address} cannot report its status: {text}")

    def wait(self, timeout_seconds: float, *, address: str) -> Status:
        """Wait for the first status. Raises UnreachableError on timeout, or RefusedError if refused."""
        deadline = self._clock.now() + timeout_seconds
        while (status := self.status) is None:
            left = deadline - self._clock.now()
            if left <= 0:
                raise unanswered(address, timeout_seconds)
            self.poll(left)
            if self.refusal is not None:
                raise_if_refused(self.refusal, address)
        return status

    def ask_record(self) -> None:
        """Request the run record, which may be large. A later `poll` stores it in `record`."""
        self._connection.start()

    def close(self) -> None:
        self._connection.close()

    def _add_page(self, status: Status) -> bool:
        """Add one reply, and return whether it completes a view."""
        is_restarted = self._incarnation not in ("", status.broker_incarnation)
        self._incarnation = status.broker_incarnation
        if is_restarted or not self._notifier:
            self._notifier = status.broker_incarnation
        self._error_text = None
        if is_restarted:  # read everything again: this may be another run, or a restored backup
            self._builder = ViewBuilder(self._place)
        if is_restarted or not self._builder.take(status):
            self._due_at = self._clock.now()
            return False
        self.view, self.curve = self._builder.build(status, crashes=self.crashes), self._builder.losses
        self.reports = tuple(report for report in self._builder.reports if report.seq > self._last_seq)
        self._last_seq = self._builder.request().reports_after
        self.status_asked_at, self.status_at = self._asked_at, self._clock.now()
        return True


def poll_broker(endpoint: BrokerEndpoint) -> StatusPoller:
    """Create a poller over ZeroMQ. Raises ConfigError for an invalid address or key file."""
    return StatusPoller(endpoint.dial(), endpoint.address)
