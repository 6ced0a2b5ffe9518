"""Keep a broker's key folder and the allow-list in the shared index in step. Standbys do this too."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from isles.brokers.auth.allow_list import AllowListFile, file_stamp
from isles.brokers.auth.key_state import REVOKED_FILE, KeyState, deleted_keys, read_key_state, write_key_state
from isles.brokers.store.index import ALLOW_LIST, Index
from isles.proto.auth.key_files import ALLOW_LIST_FILE, read_listed_marks, write_allow_list
from isles.proto.auth.keys import AllowedKey, AllowList
from isles.proto.errors import ConfigError
from isles.proto.observability.logs import Logger
from isles.proto.runtime.advice import advised
from isles.proto.runtime.file_locks import open_folder, try_lock

WATCHED_FILES: Final = (ALLOW_LIST_FILE, REVOKED_FILE)


class SharedValues(Protocol):
    """Values in the shared index that need no lease."""

    def value(self, key: str) -> bytes | None: ...
    def update_value(self, key: str, change: Callable[[bytes | None], bytes]) -> bytes: ...


def merge_into_index(shared: SharedValues, state: KeyState) -> KeyState:
    """Add keys and revocations to the index atomically, and return the result."""
    return KeyState.unpack(shared.update_value(ALLOW_LIST, lambda data: KeyState.unpack(data).merged(state).pack()))


def check_has_no_keys(shared: SharedValues) -> None:
    """Raise ConfigError if the run uses keys, which a broker without them would ignore."""
    if (data := shared.value(ALLOW_LIST)) is not None:
        raise KeyState.unpack(data).mismatch(None, None)


class SharedAllowList(AllowListFile):
    """The allow-list in the shared index, to which a key folder contributes. Store errors propagate."""

    def __init__(self, folder: Path, public: str, shared: SharedValues, logger: Logger) -> None:
        """Record or check the broker key `public`, and merge the folder. Raises ConfigError on a mismatch."""
        super().__init__(folder)
        self._shared = shared
        self._logger = logger
        self._local = read_key_state(folder)
        self._merged_for: object = None
        """The index value and file stamps at the last merge."""

        def join(data: bytes | None) -> bytes:
            state = KeyState.unpack(data).merged(self._local)
            state = state.merged(KeyState(revoked=deleted_keys(folder, state)))
            is_successor = state.broker in self._local.revoked and public not in state.revoked
            if state.broker not in (None, public) and not is_successor:
                raise state.mismatch(folder, public)
            return state.model_copy(update={"broker": public}).pack()

        self._state = KeyState.unpack(shared.update_value(ALLOW_LIST, join))
        self.allowed = self._state.allowed
        if read_listed_marks(folder) is None:
            self._report_kept(self.allowed)

    def poll(self) -> AllowList | None:
        """Return the new list, or None. Raises ConfigError for an unusable folder, but applies the index first."""
        data = self._shared.value(ALLOW_LIST)
        inputs = data, [file_stamp(self._folder / name) for name in WATCHED_FILES]
        if inputs == self._merged_for:
            return None
        self._state = KeyState.unpack(data)
        try:
            self._merge_folder()
            self._merged_for, self._error_logged_at = inputs, None
        except ConfigError:
            if self._state.allowed.keys == self.allowed.keys:
                raise
        return self._replace(self._state.allowed)

    def _merge_folder(self) -> None:
        before, self._local = self._local, read_key_state(self._folder)
        changes = self._local.merged(KeyState(revoked=deleted_keys(self._folder, self._state)))
        if self._state.merged(changes).pack() != self._state.pack():
            self._state = merge_into_index(self._shared, changes)
        self._report_kept(key for key in before.allowed if self._state.allowed.find(key.public))
        self._state.check_includes(self._local.allowed)
        with suppress(OSError, ConfigError):  # the folder may be read-only
            self._write_back()

    def _report_kept(self, keys: Iterable[AllowedKey]) -> None:
        """Warn about those of the allowed `keys` that the folder lacks. The user may have meant to revoke them."""
        if names := self._local.left_out(keys):
            text = (
                f"{self._folder / ALLOW_LIST_FILE} lacks {', '.join(names)}, which the broker still accepts. The file "
                "is an old or partial copy, or has lost the comment in its last line, so nothing was revoked. "
                "To withdraw a key, use " + advised("keys", "revoke") + "."
            )
            self._logger.warning("keys.kept", text=text)

    def _write_back(self) -> None:
        """Update the folder, so that `isles keys` on this machine knows the keys that were added on another."""
        with open_folder(self._folder) as folder:
            if try_lock(folder) and read_key_state(self._folder).pack() == self._local.pack():
                write_key_state(self._folder, self._state, self._local)
                if read_listed_marks(self._folder) is None:
                    write_allow_list(self._folder, self._state.allowed)


def embedded_allow_list(folder: Path, public: str, index: Index, logger: Logger) -> AllowListFile:
    """Return the folder's list or, in a copy of a shared store with the same broker key, continue that store's."""
    data = index.value(ALLOW_LIST)
    if data is None or not KeyState.unpack(data).belongs_to(public, read_key_state(folder)):
        return AllowListFile(folder)
    return SharedAllowList(folder, public, _EmbeddedValues(index), logger)


class _EmbeddedValues:
    def __init__(self, index: Index) -> None:
        self._index = index

    def value(self, key: str) -> bytes | None:
        return self._index.value(key)

    def update_value(self, key: str, change: Callable[[bytes | None], bytes]) -> bytes:
        data = change(self.value(key))
        with self._index.transaction():
            self._index.put_value(key, data)
        return data
