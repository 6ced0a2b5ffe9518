"""Follow a run for any number of viewers, with one thread and at most one request in flight."""

import threading
import time
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple, Self

from isles.brokers.core.ledger import run_record
from isles.brokers.store.places import query_index
from isles.ops.crash import Crash
from isles.ops.format import seconds_text
from isles.ops.monitor.client import BrokerEndpoint, key_in
from isles.ops.monitor.crashes import crash_findings
from isles.ops.monitor.health import START_SECONDS, unreachable
from isles.ops.monitor.launcher_events import LauncherEvents
from isles.ops.monitor.phases import is_outdated, reported_phase, with_phase
from isles.ops.monitor.status_poller import StatusPoller
from isles.ops.monitor.stored_run import read_stored_run
from isles.ops.monitor.view import Health, RunView
from isles.ops.run_dir import Phase, RunFolder
from isles.proto.errors import IslesError, UnreachableError, UsageError, unanswered
from isles.proto.run.record import RunRecord
from isles.proto.runtime.advice import advised
from isles.proto.runtime.file_locks import is_locked

POLL_SECONDS: Final = 0.5
"""Interval between requests. With two missed heartbeats, a dead worker shows within three seconds."""
UNREACHABLE_SECONDS: Final = 3.0
"""Time without a reply after which the broker is shown as unreachable."""
SLICE_SECONDS: Final = 0.1
"""Longest wait between checks for `close`."""
CLOSE_SECONDS: Final = 10.0


