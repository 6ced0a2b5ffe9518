"""`isles keys`: create, list, rotate and revoke authentication keys."""

import json
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click
lazy from rich import box
lazy from rich.table import Table
lazy from rich.text import Text

from isles.ops.format import counted, make_console
from isles.proto.auth.key_files import ALLOW_LIST_FILE, BROKER_FILE, BROKER_NAME
from isles.proto.auth.keys import KEY_ROLES, RELAYED_ROLES, KeyRole
from isles.proto.auth.secret_files import locate_secret
from isles.proto.config.loader import variable_name
from isles.proto.errors import UsageError
from isles.proto.runtime.advice import advised
lazy from isles.ops.admin.key_dir import BrokerRotation, KeyFolder
lazy from isles.ops.cli.keys_deliver import build as build_delivery

DEFAULT_FOLDER: Final = "keys"
SHOWN: Final = 10
"""Characters of a public key shown in tables, about 64 bits."""
TEXT: Final = """Manage the keys that authenticate clients to a broker.

A key folder holds the broker's key, the allow-list, and one self-contained key file per client. The broker reloads the
allow-list automatically, so revoking a key also ends its open sessions.
"""
NEW_TEXT: Final = """Create a key file and add the key to the allow-list.

Creates the folder and the broker's key on first use. Processes with the same role may share a key. With --relay, the
file also lists the keys of the relays that the client may use; create those first.
"""
ROTATE_TEXT: Final = """Create a new key for NAME. The old key stays valid until `isles keys revoke NAME --old`.

A process that uses the rewritten key file switches within seconds. The name `broker` rotates the broker's own key:
local key files list the new key immediately, and the broker uses it from its next start.
"""
ROTATE_SHORT: Final = "Replace the key of a client or the broker."
REVOKE_TEXT: Final = """Revoke all keys of NAME, or only its old ones.

The relay of an invite is revoked with it.
`broker --old` removes the broker's old keys from the local key files.
"""
START: Final[dict[KeyRole, str]] = {
    "worker": "isles worker --broker ADDRESS --key {path}",
    "outer": "isles outer --broker ADDRESS --key {path}",
    "relay": "isles broker --upstream ADDRESS --key {path} --region REGION",
    "operator": "isles status --broker ADDRESS --key {path} (or any other operator command)",
}


def build(name: str) -> click.Command:
    group = click.Group(name, help=TEXT)
    for command in (
        _new_command(),
        _list_command(),
        _rotate_command(),
        _revoke_command(),
        build_delivery(_folder_option()),
    ):
        group.add_command(command)
    return group


def _folder_option() -> click.Option:
    return click.Option(
        ["--keys", "folder"],
        type=click.Path(path_type=Path),
        default=DEFAULT_FOLDER,
        show_default=True,
        metavar="DIR",
        help="The key folder.",
    )


def index_option() -> click.Option:
    """Build the `--index` option of the commands that read or change the allow-list."""
    return click.Option(
        ["--index"],
        envvar=variable_name("broker.index"),
        show_envvar=True,
        metavar="URL",
        help="Shared index of the run's brokers. Its allow-list is used directly, so the folder may be read-only.",
    )


def _name_argument() -> click.Argument:
    return click.Argument(["name"], metavar="NAME")


def _open(folder: Path, index: str | None) -> KeyFolder:
    return KeyFolder(folder, index)


# ----------------------------------------------------------------------------------------------------------------- new


def _new_command() -> click.Command:
    role = click.Option(
        ["--role"], type=click.Choice(KEY_ROLES), required=True, help="Role of the client. Evaluators use operator."
    )
    is_lenient = click.Option(
        ["--if-missing", "is_lenient"], is_flag=True, help="Keep an existing key of NAME with this role."
    )
    relays = click.Option(
        ["--relay", "relays"], multiple=True, metavar="NAME", help="Relay that the client may use. Repeatable."
    )
    parameters = [_name_argument(), role, relays, is_lenient, _folder_option(), index_option()]
    return click.Command("new", callback=_new, help=NEW_TEXT, params=parameters)


def _new(name: str, role: KeyRole, relays: tuple[str, ...], is_lenient: bool, folder: Path, index: str | None) -> int:
    keys = _open(folder, index)
    if relays and role not in RELAYED_ROLES:
        raise UsageError(
            f"--relay is for the roles {' and '.join(RELAYED_ROLES)}. The role {role} connects directly to the broker."
        )
    if is_lenient and keys.exists and keys.has_file(name):
        owned = keys.allowed().of(name)
        if owned and owned[0].role == role:
            click.echo(f"{name} has a key already: {folder / name}.key")
            if relays and keys.name_relays(name, relays):
                click.echo(f"wrote     {folder / name}.key  now lists {', '.join(relays)}; copy it to the client again")
            return 0
    is_new = not keys.exists
    path = locate_secret(keys.add(name, role, _now(), relays=relays))
    if is_new:
        click.echo(f"made      {folder / BROKER_FILE}  the broker's own key; it stays with the broker")
    click.echo(f"wrote     {path}  the key of {role} {name}, readable by you alone")
    click.echo(f"allowed   {folder / ALLOW_LIST_FILE}  {name} as {role}")
    if is_new:
        click.echo(f"next      start the broker with its keys: isles broker --keys {folder}")
    click.echo(f"next      copy {path} only to the machine that uses it:")
    click.echo(f"          {START[role].format(path=path)}{' --relay ADDRESS' if relays else ''}")
    return 0


# ---------------------------------------------------------------------------------------------------------------- list


