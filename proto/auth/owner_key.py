"""The key of all of a user's processes that were given none. It keeps the machine's other users out of their broker.

The broker and its clients use the same pair, so each side proves that it can read the file. The key only guards the
connection: it has no entry in an allow-list, and so names no site.
"""

import os
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.auth.key_files import generate_pair, read_client_key, write_client_key
from isles.proto.auth.keys import ClientKey
from isles.proto.auth.secret_files import private_path
from isles.proto.errors import ConfigError

OWNER_FILE: Final = "owner.key"


def owner_key() -> ClientKey:
    """Load this user's key. Whichever process needs it first creates it. Raises ConfigError."""
    try:
        if not (path := private_path(OWNER_FILE)).exists():
            _create(path)
    except OSError as error:
        raise ConfigError(f"Cannot create this user's key {OWNER_FILE} ({error.strerror}).") from None
    return read_client_key(path)


def _create(path: Path) -> None:
    pair, draft = generate_pair(), path.with_name(f"{secrets.token_hex(8)}-{path.name}")
    write_client_key(draft, ClientKey(name="owner", role="operator", broker=(pair.public,), **pair.model_dump()))
    try:
        with suppress(FileExistsError):
            os.link(draft, path)  # unlike a rename, this never replaces the key of a process that was quicker
    finally:
        draft.unlink()