class RunSource:
    """The latest view of a run. Thread-safe; use it as a context manager.

    Args:
        target: A broker, or a run folder or store. A folder is read through its broker while one runs, wherever that
            listens, and from its files otherwise.
        key: Operator key file to use instead of the folder's.
        wants_newest: Skip all but the newest few thousand evaluations, for a quick first view.

    Raises:
        UsageError: If the folder does not exist.
        ConfigError: If the address or key file is invalid.
    """

    def __init__(self, target: Path | BrokerEndpoint, key: Path | None = None, *, wants_newest: bool = False) -> None:
        self._place = str(target) if isinstance(target, Path) else target.address
        self._wants_newest = wants_newest
        self._folder = _Folder(target, key) if isinstance(target, Path) else None
        self._link = None if isinstance(target, Path) else self._connect(target)
        self.view = self._last = RunView(self._place, Health("waiting", f"Connecting to {self._place}."))
        """`_last` is the broker's or the store's own account, without the run's phase."""
        self.error: IslesError | None = None
        """Why there is no current view, if waiting is unlikely to help: a refused key or an unreadable store."""
        self._changed = threading.Condition()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="run-source", daemon=True)

    def __enter__(self) -> Self:
        try:
            self.start()
        except KeyboardInterrupt:  # the thread may be running already, and `__exit__` will not be called
            self._closed.set()
            raise
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop polling. Idempotent."""
        self._closed.set()
        if self._thread.ident is None:
            self._disconnect()
        else:
            self._thread.join(CLOSE_SECONDS)

    def read_end(self) -> None:
        """After `close`, publish the folder's last view. For its launcher, which still holds the lock."""
        assert self._folder is not None
        self._folder.poll()
        try:
            view = self._folder.read_stored()
        except IslesError:  # no broker has made a store
            view = replace(self._last, is_live=False)
        self._publish(view)

    def wait(self, after_revision: int, timeout_seconds: float) -> RunView:
        """Return the latest view once it is newer than `after_revision`, or on timeout."""
        with self._changed:
            self._changed.wait_for(lambda: self.view.revision > after_revision, timeout_seconds)
            return self.view

    def first(self, timeout_seconds: float) -> RunView:
        """Wait for the first status. Raises `error`, or UnreachableError if the broker is silent for the timeout."""
        began = time.monotonic()
        while (view := self.view).status is None:
            if self.error is not None:
                raise self.error
            link = self._link
            is_reading = self._folder is not None and not self._folder.is_running and self._thread.is_alive()
            since = max(began, link.poller.answered_at) if link else began
            if not is_reading and time.monotonic() - since >= timeout_seconds:
                if self._folder is not None and self._awaits_broker():
                    raise UnreachableError(f"The run in {self._place} is starting, and has no broker yet. Try again.")
                raise unanswered(link.endpoint.address if link else self._place, timeout_seconds)
            self.wait(view.revision, SLICE_SECONDS)
        return view

    def read_record(self, timeout_seconds: float) -> RunRecord | None:
        """Fetch the run record, which is too large for every view. Raises IslesError."""
        if (link := self._link) is None:
            return query_index(Path(self._place), run_record)
        with closing(link.endpoint.connect()) as connection:
            return connection.wait_for_welcome(timeout_seconds, address=link.endpoint.address).welcome.run_record

    def _run(self) -> None:
        try:
            while not self._closed.is_set():
                due = time.monotonic() + POLL_SECONDS
                try:
                    self._refresh(due)
                except IslesError as error:
                    self._fail(error)
                self._closed.wait(max(0.0, due - time.monotonic()))
        except BaseException:  # viewers must not keep seeing the last view as current
            self._fail(IslesError("The thread that follows the run died. See the traceback, and start again."))
            raise
        finally:
            self._disconnect()

    def _refresh(self, due: float) -> None:
        if self._folder is not None:
            self._follow(self._folder)
        if (link := self._link) is None:
            return
        link.poller.crashes = self._crashes
        while not self._closed.is_set():
            is_new = link.poller.poll(SLICE_SECONDS)
            link.poller.raise_failure(link.endpoint.address)
            if is_new and link.poller.view is not None:
                self._publish(link.poller.view)
                return
            if time.monotonic() >= due:
                break
        if (silent := time.monotonic() - link.poller.answered_at) >= UNREACHABLE_SECONDS:
            self._publish_silence(link.endpoint.address, silent)

    @property
    def _crashes(self) -> tuple[Crash, ...]:
        phase = self._folder.phase_of(self._last) if self._folder else None
        return phase.crashes if phase else ()

    def _publish_silence(self, address: str, seconds: float) -> None:
        text = f"The broker at {address} has not answered for {seconds_text(seconds)}."
        remedy = f"Check that it is running, or run {advised('doctor')}. Workers keep their work until it is back."
        silence = unreachable(text, remedy)
        health = self._last.health if self._last.health.verdict == "finished" else silence
        if self._awaits_broker():
            health = Health("waiting", f"Waiting for the broker at {address} to start.")
        if self._crashes and health.verdict != "finished":  # that of the broker says why it is silent
            health = replace(silence, findings=(*crash_findings(self._crashes), *silence.findings))
        self._publish(replace(self._last, health=health, is_live=False, eta_seconds=None))

    def _awaits_broker(self) -> bool:
        """Return whether a silent broker may simply not have started yet."""
        link, folder = self._link, self._folder
        is_new = link is None or link.poller.status_at is None
        if folder is not None and folder.is_launched:
            if folder.phase is not None and folder.phase.name == "starting":
                return self._last.unix < folder.phase.unix
            return is_new and (folder.phase is None or folder.phase.name != "running")  # it prepares the next start
        return is_new and link is not None and time.monotonic() - link.poller.answered_at < START_SECONDS

    def _follow(self, folder: _Folder) -> None:
        if not folder.poll():
            return
        endpoint = folder.endpoint() if folder.is_running else None
        if self._link is not None and self._link.endpoint != endpoint:
            self._disconnect()
        if not folder.is_running:
            self._publish(folder.read_stored(wants_newest=self._wants_newest))
        elif endpoint is not None and self._link is None:
            self._link = self._connect(endpoint)
            if self._last.status is not None and self._awaits_broker():  # replaces the end of the last start at once
                self._publish_silence(endpoint.address, 0.0)

    def _connect(self, endpoint: BrokerEndpoint) -> _Link:
        poller = StatusPoller(endpoint.dial(), self._place, every_seconds=0.0, wants_newest=self._wants_newest)
        return _Link(endpoint, poller)

    def _fail(self, error: IslesError) -> None:
        self._publish(replace(self._last, health=unreachable(str(error)), is_live=False, eta_seconds=None), error)

    def _publish(self, view: RunView, error: IslesError | None = None) -> None:
        self._last, phase = view, None
        if (folder := self._folder) is not None:
            phase = folder.phase_of(view)
            view = replace(
                view, name=RunFolder(folder.path).name_of(view.name), events=folder.log.added_to(view.events)
            )
        view = with_phase(view, phase or reported_phase(view))
        with self._changed:
            self.error, self.view = error, replace(view, revision=self.view.revision + 1)
            self._changed.notify_all()

    def _disconnect(self) -> None:
        link, self._link = self._link, None
        if link is not None:
            link.poller.close()


