"""`isles keys deliver`: create missing keys and copy each to its client's folder.

Meant for Compose and other declarative deployments. Repeating the call only propagates changes in the key folder.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from isles.ops.admin.key_dir import FOLDER_MODE, KeyFolder
from isles.ops.cli.options import Number
from isles.proto.auth.key_files import client_file, read_client_key, write_client_key
from isles.proto.auth.keys import KEY_ROLES, RELAYED_ROLES, ClientKey, KeyRole
from isles.proto.errors import ConfigError

UID_MAX: Final = 2**32 - 2
"""Largest Linux user ID; the next value is reserved."""
TEXT: Final = """Create missing keys and copy each to its client's folder.

Each NAME=ROLE:DIR gives a key and its destination. Without :DIR, the key stays in the key folder. Existing keys are
kept, so it is safe to run before every start. NAME=ROLE@RELAY:DIR lets the client use RELAY, another NAME with the role
relay. Repeat @RELAY for several.
"""
SHORT_TEXT: Final = "Create missing keys and copy each to its client."


@dataclass(frozen=True)
class Delivery:
    """A key and its destination folder, or None to leave it in the key folder."""

    name: str
    role: KeyRole
    folder: Path | None = None
    relays: tuple[str, ...] = ()
    """Names of the relays that the client may use."""


class DeliveryType(click.ParamType[Delivery]):
    """NAME=ROLE or NAME=ROLE:DIR, with @RELAY after the role."""

    name = "delivery"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> Delivery:
        name, _, rest = value.partition("=")
        role_and_relays, _, folder = rest.partition(":")
        role, *relays = role_and_relays.split("@")
        known = next((one for one in KEY_ROLES if one == role), None)
        if known is None:
            self.fail(f"{value!r}: write NAME=ROLE or NAME=ROLE:DIR, with a role of {', '.join(KEY_ROLES)}", param, ctx)
        if relays and known not in RELAYED_ROLES:
            text = (
                f"{value!r}: @RELAY is for {' and '.join(RELAYED_ROLES)}. The role {role} connects directly to "
                "the broker"
            )
            self.fail(text, param, ctx)
        return Delivery(name, known, Path(folder) if folder else None, tuple(relays))


def build(folder_option: click.Option) -> click.Command:
    owner = click.Option(
        ["--owner"],
        type=Number(0, UID_MAX),
        default=None,
        metavar="UID",
        help="Make this user the owner of all files and folders. Requires root.",
    )
    deliveries = click.Argument(
        ["deliveries"], nargs=-1, required=True, type=DeliveryType(), metavar="NAME=ROLE:DIR..."
    )
    return click.Command(
        "deliver", callback=_deliver, help=TEXT, short_help=SHORT_TEXT, params=[deliveries, folder_option, owner]
    )


def _deliver(deliveries: tuple[Delivery, ...], folder: Path, owner: int | None) -> int:
    for line in deliver(KeyFolder(folder), deliveries, int(time.time())):
        click.echo(line)
    if owner is not None:
        change_owner([folder, *(one.folder for one in deliveries if one.folder is not None)], owner)
    return 0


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
        if one.folder is not None and not _has(one.folder, key):
            _make_folder(one.folder)
            write_client_key(client_file(one.folder, one.name), key)
            done.append(f"wrote     {client_file(one.folder, one.name)}")
    return done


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


def _has(folder: Path, key: ClientKey) -> bool:
    try:
        return read_client_key(client_file(folder, key.name)).model_dump() == key.model_dump()
    except ConfigError:
        return False


def _make_folder(folder: Path) -> None:
    try:
        folder.mkdir(mode=FOLDER_MODE, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"Cannot create {folder} ({error.strerror}). Check the owner of its parent folder.") from None
