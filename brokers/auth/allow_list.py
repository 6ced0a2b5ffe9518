"""Load the allow-list at start-up and reload it when the file changes.

If the file is unreadable, the last valid list stays in force. The error is logged immediately and repeated until it is
fixed, because it may be delaying a revocation.
"""

from pathlib import Path
from typing import Final

from isles.brokers.base.events import KeyDenied
from isles.proto.auth.key_files import ALLOW_LIST_FILE, read_allow_list
from isles.proto.auth.keys import AllowList
from isles.proto.errors import ConfigError
from isles.proto.observability.logs import Logger

REMIND_SECONDS: Final = 60.0
"""Interval between log lines about an unreadable list, which keeps the error visible without flooding the log."""


class AllowListFile:
    """The allow-list of a key folder."""

    def __init__(self, folder: Path) -> None:
        """Read the list. Raises ConfigError if it is unusable."""
        self._folder = folder
        self._stamp = file_stamp(folder / ALLOW_LIST_FILE)
        self.allowed = read_allow_list(folder)
        """The last valid list."""
        self._error_logged_at: float | None = None
        self._former_names: dict[str, str] = {}
        self._denied: set[str] = set()

    def is_allowed(self, public: str) -> bool:
        """Return whether a public key (Z85) is in the list, and remember it if not."""
        if self.allowed.find(public) is None:
            self._denied.add(public)
            return False
        return True

    def take_denied(self) -> list[KeyDenied]:
        """Return the keys that `is_allowed` has refused since the last call."""
        denied, self._denied = self._denied, set()
        return [KeyDenied(public, self._former_names.get(public, "")) for public in sorted(denied)]

    def poll(self) -> AllowList | None:
        """Return the new list, or None if it is unchanged. Raises ConfigError if it is unreadable."""
        stamp = file_stamp(self._folder / ALLOW_LIST_FILE)
        if stamp is not None and stamp == self._stamp:
            return None
        found = read_allow_list(self._folder)
        self._stamp, self._error_logged_at = stamp, None
        return self._replace(found)

    def reload(self, logger: Logger, now: float) -> AllowList | None:
        """Poll, and log a change or a read error. `now` is in monotonic seconds."""
        try:
            allowed = self.poll()
        except ConfigError as error:
            if self.should_log_error(now):
                text = f"{str(error).rstrip('.')}. The previous allow-list stays in force until this is fixed."
                logger.error("keys.unreadable", text=text)
            return None
        if allowed is not None:
            self.log(logger)
        return allowed

    def log(self, logger: Logger) -> None:
        logger.info("keys.changed", num_keys=len(self.allowed.keys), num_names=len({key.name for key in self.allowed}))

    def should_log_error(self, now: float) -> bool:
        """Return whether to log a read error, and if so restart the interval. `now` is in monotonic seconds."""
        if self._error_logged_at is not None and now - self._error_logged_at < REMIND_SECONDS:
            return False
        self._error_logged_at = now
        return True

    def _replace(self, found: AllowList) -> AllowList | None:
        self._former_names |= {key.public: key.name for key in self.allowed}
        is_same, self.allowed = found.keys == self.allowed.keys, found
        return None if is_same else found


def file_stamp(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes with the file, or None if the file is inaccessible."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino
