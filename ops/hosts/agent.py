"""The agent on a host: runs one worker, serves it the broker's three ports, and outlives the launcher's sessions.

Each ssh session runs `attach`, which starts the agent if there is none and passes it the session's standard input and
output over a Unix socket. A new session replaces the one before. The agent exits when the launcher asks it to, or when
it has neither a worker nor a session.
"""

import os
import secrets
import shutil
import signal
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Final, Protocol

from isles.ops.hosts.bootstrap import DISK_REMEDY, Tree, say
from isles.ops.hosts.errors import HostError
from isles.ops.hosts.messages import JOURNAL_NUMBER, LOG_BYTES_MAX, AgentReport, Cursor, Job, Request
from isles.ops.hosts.private_logs import Declarations, Privacy, code_entries, forwarded_events, output_notice
from isles.ops.hosts.tunnel import Tunnel
from isles.ops.monitor.activity import ActivityMonitor
from isles.ops.run_dir import RunFolder
from isles.proto.auth.secret_files import remove_secret, write_secret
from isles.proto.errors import UsageError
from isles.proto.observability.printed_errors import ERROR_PREFIX
from isles.proto.observability.rotation import open_part
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.file_locks import NO_LOCKS, try_lock
from isles.proto.transport.address import Address
from isles.workers.tracking.used_files import journal_in

POLL_SECONDS: Final = 0.1
HANDOVER_SECONDS: Final = 10.0
"""Time for a session to pass its descriptors, and for a new agent to get its first session."""
STOP_SECONDS: Final = 300.0
"""Time for a worker without a launcher to write its checkpoint and exit."""
SOCKET_NAME: Final = "agent.sock"
"""Used relative to the worker's folder, because the path of a Unix socket is limited to about 100 bytes."""
LOOPBACK: Final = "127.0.0.1"
ACCEPTED: Final = b"y"
FILTERS: Final = {0: forwarded_events, JOURNAL_NUMBER: code_entries}
"""File number -> what a private site sends of its text. Of the printed output, it sends nothing."""


class Worker(Protocol):
    """A process, or the ranks of one worker."""

    @property
    def pids(self) -> list[int]: ...
    def poll(self) -> int | None: ...
    def terminate(self) -> None: ...
    def kill(self) -> None: ...
    def wait(self, timeout_seconds: float) -> object: ...
    def close(self) -> None: ...


StartWorker = Callable[[Job, RunFolder, Path, Address], Worker]
"""Starts a job in a folder, with a key file and the broker's address. Raises UsageError."""


def attach(path: Path, signature: str, start_worker: StartWorker) -> None:
    """Hand this session to the agent of the folder `path`, and return when the agent is done with it.

    An agent with another signature stops its worker and exits, and a new one takes its place.
    """
    try:
        RunFolder(path).logs.mkdir(parents=True, exist_ok=True)
        os.chdir(path)
        deadline, has_forked = time.monotonic() + 2 * STOP_SECONDS, False
        while not _hand_over(signature):
            with (path / "agent.lock").open("a", encoding="utf-8") as lock:
                if _take_lock(lock) and not _is_listening():
                    if has_forked:
                        say(error=f"The agent ended as soon as it had started. See {path / 'agent.err'} there.")
                        return
                    _fork_agent(path, signature, start_worker)
                    has_forked = True
                    continue
            if time.monotonic() > deadline:
                say(error=f"Another agent uses {path}, perhaps on a machine with the same home folder. Stop it.")
                return
            say(progress="stopping the worker of an earlier start")
            time.sleep(1.0)
    except BrokenPipeError:
        return
    except OSError as error:
        say(error=f"Cannot start the agent in {path} ({error.strerror}). {DISK_REMEDY}")


def _take_lock(lock: IO[str]) -> bool:
    try:
        return try_lock(lock)
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise
        return True


def _is_listening() -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(HANDOVER_SECONDS)
        return probe.connect_ex(SOCKET_NAME) == 0


def _hand_over(signature: str) -> bool:
    """Offer this session to the agent. If it accepts, wait until the session ends and return True."""
    with socket.socket(socket.AF_UNIX) as agent:
        try:
            agent.settimeout(HANDOVER_SECONDS)
            agent.connect(SOCKET_NAME)
            socket.send_fds(agent, [signature.encode()], [0, 1])
            if agent.recv(1) != ACCEPTED:
                return False
        except OSError:
            return False
        agent.settimeout(None)  # the agent drops a silent session
        with suppress(ConnectionError):
            agent.recv(1)
    return True


def _fork_agent(path: Path, signature: str, start_worker: StartWorker) -> None:
    """Start the agent in its own session. It inherits the lock, and listens before this function returns."""
    Path(SOCKET_NAME).unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as sessions, (path / "agent.err").open("ab") as errors:
        sessions.bind(SOCKET_NAME)
        sessions.listen()
        spool = LogSpool(RunFolder(path))  # before the fork, so that the session can report a full disk
        if os.fork():
            return
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(errors.fileno(), 1)
        os.dup2(errors.fileno(), 2)
        Agent(RunFolder(path), signature, sessions, spool, start_worker).run()
    raise SystemExit(0)


