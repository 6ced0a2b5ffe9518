"""Keep one host connected: a thread that logs in, sets the host up, runs the tunnel, and starts over on any failure."""

import secrets
import socket
import threading
import time
from collections import deque
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from pydantic import ValidationError

from isles.ops.hosts.errors import HostError, SetupError, one_line
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.logins import Login, log_in
from isles.ops.hosts.logs import LogSink
from isles.ops.hosts.messages import LOG_BYTES_MAX, AgentReport, Job, Request, Wish
from isles.ops.hosts.provision import HostPlan, Provisioner
from isles.ops.hosts.ssh import SshConnection, SshRoute
from isles.ops.hosts.tunnel import Tunnel, TunnelClosedError
from isles.ops.run_dir import ports_of
from isles.proto.transport.address import Address

POLL_SECONDS: Final = 0.25
RETRY_SECONDS: Final = (1.0, 2.0, 4.0, 8.0, 15.0, 30.0)
"""Delay after the n-th failure in a row."""
SETUP_RETRY_SECONDS: Final = (30.0, 120.0, 600.0)
"""The same for errors that need the user. Frequent failed logins get an address banned."""
STABLE_SECONDS: Final = 30.0
"""A connection that lasted this long resets the delay."""
CONNECT_SECONDS: Final = 5.0
CHANGES_KEPT: Final = 64
CONNECTING: Final = "connecting"


@dataclass(frozen=True)
class Connected:
    """The host is set up, and its agent answers."""

    num_ranks: int
    has_worker: bool
    """A worker from an earlier connection is still running."""
    folder: str = field(default="", compare=False)
    """A script's working directory on the host, which keeps the files that it writes."""


@dataclass(frozen=True)
class LinkFailed:
    """An attempt failed or the connection broke."""

    error: HostError
    retry_seconds: float


class _Exit(NamedTuple):
    """The last start whose worker has ended. Replaced as a whole, because another thread reads it."""

    start: str
    code: int | None


