"""Looking at a run from outside: asks a broker for its status again and again, and never minds its absence.

The next question waits for the answer to the one before, however long that takes: a broker that is slow gets no more to
do because of it.

A broker that refuses this process is not asked again: `wait` raises that, whoever only polls sees it in `refusal`.
"""

from __future__ import annotations

import secrets

from isles.ops.monitor.client import Reach
from isles.ops.monitor.loss_curve import Curve
from isles.proto.client.connection import Connection, raise_if_refused
from isles.proto.client.protocol import Refused, Welcomed
from isles.proto.errors import unanswered
from isles.proto.messages import AskStatus, Hello, Message, ReportInfo, Status
from isles.proto.run_record import RunRecord
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import ClientTransport


def operator_hello(name: str = "operator") -> Hello:
    """A HELLO that disturbs nobody: each operator is its own incarnation of a name that no learner has."""
    token = secrets.token_hex(8)
    return Hello(role="operator", id=f"{name}-{token[:8]}", incarnation=token)


class StatusWatch:
    """The newest status of a broker and the course of the loss. Belongs to one thread."""

    def __init__(
        self,
        transport: ClientTransport,
        *,
        every_seconds: float = 1.0,
        wants_newest: bool = False,
        clock: Clock | None = None,
    ) -> None:
        """With `wants_newest`, older figures than one answer holds are left out; else all come, the oldest first."""
        self._clock: Clock = clock or SystemClock()
        self._connection = Connection(operator_hello(), transport, self._clock)
        self._every_seconds = every_seconds
        self._wants_newest = wants_newest
        self._asked_at: float | None = None
        self.status: Status | None = None
        self.status_asked_at = 0.0
        """When the newest status was asked for: it is no older than this."""
        self.status_at: float | None = None
        """When the newest status arrived."""
        self.reports: tuple[ReportInfo, ...] = ()
        """Figures that came with the newest status and are new."""
        self.curve = Curve()
        """Of all losses so far."""
        self._last_seq = 0
        self.record: RunRecord | None = None
        """The run's, some time after it was asked for."""
        self.refusal: Refused | None = None
        """Why the broker will not have this process, if it said so."""

    def poll(self, timeout_seconds: float) -> bool:
        """Waits at most so long; whether a new status has arrived."""
        now = self._clock.now()
        is_due = self._asked_at is None or now - self._asked_at >= self._every_seconds
        if is_due and self.refusal is None and not self._connection.client.is_asking(AskStatus):
            self._ask(now)
        is_new = False
        for news in self._connection.poll(timeout_seconds):
            if isinstance(news, Welcomed):
                self.record = news.welcome.run_record
            if isinstance(news, Refused):
                self.refusal = news
            reply: Message | None = getattr(news, "reply", None)
            if isinstance(reply, Status):
                self._take(reply)
                is_new = True
        return is_new

    def wait(self, timeout_seconds: float, *, address: str) -> Status:
        """The first status. Raises UnreachableError after the timeout, RefusedError if the broker refuses."""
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
        """Asks for the run's record, which may be long; `poll` takes the answer."""
        self._connection.start()

    def close(self) -> None:
        """Closes the connection."""
        self._connection.close()

    def _ask(self, now: float) -> None:
        self._connection.ask(AskStatus(reports_after=self._last_seq, wants_newest=self._wants_newest))
        self._asked_at = now

    def _take(self, status: Status) -> None:
        reports = sorted(status.reports, key=lambda one: one.seq)
        self.reports = tuple(report for report in reports if report.seq > self._last_seq)
        self._last_seq = max([self._last_seq, *(report.seq for report in self.reports)])
        self.curve.take(self.reports)
        self.status = status
        self.status_asked_at = self._asked_at or 0.0
        self.status_at = self._clock.now()


def watch(reach: Reach, *, wants_newest: bool = False) -> StatusWatch:
    """A watch over ZeroMQ. Raises ConfigError for an address or a key file that cannot be used."""
    return StatusWatch(reach.dial(), wants_newest=wants_newest)
