"""The supervisor's side of `--hosts`: turns the links' reports into events, and follows the list of hosts."""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from isles.ops.admin.key_dir import KeyFolder
from isles.ops.follow.live import HostView, ProgressView
from isles.ops.format import counted, seconds_text
from isles.ops.hosts.errors import SetupError
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.link import CONNECTING, Connected, HostLink, LinkFailed
from isles.ops.hosts.logins import Logins
from isles.ops.hosts.logs import REMOVED_SUFFIX, LogSink, cursor_file
from isles.ops.launcher.host_plans import HostPlanner
from isles.ops.launcher.host_settings import hosts_of
from isles.ops.launcher.restart_policy import Active, Busy, Event, HostChanged
from isles.ops.processes.child import Child
from isles.proto.errors import UnreachableError, UsageError
from isles.proto.observability.logs import Logger
from isles.proto.transport.address import Address

LIST_SECONDS: Final = 1.0
"""Interval between reads of `--hosts @FILE`. A change counts once two reads agree, as an editor may be writing."""
QUIT_SECONDS: Final = 10.0
"""Time for all agents to confirm that they exit."""
LOST: Final = "it ended while the host was out of reach"


class RemoteWorker:
    """One start of a host's worker, behind the interface of `ChildProcess`."""

    def __init__(self, link: HostLink) -> None:
        self._link = link
        link.start_worker()

    @property
    def pids(self) -> list[int]:
        """None, because its processes are on another machine."""
        return []

    @property
    def is_lost(self) -> bool:
        """Whether it has ended without an exit code, as in a reboot."""
        return self._link.worker_exit() == (True, None)

    def poll(self) -> int | None:
        has_ended, code = self._link.worker_exit()
        if not has_ended:
            return None
        return UnreachableError.exit_code if code is None else code

    def terminate(self) -> None:
        self._link.signal_worker("terminate")

    def kill(self) -> None:
        self._link.signal_worker("kill")

    def wait(self, timeout_seconds: float) -> None:
        """Return at once. `RemoteWorkers.close` waits for all hosts together."""

    def close(self) -> None:
        return


@dataclass
class _RemoteHost:
    link: HostLink
    is_removed: bool = False
    has_setup_failed: bool = False
    step: str = ""


