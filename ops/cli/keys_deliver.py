"""`isles keys deliver`: create missing keys and copy each to its client's folder.

Meant for Compose and other declarative deployments. Repeating the call only propagates changes in the key folder.
"""

import time
from pathlib import Path
from typing import Final

import click

from isles.ops.admin.key_delivery import Delivery, change_owner, deliver
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.options import Number
from isles.ops.processes import container_log
from isles.proto.auth.keys import KEY_ROLES, RELAYED_ROLES

UID_MAX: Final = 2**32 - 2
"""Largest Linux user ID; the next value is reserved."""
TEXT: Final = """Create missing keys and copy each to its client's folder.

Each NAME=ROLE:DIR gives a key and its destination. Without :DIR, the key stays in the key folder. Existing keys are
kept, so it is safe to run before every start. NAME=ROLE@RELAY:DIR lets the client use RELAY, another NAME with the role
relay. Repeat @RELAY for several.
"""
SHORT_TEXT: Final = "Create missing keys and copy each to its client."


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
    done = deliver(KeyFolder(folder), deliveries, int(time.time()))
    actions = [" ".join(line.split(maxsplit=1)) for line in done]
    if not container_log.logged("info", "keys.delivered", num_keys=len(deliveries), actions=actions):
        for line in done:
            click.echo(line)
    if owner is not None:
        change_owner([folder, *(one.folder for one in deliveries if one.folder is not None)], owner)
    return 0
