"""Keep a second machine out of a store folder where locks hold only within a machine, as with NFS `nolock`.

The folder's holder rewrites the file `lease` all the time, and deletes it at the end. Another machine that finds the
file watches it: a change shows that the holder lives, and silence that it is gone. No clocks need to agree for that.
A holder that was only frozen finds the other's name when it wakes, and exits before it writes again.
"""

import os
import secrets
import socket
import sys
import threading
import time
import weakref
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final

from isles.proto.errors import StoreError, StoreLockedError
from isles.proto.observability.printed_errors import ERROR_PREFIX

LEASE_NAME: Final = "lease"
BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
RENEW_SECONDS: Final = 1.0
"""Time between two writes of the holder."""
SILENCE_SECONDS: Final = 15.0
"""Silence after which a holder counts as gone. A start after another machine's crash, or a reboot, waits this long."""
OLD_SECONDS: Final = 120.0
"""Age of a lease that readers ignore without watching it. It allows for clocks that differ."""


@dataclass(frozen=True)
class Holder:
    """The content of a lease."""

    machine: str
    beat: str
    """Random, and new at each write. Its length is fixed, so a full disk has room for it."""
    host: str


class Lease:
    """Holds a folder against other machines until `release`. Take the folder's lock first, which covers this one."""

    def __init__(self, folder: Path) -> None:
        """Wait until another machine's lease has expired. Raises StoreLockedError if it is renewed instead."""
        self._path = folder.absolute() / LEASE_NAME
        self._machine, self._host = _machine_id(), socket.gethostname()
        self._mutex = threading.Lock()
        self._renewed_at: float | None = None
        """The time of the last write that succeeded. It is wall time, which also passes while the machine sleeps."""
        self._is_released = threading.Event()
        self._take()
        weakref.finalize(self, self._is_released.set)
        arguments = weakref.ref(self), self._is_released
        threading.Thread(target=_keep_renewing, args=arguments, name="store-lease", daemon=True).start()

    def confirm(self) -> None:
        """Exit if another machine has taken over while this process was frozen. Call it before each write."""
        if self._is_overdue():
            self.renew()

    def renew(self) -> None:
        """Show that this process lives, or exit if it has lost the folder."""
        with self._mutex:
            if self._is_released.is_set():
                return
            found = _read(self._path)
            if found is not None and found.machine != self._machine:
                self._exit(f"the machine {found.host}")
            if found is None and self._is_overdue() and self._path.parent.is_dir() and not self._path.exists():
                self._exit("another machine, which has left since,")
            with suppress(OSError):  # a store on a full disk must still work
                self._write(os.O_CREAT)

    def release(self) -> None:
        """Let another machine have the folder at once. Idempotent."""
        with self._mutex:
            if not self._is_released.is_set() and _remote_holder(self._path, self._machine) is None:
                with suppress(OSError):
                    self._path.unlink()
            self._is_released.set()

    def _take(self) -> None:
        with suppress(OSError):  # mostly FileExistsError. Of two machines that start at once, only one creates it.
            self._write(os.O_CREAT | os.O_EXCL)
            return
        if (holder := _remote_holder(self._path, self._machine)) is not None:
            text = f"Checking for {SILENCE_SECONDS:g} s whether {holder.host} still uses {self._path.parent}."
            with suppress(OSError, ValueError):
                sys.stderr.write(f"{text}\n")
            if (living := _await_renewal(self._path, holder)) is not None:
                raise _in_use(self._path, living)
        with suppress(OSError):
            self._write(os.O_CREAT | os.O_TRUNC)
        if holder is not None:  # a third machine may have waited too, and the last one to write wins
            time.sleep(RENEW_SECONDS)
            if (winner := _remote_holder(self._path, self._machine)) is not None:
                raise _in_use(self._path, winner)

    def _write(self, flags: int) -> None:
        now = time.time()
        with open(os.open(self._path, os.O_WRONLY | flags, 0o600), "w", encoding="utf-8") as file:  # NFS sends on close
            file.write(f"{self._machine} {secrets.token_hex(8)} {self._host}\n")
        self._renewed_at = now

    def _is_overdue(self) -> bool:
        return self._renewed_at is not None and abs(time.time() - self._renewed_at) > SILENCE_SECONDS / 2

    def _exit(self, taker: str) -> None:
        """End without any clean-up, in which SQLite would write its outdated log into the other's index."""
        try:
            sys.stderr.write(
                f"{ERROR_PREFIX}The store folder {self._path.parent} was taken over by {taker} while this process "
                "did not respond. Use a folder on only one machine at a time.\n"
            )
            sys.stderr.flush()
        finally:
            os._exit(StoreError.exit_code)


def remote_holder(folder: Path) -> Holder | None:
    """Return the other machine that has the folder's lease, whether or not it lives."""
    return _remote_holder(folder / LEASE_NAME, _machine_id())


def is_alive(folder: Path, holder: Holder) -> bool:
    """Return whether the holder still renews its lease. For readers: it trusts the clocks about an old lease."""
    path = folder.absolute() / LEASE_NAME
    with suppress(OSError):
        return time.time() - path.stat().st_mtime < OLD_SECONDS and _was_renewed(path, holder)
    return False


@lru_cache(maxsize=16)
def _was_renewed(path: Path, holder: Holder) -> bool:
    """Watch each beat only once, since a command opens many snapshots."""
    return _await_renewal(path, holder) is not None


def _await_renewal(path: Path, holder: Holder) -> Holder | None:
    """Return the lease as soon as it changes, or None if it is released or stays silent."""
    ends_at = time.monotonic() + SILENCE_SECONDS
    while time.monotonic() < ends_at and path.exists():
        if (found := _read(path)) not in (None, holder):
            return found
        time.sleep(RENEW_SECONDS / 4)
    return None


def _keep_renewing(reference: weakref.ref[Lease], is_released: threading.Event) -> None:
    while not is_released.wait(RENEW_SECONDS) and (lease := reference()) is not None:
        lease.renew()
        del lease


def _remote_holder(path: Path, machine: str) -> Holder | None:
    found = _read(path)
    return None if found is None or found.machine == machine else found


def _read(path: Path) -> Holder | None:
    """Open the file anew, because only that makes NFS look for changes."""
    with suppress(OSError):
        if len(fields := path.read_text(encoding="utf-8", errors="replace").split()) >= 3:
            return Holder(*fields[:3])
    return None


def _in_use(path: Path, holder: Holder) -> StoreLockedError:
    return StoreLockedError(
        f"another broker is using the store folder {path.parent}, on the machine {holder.host}: stop it, or give this "
        "one a folder of its own"
    )


def _machine_id() -> str:
    """Identify this machine's kernel. Its containers have host names of their own, but share locks and memory."""
    try:
        return BOOT_ID.read_text(encoding="ascii").strip()
    except OSError:
        return socket.gethostname()