class _Link(NamedTuple):
    """A broker and its poller."""

    endpoint: BrokerEndpoint
    poller: StatusPoller


class _Folder:
    """Tells whether a run folder or store is in use, and where its broker listens."""

    def __init__(self, path: Path, key: Path | None) -> None:
        if path.is_file():
            raise UsageError(f"{path} is a file, not a run folder; if it came from a glob, quote the glob.")
        if not path.is_dir():
            raise UsageError(
                f"There is no folder {path}. Pass the run folder of `isles up`, or an address with --broker."
            )
        self.path = path
        self.is_running = False
        self.is_launched = False
        """Whether `isles up` holds the folder."""
        self.phase: Phase | None = None
        self.log = LauncherEvents(RunFolder(path).log("up"))
        self._key = key
        self._stamps: list[int] | None = None

    def poll(self) -> bool:
        """Update `is_running`. Return False if the run is still stopped and unchanged.

        Testing a free lock takes it for a moment, which could fail a start. So it is tested only after a file changed.
        """
        stamps, folder = [], RunFolder(self.path)
        for path in (self.path / "state.json", folder.phase, self._store / "lock", self._store / "address"):
            with suppress(OSError):
                stamps.append(path.stat().st_mtime_ns)
        if not self.is_running and stamps == self._stamps:
            return False
        self._stamps = stamps
        self.is_launched = is_locked(self.path / "lock")
        self.is_running = self.is_launched or self._has_broker()
        self.phase = folder.read_phase()  # after the lock, so that the phase of a launcher that has exited is its last
        return True

    def phase_of(self, view: RunView) -> Phase | None:
        """Return the launcher's phase, unless it no longer describes the run."""
        if self.phase is None or self.is_launched:
            return self.phase
        return None if self.phase.name == "starting" or is_outdated(self.phase, view) else self.phase

    def read_stored(self, *, wants_newest: bool = False) -> RunView:
        """Read the store, and add the launcher's crashes unless the run has gone on since."""
        crashes = self.phase.crashes if self.phase else ()
        view = read_stored_run(self.path, wants_newest=wants_newest, crashes=crashes)
        return read_stored_run(self.path, wants_newest=wants_newest) if crashes and not self.phase_of(view) else view

    def _has_broker(self) -> bool:
        """Tell a broker from a command that reads the store: only a broker writes its address after locking."""
        lock = self._store / "lock"
        with suppress(OSError):
            if (self._store / "address").stat().st_mtime_ns < lock.stat().st_mtime_ns:
                return False
        return is_locked(lock)

    def endpoint(self) -> BrokerEndpoint | None:
        """Return the running broker, or None if its address is not written yet."""
        address = RunFolder(self.path).read_state().address if is_locked(self.path / "lock") else ""
        with suppress(OSError):
            address = address or (self._store / "address").read_text(encoding="utf-8").strip()
        key = self._key or key_in(self.path) or key_in(self._store.parent)
        return BrokerEndpoint(address, key) if address else None

    @property
    def _store(self) -> Path:
        inner = RunFolder(self.path).store
        return self.path if (self.path / "address").exists() else inner