class LogSpool:
    """Reads a worker's log files from the position that the launcher has reached, and keeps private text back."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder, self.declarations = folder, Declarations(folder.path)
        path = folder.path / "spool"
        if not path.exists():
            atomic_write(path, secrets.token_hex(8))
        self._id = path.read_text(encoding="ascii")

    def read(self, job: Job, cursor: Cursor, *, is_final: bool) -> tuple[dict[int, str], Cursor]:
        """Return new text by file number, and the position after it. A partial line waits unless `is_final`."""
        ranks = [job.name, *(f"{job.name}.rank{rank}" for rank in range(1, job.num_ranks))]
        paths = dict(enumerate([self._folder.log(job.name), *map(self._folder.errors, ranks)]))
        paths |= {JOURNAL_NUMBER: journal_in(self._folder.logs)} if job.is_script else {}
        cursor = cursor if cursor.spool == self._id else Cursor()
        offsets, parts, texts = dict(cursor.offsets), dict(cursor.parts), {}
        limit = LOG_BYTES_MAX // len(paths) // 2  # a forwarded event can be longer than the logged one
        for number, path in paths.items():
            with suppress(FileNotFoundError):
                part, offset, data, is_current = _read_from(path, parts.get(number, 1), offsets.get(number, 0), limit)
                whole = max(data.rfind(b"\n"), data.rfind(b"\r")) + 1
                size = whole or (len(data) if is_final or not is_current or len(data) == limit else 0)
                privacy = self.declarations.privacy(may_be_private=job.may_be_private)  # as of the end of `data`
                is_output = number not in FILTERS
                if size and not (is_output and privacy is Privacy.UNDECIDED and not is_final):
                    text = data[:size].decode(errors="replace")
                    if privacy is not Privacy.SHARED:
                        notice = "" if number in offsets else output_notice(path)
                        text = notice if is_output else FILTERS[number](text)
                    texts[number] = text
                    parts[number], offsets[number] = part, offset + size
        return texts, Cursor(spool=self._id, offsets=offsets, parts=parts)


def _read_from(path: Path, part: int, offset: int, bytes_max: int) -> tuple[int, int, bytes, bool]:
    """Return the part and offset of a log's next bytes, those bytes, and whether they are in its current file."""
    file, number, is_current = open_part(path, part)
    with file:
        offset = file.seek(offset if number <= part and offset <= os.fstat(file.fileno()).st_size else 0)
        data = file.read(bytes_max)
    return (number, offset, data, is_current) if data or is_current else _read_from(path, number + 1, 0, bytes_max)


