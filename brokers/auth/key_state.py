"""The allowed and revoked keys of a run with several brokers, in the shared index and in key folders.

Copies are merged by union, and a revoked key stays revoked. A stale folder can therefore neither
bring back a revoked key nor remove an added one. A key that is deleted from a folder's list counts as revoked
if the marks in the list's last line show that this copy once had it.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Final, Self

from pydantic import ValidationError

from isles.proto.auth.key_files import (
    PUBLIC_MODE,
    listed_mark,
    read_allow_list,
    read_marked_allow_list,
    write_allow_list,
)
from isles.proto.auth.keys import ALLOWED_MAX, AllowedKey, AllowList, Part, Z85Key, is_key
from isles.proto.errors import ConfigError, StoreError
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.text_files import decode_text

REVOKED_FILE: Final = "revoked.txt"


class KeyState(Part):
    """Public keys only."""

    broker: Z85Key | None = None
    """The key with which every broker of the run must start."""
    allowed: AllowList = AllowList()
    revoked: tuple[Z85Key, ...] = ()

    @classmethod
    def unpack(cls, data: bytes | None) -> Self:
        """Parse the value in the index. None gives the empty state. Raises StoreError if it is damaged."""
        try:
            return cls() if data is None else cls.model_validate_json(data)
        except ValidationError as error:
            raise StoreError(
                f"The allow-list in the index is damaged ({error.errors()[0]['msg']}). Restore the store from a copy."
            ) from error

    def pack(self) -> bytes:
        return self.model_dump_json().encode()

    def merged(self, other: KeyState) -> KeyState:
        """Add the keys and revocations of `other`, except keys that do not fit: see `left_out`."""
        revoked = {*self.revoked, *other.revoked}
        keys: dict[str, AllowedKey] = {}
        roles: dict[str, str] = {}
        for key in (*self.allowed, *other.allowed):
            is_new = key.public not in revoked and key.public not in keys
            if is_new and len(keys) < ALLOWED_MAX and roles.setdefault(key.name, key.role) == key.role:
                keys[key.public] = key
        allowed = AllowList(keys=tuple(keys.values()))
        return KeyState(broker=self.broker, allowed=allowed, revoked=tuple(sorted(revoked)))

    def left_out(self, keys: Iterable[AllowedKey]) -> list[str]:
        """Return the names of the keys that are neither allowed nor revoked here."""
        known = {*self.revoked, *(key.public for key in self.allowed)}
        return sorted({key.name for key in keys if key.public not in known})

    def check_includes(self, keys: Iterable[AllowedKey]) -> None:
        """Raise ConfigError if a merge left out one of `keys`."""
        if names := self.left_out(keys):
            raise ConfigError(
                f"The key of {names[0]} cannot join the shared allow-list: that name has another role there, or the "
                f"list has {ALLOWED_MAX} keys. Revoke the key in its folder, and choose another name."
            )

    def belongs_to(self, public: str, folder: KeyState) -> bool:
        """Return whether a folder's broker key `public` is this run's, or one from before or after a rotation."""
        return self.broker in (public, *folder.revoked) or public in self.revoked

    def mismatch(self, folder: Path | None, public: str | None) -> ConfigError:
        """Build the error for a key folder, or the lack of one, that does not belong to this run."""
        found = "this broker has no --keys" if folder is None else f"{folder} has {public}"
        return ConfigError(
            f"Broker key mismatch: the run in this index uses the public key {self.broker} but {found}. Give every "
            "broker a copy of the same key folder, or use another schema for another run."
        )


def read_key_state(folder: Path) -> KeyState:
    """Read the allow-list and the revocations of a key folder. Raises ConfigError."""
    allowed = read_allow_list(folder)  # first, because it is written last
    path = folder / REVOKED_FILE
    try:
        lines = [line.strip() for line in decode_text(path.read_bytes(), path).splitlines()]
    except FileNotFoundError:
        lines = []
    except OSError as error:
        raise ConfigError(f"{path} cannot be read ({error.strerror}). Check its owner.") from None
    for number, line in enumerate(lines, 1):
        if line and not line.startswith("# ") and not is_key(line):
            raise ConfigError(f"Line {number} of {path} is not a public key. Correct it, or restore the file.")
    return KeyState(allowed=allowed, revoked=tuple(sorted(set(filter(is_key, lines)))))


def deleted_keys(folder: Path, shared: KeyState) -> tuple[str, ...]:
    """Return the keys of `shared` that a folder's list once had, and has no longer. Raises ConfigError."""
    listed, marks = read_marked_allow_list(folder)
    missing = (key.public for key in shared.allowed if not listed.find(key.public))
    return tuple(public for public in missing if listed_mark(public) in (marks or ()))


def write_key_state(folder: Path, state: KeyState, before: KeyState) -> None:
    """Write the files in which `state` differs from `before`. Hold the folder's lock. Raises ConfigError."""
    if state.revoked != before.revoked:
        path = folder / REVOKED_FILE
        lines = ["# Public keys that were revoked or replaced. Written by `isles keys`.", *state.revoked]
        try:
            atomic_write(path, "\n".join(lines) + "\n", mode=PUBLIC_MODE)
        except OSError as error:
            raise ConfigError(f"{path} cannot be written ({error.strerror}). Check the folder and its owner.") from None
    if state.allowed.keys != before.allowed.keys:
        write_allow_list(folder, state.allowed)
