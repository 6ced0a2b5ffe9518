"""Create missing keys and copy each to its client's folder. Repeating a delivery only propagates changes."""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from isles.ops.admin.key_dir import KeyFolder
from isles.proto.auth.key_files import KEY_FILES, client_file, read_client_key, write_client_key
from isles.proto.auth.keys import ClientKey, KeyRole
from isles.proto.errors import ConfigError
from isles.proto.runtime.private_folders import FOLDER_MODE, ignore_in_git


@dataclass(frozen=True)
class Delivery:
    """A key and its destination folder, or None to leave it in the key folder."""

    name: str
    role: KeyRole
    folder: Path | None = None
    relays: tuple[str, ...] = ()
    """Names of the relays that the client may use."""


def deliver(keys: KeyFolder, deliveries: Sequence[Delivery], now_unix: int) -> list[str]:
    """Create and copy keys, returning one line per action. Raises ConfigError or UsageError."""
    done = [f"made      {keys.path}"] if keys.make(now_unix) else []
    for one in deliveries:
        made = client_file(keys.path, one.name)
        if not keys.has_file(one.name):
            if keys.allowed().of(one.name):
                keys.revoke(one.name)  # a lost key file may have leaked
            keys.add(one.name, one.role, now_unix)
            done.append(f"allowed   {one.name} as {one.role}")
        key = read_client_key(made)
        if key.role != one.role:
            raise ConfigError(f"{made} is a key with the role {key.role}, not {one.role}: choose another name")
    for one in deliveries:  # second pass: a relay may be listed after its clients
        if one.relays:
            keys.name_relays(one.name, one.relays)
        key = read_client_key(client_file(keys.path, one.name))
        if one.folder is not None and copy_key(key, client_file(one.folder, one.name)):
            done.append(f"wrote     {client_file(one.folder, one.name)}")
    return done


def copy_key(key: ClientKey, path: Path) -> bool:
    """Write a key file unless it has this key already, and return whether it was written. Raises ConfigError."""
    _make_folder(path.parent)
    with suppress(ConfigError):
        if read_client_key(path).model_dump() == key.model_dump():
            return False
    write_client_key(path, key)
    return True


def change_owner(folders: Iterable[Path], owner: int) -> None:
    """Change the owner of folders and their entries. Raises ConfigError if that is not permitted."""
    for folder in folders:
        for path in (folder, *folder.iterdir()):
            try:
                os.chown(path, owner, -1, follow_symlinks=False)
            except OSError as error:
                raise ConfigError(
                    f"Cannot change the owner of {path} to user {owner} ({error.strerror}): run this as root, or "
                    "without --owner"
                ) from None


def _make_folder(folder: Path) -> None:
    try:
        folder.mkdir(mode=FOLDER_MODE, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"Cannot create {folder} ({error.strerror}). Check the owner of its parent folder.") from None
    ignore_in_git(folder, KEY_FILES)
