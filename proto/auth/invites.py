"""Turn an invite file into connection settings. An invite never names a task, a path or other code to run."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from isles.proto.auth.key_files import read_invite
from isles.proto.errors import ConfigError


def apply_invite(given: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in `key`, `region`, `broker` and `relay` from the file `given["invite"]`.

    Given values win, and a given broker also replaces the invite's relay. Raises ConfigError if the file is unusable or
    another key is given, which may belong to another run.
    """
    if given["invite"] == "":  # Compose passes an unset variable as an empty one
        return {**given, "invite": None}
    given = {name: value for name, value in given.items() if value != "" or name not in ("region", "broker", "relay")}
    path = Path(given["invite"]).expanduser()
    if given.get("key") and Path(given["key"]) != path:
        raise ConfigError(f"The invite {path} contains a key, but key = {given['key']} is also set. Give only one.")
    invite = read_invite(path)
    addresses = {} if "broker" in given else {"broker": invite.broker, "relay": invite.relay}
    return {"region": invite.region, **addresses, **given, "invite": path, "key": path}


def gives_addresses(given: Mapping[str, Any]) -> bool:
    """Return whether all addresses come from `given["invite"]`, so that a running worker should follow its edits."""
    return bool(given.get("invite")) and not given.get("broker") and not given.get("relay")
