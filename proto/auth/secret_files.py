"""Write secrets so that only their owner can read them, also on a disk that ignores chmod.

There, the secret goes to a private folder on another disk, and the file holds only a pointer to it. A symbolic link
would not do, because such disks often have none.
"""

import errno
import os
import secrets
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.private_folders import FOLDER_MODE, OTHERS
from isles.proto.runtime.state_folder import state_folder

SECRET_MODE: Final = 0o600
POINTER: Final = b"# This disk ignores chmod, so the secret is in the file below. To share it, copy that file.\n"
POINTER_BYTES_MAX: Final = 8192
LASTING_TEMPORARY_FOLDER: Final = "/var/tmp"  # noqa: S108 - its subfolder's owner and mode are checked
"""Unlike /tmp, it survives a reboot."""


def write_secret(path: Path, text: str) -> None:
    """Write a secret atomically, to `path` or else behind a pointer there. Raises OSError."""
    earlier = locate_secret(path)
    if keeps_secrets(path.parent):
        atomic_write(path, text, mode=SECRET_MODE)
    else:
        # The random part keeps a new run from overwriting the keys of one that was moved away from this path.
        target = private_path(f"{_prefix(path)}{secrets.token_hex(4)}-{path.name}")
        atomic_write(target, text, mode=SECRET_MODE)
        atomic_write(path, POINTER + os.fsencode(target) + b"\n")
    _remove_target(path, earlier)


def locate_secret(path: Path) -> Path:
    """Return the file that holds the secret of `path`. That is `path` itself, unless it is a pointer."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                data = file.read(POINTER_BYTES_MAX)
            if data.startswith(POINTER) and b"\0" not in data:
                return Path(os.fsdecode(data.removeprefix(POINTER).removesuffix(b"\n")))
    return path


def remove_secret(path: Path) -> None:
    """Delete a secret and any pointer to it. Raises OSError."""
    _remove_target(path, locate_secret(path))
    path.unlink(missing_ok=True)


def keeps_secrets(folder: Path) -> bool:
    """Return whether a file in `folder` can be closed to other users, by trying an empty one. Raises OSError."""
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".", suffix=".tmp") as probe:
        with suppress(OSError):
            os.fchmod(probe.fileno(), SECRET_MODE)
        return not os.fstat(probe.fileno()).st_mode & OTHERS


def private_path(name: str) -> Path:
    """Return a file's path in the first possible private folder, preferring those that last. Raises OSError."""
    own = f"isles-keys-{os.geteuid()}"
    folders = [state_folder() / "keys", Path(LASTING_TEMPORARY_FOLDER, own), Path(tempfile.gettempdir(), own)]
    for folder in filter(Path.is_absolute, folders):
        with suppress(OSError):
            folder.mkdir(mode=FOLDER_MODE, parents=True, exist_ok=True)
            found, path = folder.lstat(), folder / name
            is_private = found.st_uid == os.geteuid() and not found.st_mode & OTHERS
            if is_private and (path.exists() or keeps_secrets(folder)):  # a full disk must not hide a file
                return path
    raise OSError(errno.EPERM, "its disk ignores chmod; set XDG_STATE_HOME to a folder on one that does not")


def _prefix(path: Path) -> str:
    return digest_of(os.fsencode(path.parent.resolve() / path.name))[:12]


def _remove_target(path: Path, target: Path) -> None:
    """Delete what `path` has pointed to, unless the pointer is a copy of another, which still needs it."""
    if target.name.startswith(_prefix(path)):
        target.unlink(missing_ok=True)
