"""Find out whether this process is a Compose service, whose advice needs other commands and variable names."""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.runtime.advice import Forms

SHARE_NAME: Final = "flags.json"
"""The file that the service `keys` writes into each service's folder `keys`."""


def container_root() -> Path:
    """Return the folder with a Compose service's mount points. Tests set it to run the services as local processes."""
    return Path(os.environ.get("CONTAINER_ROOT", "/"))


def own_forms() -> Forms:
    """Return the forms in this process's share. They are empty outside Compose."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        return Forms(*json.loads((container_root() / "keys" / SHARE_NAME).read_bytes())["forms"])
    return Forms()