class Agent:
    """The agent's loop. It never restarts a worker: that is the launcher's decision."""

    def __init__(
        self, folder: RunFolder, signature: str, sessions: socket.socket, spool: LogSpool, start_worker: StartWorker
    ) -> None:
        self._folder, self._signature, self._sessions, self._start_worker = folder, signature, sessions, start_worker
        self._listeners = [socket.create_server((LOOPBACK, 0)) for _ in range(3)]
        self._key = folder.path / "worker.key"
        self._spool, self._activity = spool, ActivityMonitor()
        self._socket_inode = (folder.path / SOCKET_NAME).stat().st_ino
        self._session = ExitStack()
        self._tunnel: Tunnel | None = None
        self._job: Job | None = None
        self._worker: Worker | None = None
        self._start = ""
        self._code: int | None = None
        self._heard_at = time.monotonic()
        self._has_had_session = self._is_terminated = self._is_quitting = False
        self._kill_at: float | None = None

    def run(self) -> None:
        """Serve until there is nothing left to do. Leaves no worker and no key behind."""
        signal.signal(signal.SIGTERM, lambda *_: self._retire())
        for listener in (self._sessions, *self._listeners):
            listener.setblocking(False)
        try:
            while self._is_needed():
                self._accept_session()
                self._accept_connections()
                self._watch_worker()
                self._serve()
        finally:
            if self._worker is not None:
                self._worker.kill()
                self._worker.wait(HANDOVER_SECONDS)
                self._worker.close()
            if self._owns_folder():
                remove_secret(self._key)
                if self._job is not None and self._job.is_temporary and not self._has_withheld_error(self._job):
                    shutil.rmtree(self._folder.path, ignore_errors=True)
                    with suppress(OSError):  # another worker of the host may still need it
                        self._folder.path.parent.rmdir()
            for listener in (self._sessions, *self._listeners):
                listener.close()
            self._drop_session()

    def _has_withheld_error(self, job: Job) -> bool:
        """Return whether the worker has failed, and its logs here are the only ones that say why."""
        privacy = self._spool.declarations.privacy(may_be_private=job.may_be_private)
        return bool(self._code) and privacy is not Privacy.SHARED

    def _owns_folder(self) -> bool:
        try:
            return (self._folder.path / SOCKET_NAME).stat().st_ino == self._socket_inode
        except FileNotFoundError:
            return False
        except OSError:  # a network file system may recover
            return True

    def _is_needed(self) -> bool:
        if not self._owns_folder():
            return False
        if self._is_quitting:
            return self._tunnel is not None and not self._tunnel.is_flushed
        if self._worker is not None or (self._tunnel is not None and self._kill_at is None):
            return True
        return not self._has_had_session and time.monotonic() - self._heard_at < HANDOVER_SECONDS

    def _accept_session(self) -> None:
        with suppress(OSError), ExitStack() as session:
            connection = session.enter_context(self._sessions.accept()[0])
            connection.settimeout(HANDOVER_SECONDS)
            signature, descriptors, _, _ = socket.recv_fds(connection, 256, 2)
            for descriptor in descriptors:
                session.callback(os.close, descriptor)
            if len(descriptors) != 2:
                return
            if signature != self._signature.encode() or self._kill_at is not None:
                self._retire()
                return
            connection.sendall(ACCEPTED)
            os.write(descriptors[1], b'{"result": {}}\n')
            self._drop_session()
            self._tunnel, self._has_had_session = Tunnel(descriptors[0], descriptors[1]), True
            session.callback(self._tunnel.close)
            self._session = session.pop_all()

    def _drop_session(self) -> None:
        self._session.close()
        self._tunnel = None

    def _accept_connections(self) -> None:
        for channel, listener in enumerate(self._listeners):
            with suppress(OSError):
                connection = listener.accept()[0]
                if self._tunnel is None:
                    connection.close()
                else:
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._tunnel.carry(connection, channel)

    def _retire(self) -> None:
        """Stop the worker and accept no further session."""
        if self._kill_at is None:
            self._kill_at = time.monotonic() + STOP_SECONDS

    def _watch_worker(self) -> None:
        if self._worker is None or self._job is None:
            return
        self._code, now = self._worker.poll(), time.monotonic()
        if self._code is not None:
            self._worker.close()
            self._worker = None
        elif self._kill_at is not None:
            self._worker.kill() if now >= self._kill_at else self._terminate()
        elif self._job.orphan_seconds and now - self._heard_at > self._job.orphan_seconds + STOP_SECONDS:
            self._retire()  # it has missed its own timeout, as a script does that hangs or never joined

    def _terminate(self) -> None:
        if self._worker is not None and not self._is_terminated:
            self._is_terminated = True
            self._worker.terminate()

    def _serve(self) -> None:
        if self._tunnel is None:
            time.sleep(POLL_SECONDS)
            return
        try:
            for message in self._tunnel.pump(POLL_SECONDS):
                request, self._heard_at = Request.model_validate_json(message), time.monotonic()
                self._job = request.job or self._job
                assert self._job is not None
                self._obey(request, self._job)
                self._tunnel.send(self._report(request, self._job).model_dump_json().encode())
        except HostError:
            self._drop_session()

    def _obey(self, request: Request, job: Job) -> None:
        if request.start and request.start != self._start:
            self._start = request.start
            if self._worker is None:
                self._code = self._launch(job) if request.wish == "run" else 0
        if request.wish == "terminate":
            self._terminate()
        elif request.wish == "kill" and self._worker is not None:
            self._worker.kill()
        self._is_quitting = request.wish == "quit"
        if self._is_quitting:  # before the report, after which the next start may fill the tree
            with suppress(OSError):
                Tree(self._folder.path.parent.parent.parent, str(self._folder.path / "tree")).release()

    def _launch(self, job: Job) -> int | None:
        """Start the worker. Return an exit code if that fails."""
        address = Address(LOOPBACK, *(listener.getsockname()[1] for listener in self._listeners))
        try:
            self._spool.declarations.begin_start(is_private=job.has_own_data)
            write_secret(self._key, job.key)
            atomic_write(self._folder.config, job.config)
            os.chdir(job.directory)
            self._worker, self._is_terminated = self._start_worker(job, self._folder, self._key, address), False
        except (OSError, UsageError) as error:
            with suppress(OSError), self._folder.errors(job.name).open("a", encoding="utf-8") as file:
                file.write(f"{ERROR_PREFIX}{error}\n")
            return UsageError.exit_code
        return None

    def _report(self, request: Request, job: Job) -> AgentReport:
        logs, cursor = self._spool.read(job, request.cursor, is_final=self._worker is None)
        pids = {} if self._worker is None else {job.name: self._worker.pids}
        return AgentReport(
            start=self._start,
            is_running=self._worker is not None or (bool(logs) and self._code is not None),
            code=self._code,
            busy=self._activity.poll(pids, time.monotonic()).get(job.name),
            is_active=bool(self._activity.active),
            cursor=cursor,
            logs=logs,
        )