class RemoteWorkers:
    """All hosts of one start. No method but `close` blocks."""

    def __init__(self, planner: HostPlanner, logins: Logins, view: ProgressView, logger: Logger) -> None:
        self._planner, self._logins, self._view, self._logger = planner, logins, view, logger
        self._keys = KeyFolder(planner.folder.keys)
        self._entries: dict[str, _RemoteHost] = {}
        self._leaving: list[HostLink] = []
        self._wanted = self._last_read = hosts_of(planner.up)
        self._read_at = 0.0
        self._list_error = ""
        for path in sorted(cursor_file(planner.folder, "").parent.glob("*.json")):
            if path.stem not in self._wanted:  # removed while the run was stopped
                view.note(view.started_at, self._revoke(path.stem))

    def start(self, name: str) -> RemoteWorker:
        return RemoteWorker(self._entries[name].link)

    def poll(self, children: Mapping[str, Child], now: float, *, is_ending: bool) -> list[Event]:
        """Return what has happened on the hosts since the last call."""
        if not is_ending and self._planner.up.hosts.startswith("@") and now - self._read_at >= LIST_SECONDS:
            self._read_list(now)
        events: list[Event] = []
        for name, entry in list(self._entries.items()):
            if entry.is_removed and not children[name].is_running:
                self._release(name, now)
                continue
            events += self._news(name, entry, now)
            if not entry.is_removed and self._wanted.get(name) != entry.link.host:
                entry.is_removed = True
                events.append(HostChanged(name, "removed"))
        for name, host in self._wanted.items():
            if name not in self._entries and not is_ending:
                events += self._add(host, now)
        self._leaving = [link for link in self._leaving if not link.join(0)]
        return events

    def warnings(self, children: Mapping[str, Child], reason: str) -> list[str]:
        """Describe the hosts that could not be stopped or used, unless the `reason` for the run's end does."""
        texts, timeout = [], seconds_text(self._planner.broker_timeout_seconds)
        for name, host in self._view.hosts.items():
            if host.error and children[name].is_running:
                texts.append(f"{name} could not be stopped, and will exit within {timeout}. {host.error}")
            elif host.error and f"{name}: {host.error}" not in reason:
                texts.append(f"{name} could not be used. {host.error}")
        return texts

    def close(self) -> None:
        """End all agents that can be reached, and all ssh processes."""
        links = [*self._leaving, *(entry.link for entry in self._entries.values())]
        for link in links:
            link.quit()
        for _ in range(2):
            deadline = time.monotonic() + QUIT_SECONDS
            for link in links:
                if not link.join(max(0.0, deadline - time.monotonic())):
                    link.abort()

    def _read_list(self, now: float) -> None:
        self._read_at = now
        try:
            hosts = hosts_of(self._planner.up)
        except UsageError as error:
            self._note_list_error(now, f"the hosts stay as they are: {error}")
            return
        if hosts == self._last_read:
            self._wanted = hosts
        self._last_read, self._list_error = hosts, ""

    def _note_list_error(self, now: float, text: str) -> None:
        if text != self._list_error:
            self._list_error = text
            self._view.note(now, text)

    def _add(self, host: Host, now: float) -> list[Event]:
        planner, name = self._planner, host.worker
        try:
            logs = LogSink(planner.folder, host)
            if not self._keys.has_file(name):
                self._revoke_keys(name)  # a lost key file may have leaked
                self._keys.add(name, "worker", int(time.time()))
            plan = planner.plan(host)
        except (OSError, UsageError) as error:
            self._note_list_error(now, f"cannot add {name}: {error}")
            return []
        first, broker = self._logins.outcomes.pop(host, None), Address.parse(planner.state.address)
        self._entries[name] = _RemoteHost(HostLink(host, plan, planner.up.ssh_config, broker, logs, first))
        self._view.hosts[name] = HostView()
        self._view.regions = {**self._view.regions, name: host.region}
        return [HostChanged(name, "added")]

    def _release(self, name: str, now: float) -> None:
        link = self._entries.pop(name).link
        link.quit()
        self._leaving.append(link)
        del self._view.hosts[name]
        self._view.note(now, self._revoke(name))

    def _revoke(self, name: str) -> str:
        try:
            self._revoke_keys(name)
            path = cursor_file(self._planner.folder, name)
            path.replace(path.with_suffix(REMOVED_SUFFIX))
        except (OSError, UsageError) as error:
            self._view.failures.append(text := f"The key of {name} may still be valid: {error}")
            return text
        self._logger.info("host.removed", child=name)
        return f"{name} was removed, and its key revoked"

    def _revoke_keys(self, name: str) -> None:
        if self._keys.allowed().of(name):
            self._keys.revoke(name)

    def _news(self, name: str, entry: _RemoteHost, now: float) -> list[Event]:
        link, shown = entry.link, self._view.hosts[name]
        shown.activity = link.activity
        events: list[Event] = []
        if shown.activity not in ("", CONNECTING):
            if not (entry.has_setup_failed or link.is_set_up):  # repeated attempts must not hold off the stall timeout
                events.append(HostChanged(name, "preparing"))
            if (step := shown.activity.partition(":")[0]) != entry.step:
                entry.step = step
                self._logger.info("host.progressed", child=name, text=step)
        while link.changes:
            change = link.changes.popleft()
            if isinstance(change, Connected):
                events.append(self._connected(name, change, now))
            else:
                events.append(self._failed(name, change, now))
            entry.has_setup_failed = isinstance(change, LinkFailed) and isinstance(change.error, SetupError)
        if link.busy:
            events.append(Busy(name, link.busy.pop()))
        if link.active and link.active.pop():
            events.append(Active(name))
        return events

    def _connected(self, name: str, change: Connected, now: float) -> Event:
        self._view.hosts[name].error = ""
        fields = {"ranks": change.num_ranks, "is_adopted": change.has_worker, "folder": change.folder}
        self._logger.info("host.connected", child=name, **fields)
        ranks = f", with {counted(change.num_ranks, 'rank')}" if change.num_ranks > 1 else ""
        state = "connected, and its worker is still running" if change.has_worker else f"ready{ranks}"
        self._view.note(now, f"{name} is {state}")
        if change.folder and not change.has_worker:
            self._view.note(now, f"{name} keeps the script's files in {change.folder}")
        return HostChanged(name, "connected")

    def _failed(self, name: str, change: LinkFailed, now: float) -> Event:
        shown, text = self._view.hosts[name], str(change.error)
        if text != shown.error:
            self._logger.warning("host.failed", child=name, text=text, retry_seconds=change.retry_seconds)
        shown.error, shown.retry_at = text, now + change.retry_seconds
        return HostChanged(name, "unusable" if isinstance(change.error, SetupError) else "unreachable", text)