class HostLink:
    """One host's thread. The supervisor sets what it wants and reads what is known; neither ever blocks."""

    def __init__(
        self,
        host: Host,
        plan: HostPlan,
        ssh_config: str,
        broker: Address,
        logs: LogSink,
        first: Login | HostError | None,
    ) -> None:
        """Start the thread. `first` is the outcome of an earlier attempt to log in, if there was one."""
        self.host = host
        self.activity = CONNECTING
        """The current step of the set-up; empty while the host is connected or waits for another attempt."""
        self.changes: deque[Connected | LinkFailed] = deque(maxlen=CHANGES_KEPT)
        self.busy: deque[bool] = deque(maxlen=1)
        self.active: deque[bool] = deque(maxlen=1)
        self._route = SshRoute(host, ssh_config, plan.installation.interpreter)
        self._broker = broker
        self._logs = logs
        self._first = first
        self._provisioner = Provisioner(plan, self._set_activity)
        self._wanted: tuple[str, Wish] = ("", "run")
        self._confirmed = ""
        """The last start that the agent is known to have carried out."""
        self._exit = _Exit("", None)
        self._is_connected = False
        self._is_quitting = False
        self._should_stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"host {host.worker}", daemon=True)
        self._thread.start()

    @property
    def is_set_up(self) -> bool:
        """Whether a new connection has nothing to copy or install, as far as is known."""
        return self._provisioner.is_set_up

    def start_worker(self) -> None:
        """Start the worker, or adopt one that is running."""
        self._wanted = (secrets.token_hex(8), "run")

    def signal_worker(self, wish: Wish) -> None:
        """Terminate or kill the worker, now or when the host is next connected."""
        self._wanted = (self._wanted[0], wish)

    def worker_exit(self) -> tuple[bool, int | None]:
        """Return whether the worker has ended, and its exit code. There is none if it ended out of reach."""
        start, code = self._exit
        return bool(start) and start == self._wanted[0], code

    def quit(self) -> None:
        """Have the agent kill any worker and exit, and then end the thread."""
        self._is_quitting = True
        if not self._is_connected:
            self._should_stop.set()

    def join(self, seconds: float) -> bool:
        """Wait for the thread after `quit`, and return whether it has ended."""
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def abort(self) -> None:
        """End the thread without waiting for the agent's answer."""
        self._should_stop.set()

    def _set_activity(self, text: str) -> None:
        self.activity = text

    def _run(self) -> None:
        num_failures = num_setup_failures = 0
        while not (self._is_quitting or self._should_stop.is_set()) or self._first is not None:
            began_at = time.monotonic()
            try:
                self._attempt()
            except (HostError, OSError) as error:
                if self._is_connected and time.monotonic() - began_at >= STABLE_SECONDS:
                    num_failures = num_setup_failures = 0
                self._is_connected = False
                self.activity = ""
                if self._is_quitting:
                    return
                if isinstance(error, SetupError):
                    delay = SETUP_RETRY_SECONDS[min(num_setup_failures, len(SETUP_RETRY_SECONDS) - 1)]
                    num_setup_failures += 1
                else:
                    delay = RETRY_SECONDS[min(num_failures, len(RETRY_SECONDS) - 1)]
                    num_failures += 1
                cause = error if isinstance(error, HostError) else HostError(f"{error}.")
                self.changes.append(LinkFailed(cause, delay))
                self._should_stop.wait(delay)

    def _attempt(self) -> None:
        first, self._first = self._first, None
        if isinstance(first, HostError):
            raise first
        self.activity = CONNECTING
        login = first or log_in(self._route, self._should_stop)
        with closing(login.connection) as connection:
            connection.should_stop = self._should_stop
            self.activity = "checking files"
            job = self._provisioner.set_up(connection, login.facts)
            tunnel = Tunnel(connection.reader, connection.writer, self._dial, bytes(connection.received))
            connection.received.clear()
            try:
                self._converse(tunnel, connection, job)
            except TunnelClosedError:
                ended = connection.explain_end()  # ssh is well if the session was killed, replaced or silent for long
                closed = HostError(
                    f"{connection.last_words()}The host closed the session. Its worker may still be running."
                )
                raise closed if isinstance(ended, SetupError) else ended from None
            finally:
                tunnel.close()

    def _converse(self, tunnel: Tunnel, connection: SshConnection, job: Job) -> None:
        """Exchange one request and one report at a time, until the agent has quit."""
        asked: Request | None = None
        due_at = 0.0
        while not self._should_stop.is_set():
            if asked is None and time.monotonic() >= due_at:
                asked = self._request(job)
                due_at = time.monotonic() + POLL_SECONDS
                tunnel.send(asked.model_dump_json().encode())
            for message in tunnel.pump(POLL_SECONDS if asked else due_at - time.monotonic()):
                if asked is None:
                    raise HostError("The host sent a report that was not asked for.")
                self._take(_parse_report(message), asked, job)
                if asked.wish == "quit":
                    return
                asked = None
            connection.read_errors()

    def _request(self, job: Job) -> Request:
        start, wish = self._wanted
        if self._is_quitting:
            wish = "quit"
        if not self._is_connected:  # first learn what has become of the worker
            return Request(start="", wish="run", job=job, cursor=self._logs.cursor)
        is_over = start == self._exit.start
        return Request(start="" if is_over else start, wish=wish, cursor=self._logs.cursor)

    def _take(self, report: AgentReport, asked: Request, job: Job) -> None:
        self._logs.append(report, job.num_ranks)
        if report.busy is not None:
            self.busy.append(report.busy)
        if report.is_active:
            self.active.append(True)
        if asked.start:
            self._confirmed = asked.start
        is_about_confirmed = report.start == self._confirmed
        has_ended = not (is_about_confirmed and report.is_running)
        if has_ended and self._exit.start != self._confirmed:
            code = report.code if is_about_confirmed else None
            self._exit = _Exit(self._confirmed, code)
        if not self._is_connected:
            self._is_connected = True
            self.activity = ""
            folder = one_line(job.directory) if job.is_script else ""
            self.changes.append(Connected(job.num_ranks, report.is_running, folder))

    def _dial(self, channel: int) -> socket.socket:
        """Connect to one of the broker's three ports. A host can reach nothing else through the tunnel."""
        ports = ports_of(self._broker)
        if channel >= len(ports):
            raise HostError(f"The host asked for channel {channel}, which the broker does not have.")
        connection = socket.create_connection((self._broker.host.strip("[]"), ports[channel]), CONNECT_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection


def _parse_report(message: bytes) -> AgentReport:
    try:
        report = AgentReport.model_validate_json(message)
    except ValidationError as error:
        raise HostError("The host sent an invalid report.") from error
    if sum(map(len, report.logs.values())) > LOG_BYTES_MAX:
        raise HostError("The host sent more logs than it may.")
    return report
