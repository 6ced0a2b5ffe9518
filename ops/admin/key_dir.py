"""Key folder management: create, rotate and revoke keys.

An interrupted change always leaves working files. The allow-list is written before the key that relies on it, and the
clients' lists of broker keys before the broker's own key.

With a shared index, a change goes to the index first, and the folder is updated from the index if it is writable.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from isles.brokers.auth.key_state import KeyState, deleted_keys, read_key_state, write_key_state
from isles.proto.auth.key_files import (
    ALLOW_LIST_FILE,
    BROKER_FILE,
    KEY_FILES,
    client_file,
    generate_pair,
    read_allow_list,
    read_broker_key,
    read_client_key,
    write_allow_list,
    write_broker_key,
    write_client_key,
)
from isles.proto.auth.keys import (
    BROKER_KEYS_MAX,
    RELAY_KEYS_MAX,
    AllowedKey,
    AllowList,
    BrokerKey,
    ClientKey,
    KeyPair,
    KeyRole,
    relay_name_of,
)
from isles.proto.auth.secret_files import locate_secret, remove_secret
from isles.proto.errors import ConfigError, UsageError
from isles.proto.runtime.advice import advised
from isles.proto.runtime.file_locks import open_folder, wait_for_lock
from isles.proto.runtime.private_folders import FOLDER_MODE, ignore_in_git
lazy from isles.brokers.auth.shared_keys import merge_into_index
lazy from isles.brokers.store.index import ALLOW_LIST
lazy from isles.brokers.store.shared import SharedStore
lazy from isles.brokers.store.urls import IndexUrl

KEYS_PER_NAME_MAX: Final = 4
"""Maximum valid keys per name: two during a rotation, plus headroom for an unfinished one."""


@dataclass(frozen=True)
class BrokerRotation:
    """Effect of a broker key rotation on the client files."""

    public: str
    rewritten: tuple[Path, ...]
    elsewhere: tuple[str, ...]
    """Allow-listed names whose key file is not in this folder."""


class KeyFolder:
    """One key folder. Every method raises ConfigError for files that are damaged or cannot be written."""

    def __init__(self, folder: Path, index: str | None = None) -> None:
        """Refer to a folder. `index` is the URL of the run's shared index, if it has one."""
        self.path = folder
        self._index = index

    @property
    def exists(self) -> bool:
        """Whether the folder contains a broker key."""
        return (self.path / BROKER_FILE).exists()

    def allowed(self) -> AllowList:
        """Read the allow-list. Raises UsageError if the key folder does not exist."""
        if self._index:
            with self._changing():
                return self._update()
        self._require()
        return read_allow_list(self.path)

    def broker_public(self) -> str:
        """Return the broker's public key in Z85."""
        self._require()
        return read_broker_key(self.path).public

    def has_file(self, name: str) -> bool:
        return locate_secret(client_file(self.path, name)).exists()

    # ---------------------------------------------------------------------------------------------------------- changes

    def make(self, now_unix: int) -> bool:
        """Create the folder, an empty allow-list and the broker's key pair if missing. Return whether they are new."""
        with self._locked():
            return self._make(now_unix)

    def clear_if_lost(self) -> bool:
        """Delete all keys if the broker's was kept on another disk and is gone. Return whether it was."""
        broker = self.path / BROKER_FILE
        if not self.exists or locate_secret(broker).exists():
            return False
        with self._locked():
            for path in (*(path for path in self.path.glob(KEY_FILES) if path != broker), self.path / ALLOW_LIST_FILE):
                remove_secret(path)
            broker.unlink()
        return True

    def add(self, name: str, role: KeyRole, now_unix: int, *, relays: Sequence[str] = ()) -> Path:
        """Create and allow-list a key for a new name, and return its file, which trusts `relays`.

        Creates the folder on first use. Raises UsageError if the name already has a key or a relay has none.
        """
        path = client_file(self.path, name)
        with self._locked():
            self._make(now_unix)
            allowed = self._update()
            if allowed.of(name):
                raise UsageError(
                    f"{name} already has a key in {self.path}. Replace it with {advised('keys', 'rotate', name)}, or "
                    "choose another name."
                )
            return self._add(allowed, path, name, role, now_unix, _keys_of_relays(allowed, relays))

    def issue(self, name: str, role: KeyRole, now_unix: int, relays: Sequence[str] = ()) -> ClientKey:
        """Create and allow-list a key that trusts `relays`, without writing a key file.

        Earlier keys of `name` stay valid. Raises UsageError if it has another role or too many keys.
        """
        path = client_file(self.path, name)
        with self._changing():
            allowed = self._update()
            return self._issue(allowed, path, name, role, now_unix, _keys_of_relays(allowed, relays))

    def issue_region(self, name: str, now_unix: int) -> ClientKey:
        """Issue a worker key like `issue`, together with the key of a relay for it."""
        relay_name = relay_name_of(name)
        paths = client_file(self.path, name), client_file(self.path, relay_name)
        with self._changing():
            key = self._issue(self._update(), paths[0], name, "worker", now_unix, ())
            relay = self._issue(self._update(), paths[1], relay_name, "relay", now_unix, ())
        pair = KeyPair(public=relay.public, secret=relay.secret)
        return key.model_copy(update={"relays": (relay.public,), "relay_key": pair})

    def name_relays(self, name: str, relays: Sequence[str]) -> bool:
        """Make the key file of `name` trust exactly `relays`, and return whether it changed.

        Raises UsageError if a relay has no key.
        """
        path = client_file(self.path, name)
        with self._changing():
            wanted = _keys_of_relays(self._update(), relays)
            key = read_client_key(path)
            if key.relays == wanted:
                return False
            write_client_key(path, key.model_copy(update={"relays": wanted}))
            return True

    def rotate(self, name: str, now_unix: int) -> Path:
        """Add a key for `name` and rewrite its file. The previous key stays valid until `retire`.

        If `name` is a relay, the client files in this folder that trust it also get the new key.
        """
        path = client_file(self.path, name)
        with self._changing():
            allowed = self._update()
            keys = self._keys_of(allowed, name)
            return self._add(allowed, path, name, keys[0].role, now_unix)

    def revoke(self, name: str) -> int:
        """Revoke all keys of `name` and of its invite's relay, delete its file and return the number revoked."""
        path = client_file(self.path, name)
        with self._changing():
            allowed = self._update()
            keys = self._keys_of(allowed, name) + self._invited_relay(allowed, name)
            self._update(revoked=[key.public for key in keys])
            if not self._is_index_only:
                remove_secret(path)
            if keys[0].role == "relay":
                self._follow_relays(allowed)
            return len(keys)

    def retire(self, name: str) -> int:
        """Revoke all but the newest key of `name` and of its invite's relay, and return the number revoked."""
        client_file(self.path, name)
        with self._changing():
            allowed = self._update()
            old = self._keys_of(allowed, name)[:-1] + self._invited_relay(allowed, name)[:-1]
            if old:
                self._update(revoked=[key.public for key in old])
                if old[0].role == "relay":
                    self._follow_relays(allowed)
            return len(old)

    def files_with_relay(self, name: str) -> tuple[Path, ...]:
        """Return the client files in this folder that trust a key of the relay `name`."""
        publics = {key.public for key in self.allowed().of(name)}
        return tuple(path for path, key in self._client_files().items() if publics & set(key.relays))

    def rotate_broker(self, now_unix: int) -> BrokerRotation:
        """Generate a key pair for the broker's next start and add it to the client files in this folder."""
        with self._changing():
            self._update()  # an unusable index must fail before any file changes
            present = read_broker_key(self.path)
            pair = generate_pair()
            files = self._client_files()
            for path, key in files.items():
                known = [*(public for public in key.broker if public != present.public), present.public, pair.public]
                write_client_key(path, key.model_copy(update={"broker": tuple(known[-BROKER_KEYS_MAX:])}))
            write_broker_key(self.path, BrokerKey(public=pair.public, secret=pair.secret, made_unix=now_unix))
            self._update(revoked=[present.public])  # lets the new key replace it in a shared index
            return BrokerRotation(pair.public, tuple(files), self._elsewhere(files))

    def retire_broker(self) -> BrokerRotation:
        """Remove all but the current broker key from the client files in this folder."""
        with self._changing():
            present = read_broker_key(self.path)
            files = {path: key for path, key in self._client_files().items() if key.broker != (present.public,)}
            for path, key in files.items():
                write_client_key(path, key.model_copy(update={"broker": (present.public,)}))
            return BrokerRotation(present.public, tuple(files), self._elsewhere(self._client_files()))

    # ---------------------------------------------------------------------------------------------------------- helpers

    @property
    def _is_index_only(self) -> bool:
        return bool(self._index) and not os.access(self.path, os.W_OK)

    def _update(self, added: Sequence[AllowedKey] = (), revoked: Sequence[str] = ()) -> AllowList:
        """Apply any changes wherever the allow-list lives, and return the list."""
        before = read_key_state(self.path)
        state = before.merged(KeyState(allowed=AllowList(keys=tuple(added)), revoked=tuple(revoked)))
        if self._index:
            state = self._merge_into(self._index, state)
        if not self._is_index_only:
            write_key_state(self.path, state, before)
        state.check_includes(added)
        return state.allowed

    def _merge_into(self, index: str, state: KeyState) -> KeyState:
        url, public = IndexUrl.parse(index), self.broker_public()
        with closing(SharedStore(url)) as shared:
            stored = KeyState.unpack(shared.value(ALLOW_LIST))
            if stored.broker is None:
                raise UsageError(
                    f"{url} has no allow-list. Check the URL. Until a broker with keys has started there, leave out "
                    "--index and its variable."
                )
            if not stored.belongs_to(public, state):
                raise stored.mismatch(self.path, public)
            return merge_into_index(shared, state.merged(KeyState(revoked=deleted_keys(self.path, stored))))

    def _make(self, now_unix: int) -> bool:
        if self.exists:
            return False
        if (self.path / ALLOW_LIST_FILE).exists():
            if read_allow_list(self.path).keys:
                raise ConfigError(
                    f"{self.path} has an {ALLOW_LIST_FILE} but no {BROKER_FILE}. Restore the broker's key, or start "
                    "with an empty folder."
                )
        else:
            write_allow_list(self.path, AllowList())
        pair = generate_pair()
        write_broker_key(self.path, BrokerKey(public=pair.public, secret=pair.secret, made_unix=now_unix))
        return True

    def _add(
        self,
        allowed: AllowList,
        path: Path,
        name: str,
        role: KeyRole,
        now_unix: int,
        relays: tuple[str, ...] = (),
    ) -> Path:
        if self._is_index_only:
            raise ConfigError(f"{path} cannot be written: the folder is read-only. Use a copy, or `isles invite`.")
        write_client_key(path, self._issue(allowed, path, name, role, now_unix, relays))
        return path

    def _issue(
        self, allowed: AllowList, path: Path, name: str, role: KeyRole, now_unix: int, relays: tuple[str, ...]
    ) -> ClientKey:
        if (num_keys := len(allowed.of(name))) >= KEYS_PER_NAME_MAX:
            raise UsageError(
                f"{name} already has {num_keys} keys. Revoke the older ones with "
                f"{advised('keys', 'revoke', name, '--old')} first."
            )
        pair = generate_pair()
        broker: tuple[str, ...] = (read_broker_key(self.path).public,)
        with suppress(ConfigError):  # nothing is carried over from an unreadable file
            before = read_client_key(path)
            # During a broker key rotation, a client must trust both keys.
            broker = tuple(dict.fromkeys((*before.broker, *broker)))[-BROKER_KEYS_MAX:]
            relays = relays or before.relays
        entry = AllowedKey(name=name, role=role, public=pair.public, made_unix=now_unix)
        self._update(added=allowed.with_key(entry).keys)
        if role == "relay":
            self._follow_relays(allowed)
        return ClientKey(
            name=name,
            role=role,
            public=pair.public,
            secret=pair.secret,
            broker=broker,
            relays=relays,
            made_unix=now_unix,
        )

    def _follow_relays(self, before: AllowList) -> None:
        """Update the client files with their relays' current keys. `before` is the previous allow-list."""
        if self._is_index_only:
            return
        present = read_allow_list(self.path)
        for path, key in self._client_files().items():
            found = (before.find(public) for public in key.relays)
            names = dict.fromkeys(relay.name for relay in found if relay is not None)
            relays = tuple(one.public for name in names for one in present.of(name))[:RELAY_KEYS_MAX]
            if relays != key.relays:
                write_client_key(path, key.model_copy(update={"relays": relays}))

    def _client_files(self) -> dict[Path, ClientKey]:
        paths = sorted(path for path in self.path.glob(KEY_FILES) if path.name != BROKER_FILE)
        return {path: read_client_key(path) for path in paths}

    def _elsewhere(self, files: dict[Path, ClientKey]) -> tuple[str, ...]:
        here = {path.stem for path in files}
        return tuple(sorted({key.name for key in read_allow_list(self.path).keys} - here))

    def _keys_of(self, allowed: AllowList, name: str) -> tuple[AllowedKey, ...]:
        keys = allowed.of(name)
        if not keys:
            known = ", ".join(sorted({key.name for key in allowed.keys})[:10]) or "none"
            raise UsageError(f"{name} has no key in {self.path}. Known names: {known}.")
        return keys

    def _invited_relay(self, allowed: AllowList, name: str) -> tuple[AllowedKey, ...]:
        """Return the keys that `issue_region` added for `name`. Unlike those of other relays, they have no file."""
        return tuple(
            key for key in allowed.of(relay_name_of(name)) if key.role == "relay" and not self.has_file(key.name)
        )

    def _require(self) -> None:
        if not self.exists:
            raise UsageError(
                f"There is no key folder at {self.path}. Create one with "
                f"{advised('keys', 'new', 'NAME', '--role', 'ROLE')}, or choose another with --keys."
            )

    @contextmanager
    def _changing(self) -> Iterator[None]:
        self._require()
        with self._locked():
            yield

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the folder, because concurrent updates of the allow-list would lose entries."""
        with ExitStack() as stack:
            try:
                self.path.mkdir(mode=FOLDER_MODE, parents=True, exist_ok=True)
                wait_for_lock(stack.enter_context(open_folder(self.path)))
                ignore_in_git(self.path, KEY_FILES)
            except OSError as error:
                raise ConfigError(f"{self.path} cannot be a key folder ({error.strerror}). Choose another.") from None
            yield


def _keys_of_relays(allowed: AllowList, names: Sequence[str]) -> tuple[str, ...]:
    """Return the relays' public keys. Raises UsageError for an unknown relay or too many keys."""
    publics: list[str] = []
    for name in names:
        keys = allowed.of(name)
        if not keys or keys[0].role != "relay":
            raise UsageError(
                f"{name} has no relay key. Create one with {advised('keys', 'new', name, '--role', 'relay')}."
            )
        publics += [key.public for key in keys if key.public not in publics]
    if len(publics) > RELAY_KEYS_MAX:
        raise UsageError(
            f"{', '.join(names)} have {len(publics)} keys, but a key file lists at most {RELAY_KEYS_MAX}. Use fewer "
            "relays or revoke their old keys."
        )
    return tuple(publics)
