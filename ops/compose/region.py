"""A region on its own machine: divide its invite between its relay and its workers."""

import os
import secrets
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from isles.ops.admin.key_delivery import change_owner, copy_key
from isles.ops.compose.share import Setting, Share
from isles.proto.auth.key_files import client_file, read_client_key
from isles.proto.auth.keys import ClientKey, Invite
from isles.proto.errors import UsageError
from isles.proto.runtime.atomic_files import atomic_write

INVITES: Final = "*.invite"
SUFFIX_NAME: Final = "name-suffix"
"""In the relay's key volume: what tells its name from that of another machine's relay with the same invite."""
KEY_CHARACTERS_MAX: Final = 54
"""Leaves room in a relay's name for that suffix and a link's number."""


@dataclass(frozen=True)
class Region:
    """A file from `isles invite --with-relay`."""

    file_name: str
    invite: Invite
    keys: dict[str, ClientKey]
    """Service -> its part of the file."""

    @classmethod
    def read(cls, project: Path) -> Self:
        """Read the only invite in the folder of the compose files. Raises UsageError."""
        names = sorted(path.name for path in project.glob(INVITES) if not path.name.startswith("."))
        if not names:
            raise UsageError(
                f"The folder of docker-compose.region.yml has no file {INVITES}. Write one on the broker's machine "
                "with `isles invite --with-relay`, and copy it here."
            )
        if len(names) > 1:
            raise UsageError(f"A region needs one invite, but its folder has {', '.join(names)}. Remove the others.")
        with chdir(project):  # so that errors name the file as the host does
            worker, relay = read_client_key(Path(names[0])).split_region()
        assert worker.invite is not None
        return cls(names[0], worker.invite, {"worker": worker, "relay": relay})

    def deliver(self, keys_dir: Path, user: int) -> list[str]:
        """Write each service's key below `keys_dir`, and return one line per new file. Root gives them to `user`."""
        paths = {client_file(keys_dir / service, service): key for service, key in self.keys.items()}
        done = [f"wrote {path}" for path, key in paths.items() if copy_key(key, path)]
        if os.geteuid() == 0:
            change_owner((keys_dir / service for service in self.keys), user)
        return done

    def complete(self, folder: Path, share: Share) -> None:
        """Add what the invite says to the share of FLAGS in a service's folder. A worker reads its key file."""
        share.evaluator_device = ""
        if folder.name == "relay":
            if not (suffix := folder / SUFFIX_NAME).exists():
                atomic_write(suffix, secrets.token_hex(3))
            name = f"{self.keys['relay'].name[:KEY_CHARACTERS_MAX]}-{suffix.read_text()}"
            values = {"broker.upstream": self.invite.broker, "broker.region": self.invite.region, "broker.id": name}
            share.settings += [Setting(key, value, self.file_name) for key, value in values.items()]
