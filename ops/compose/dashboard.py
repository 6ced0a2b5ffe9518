"""The dashboard's address and token under Compose, where the host publishes its port."""

import hmac
from collections.abc import MutableMapping
from pathlib import Path
from typing import Final

from isles.ops.cli.dashboard import URL_VARIABLE
from isles.proto.auth.key_files import read_client_key
from isles.proto.config.loader import DASHBOARD_TOKEN_VARIABLE

ALL_ADDRESSES: Final = ("", "0.0.0.0", "[::]")
TOKEN_CHARACTERS: Final = 32
"""128 bits."""


def publish(environment: MutableMapping[str, str], key: Path) -> None:
    """Set the address to log. Without a token of the user's, derive one from `key`, so that it outlasts a restart."""
    host, _, port = environment["DASHBOARD_ADDRESS"].rpartition(":")
    url = f"http://{'127.0.0.1' if host in ALL_ADDRESSES else host}:{port}/"
    if not environment.get(DASHBOARD_TOKEN_VARIABLE):
        digest = hmac.new(read_client_key(key).secret.encode(), b"isles dashboard token", "sha256").hexdigest()
        environment[DASHBOARD_TOKEN_VARIABLE] = digest[:TOKEN_CHARACTERS]
        url += f"?token={digest[:TOKEN_CHARACTERS]}"
    environment[URL_VARIABLE] = url