def _list_command() -> click.Command:
    is_json = click.Option(["--json", "is_json"], is_flag=True, help="Print one JSON object instead of a table.")
    return click.Command(
        "list",
        callback=_list,
        help="List the allowed keys. Secrets are never shown.",
        params=[_folder_option(), index_option(), is_json],
    )


def _list(folder: Path, index: str | None, is_json: bool) -> int:
    keys = _open(folder, index)
    found = as_json(keys)
    if is_json:
        click.echo(json.dumps(found, indent=2))
        return 0
    table = Table("name", "role", "made", "public key", "file", box=box.SIMPLE_HEAD, pad_edge=False)
    for entry in found["keys"]:
        made = datetime.fromtimestamp(entry["made_unix"], UTC).strftime("%Y-%m-%d %H:%M") if entry["made_unix"] else ""
        state = ("here" if entry["has_file"] else "elsewhere") if entry["is_newest"] else "earlier key"
        table.add_row(entry["name"], entry["role"], made, Text(short(entry["public"])), state)
    console = make_console()
    title = f"{folder}: {counted(len(found['keys']), 'key')} allowed; broker {short(found['broker'])}"
    console.print(title, markup=False, highlight=False)
    if found["keys"]:
        console.print(table)
    return 0


def short(public: str) -> str:
    """Abbreviate a public key for visual comparison."""
    return f"{public[:SHOWN]}…"


def as_json(keys: KeyFolder) -> dict[str, Any]:
    """Describe a key folder as JSON values, without secrets."""
    allowed = keys.allowed()
    newest = {key.name: allowed.of(key.name)[-1] for key in allowed.keys}
    return {
        "folder": str(keys.path),
        "broker": keys.broker_public(),
        "keys": [
            {
                **key.model_dump(),
                "is_newest": newest[key.name] == key,
                "has_file": newest[key.name] == key and keys.has_file(key.name),
            }
            for key in sorted(allowed.keys, key=lambda key: (key.role, key.name, key.made_unix))
        ],
    }


# ------------------------------------------------------------------------------------------------------ rotate, revoke


def _rotate_command() -> click.Command:
    return click.Command(
        "rotate",
        callback=_rotate,
        help=ROTATE_TEXT,
        short_help=ROTATE_SHORT,
        params=[_name_argument(), _folder_option(), index_option()],
    )


def _rotate(name: str, folder: Path, index: str | None) -> int:
    keys = _open(folder, index)
    if name == BROKER_NAME:
        _print_broker_rotation(keys.rotate_broker(_now()), folder)
        click.echo("next      copy these files to their clients: old copies will fail to connect")
        click.echo("next      restart the broker to use the new key")
        click.echo(f"          then {advised('keys', 'revoke', 'broker', '--old')}")
        return 0
    path = locate_secret(keys.rotate(name, _now()))
    click.echo(f"wrote     {path}  new key of {name}; the old key is still allowed")
    if others := keys.files_with_relay(name):
        for other in others:
            click.echo(f"wrote     {locate_secret(other)}  lists the new key")
        click.echo("next      copy those files to their clients first: old copies will fail to connect to this relay")
        click.echo(f"          then this one, and restart the relay; then {advised('keys', 'revoke', name, '--old')}")
        return 0
    click.echo(f"next      copy it to every machine that uses {name}; a running process reloads it")
    click.echo(f"          then {advised('keys', 'revoke', name, '--old')}")
    return 0


def _print_broker_rotation(rotation: BrokerRotation, folder: Path) -> None:
    click.echo(f"wrote     {folder / BROKER_FILE}  new broker key, used from the next start")
    for path in rotation.rewritten:
        click.echo(f"wrote     {locate_secret(path)}  lists the new key")
    if rotation.elsewhere:
        click.echo(
            f"missing   the files of {', '.join(rotation.elsewhere)} are not here: add this key to `broker` there"
        )
        click.echo(f"          {rotation.public}")


def _revoke_command() -> click.Command:
    is_old = click.Option(["--old", "is_old"], is_flag=True, help="Keep the newest key and revoke the others.")
    return click.Command(
        "revoke",
        callback=_revoke,
        help=REVOKE_TEXT,
        params=[_name_argument(), is_old, _folder_option(), index_option()],
    )


def _revoke(name: str, is_old: bool, folder: Path, index: str | None) -> int:
    keys = _open(folder, index)
    if name == BROKER_NAME:
        return _revoke_broker(keys, is_old=is_old)
    if is_old:
        count = keys.retire(name)
        text = f"revoked   {counted(count, 'earlier key')} of {name}: only the newest one is allowed"
        click.echo(text if count else f"{name} has one key only")
        return 0
    count = keys.revoke(name)
    click.echo(f"revoked   {counted(count, 'key')} of {name}: a running broker ends its sessions within a second")
    if not keys.has_file(name):
        click.echo(f"deleted   {folder / name}.key  if it was here")
    return 0


def _revoke_broker(keys: KeyFolder, *, is_old: bool) -> int:
    if not is_old:
        raise UsageError(
            f"the broker's own key cannot be revoked, only changed: {advised('keys', 'rotate', 'broker')}, and after "
            f"the broker's restart {advised('keys', 'revoke', 'broker', '--old')}"
        )
    rotation = keys.retire_broker()
    for path in rotation.rewritten:
        click.echo(f"wrote     {path}  lists only the broker's current key")
    if not rotation.rewritten:
        click.echo("every file here lists only the broker's current key")
    if rotation.elsewhere:
        names = ", ".join(rotation.elsewhere)
        click.echo(f"missing   the files of {names} are not here: leave only this key in `broker` there")
        click.echo(f"          {rotation.public}")
    return 0


def _now() -> int:
    return int(time.time())
