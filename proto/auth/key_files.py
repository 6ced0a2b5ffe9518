"""Read, write and watch key files, and generate key pairs.

Writes are atomic. A file that is missing, corrupt, too large or accessible to other users raises ConfigError.
"""

import hashlib
import os
import stat
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Final

lazy import zmq

from isles.proto.auth.keys import AllowList, BrokerKey, ClientKey, Invite, KeyPair, Part, validated
from isles.proto.auth.secret_files import SECRET_MODE as SECRET_MODE  # noqa: PLC0414
from isles.proto.auth.secret_files import locate_secret, write_secret
from isles.proto.config.loader import TOML_ERRORS, toml_value
from isles.proto.errors import ConfigError
from isles.proto.run.ids import NAME_LENGTH_MAX, is_name
from isles.proto.runtime.advice import advised
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.text_files import decode_text

KEY_FILE_BYTES_MAX: Final = 16 << 10
"""Maximum size of a key file. Valid ones are under 1 KB."""
ALLOW_LIST_BYTES_MAX: Final = 1 << 20
"""Maximum size of the allow-list. 4096 entries with the longest names take 700 KB."""
BROKER_FILE: Final = "broker.key"
ALLOW_LIST_FILE: Final = "allowed.toml"
LISTED_PREFIX: Final = "# Keep this line, which tells a deleted key from one that an old copy lacks:"
BROKER_NAME: Final = "broker"
"""Reserved key name: its file holds the broker's own key."""
KEY_FILES: Final = "*.key"
PUBLIC_MODE: Final = 0o644

_NEW_KEY: Final = "Restore the file or create a new key with " + advised("keys", "new") + "."
_INVITE: Final = "invite"
_NEW_INVITE: Final = "Copy the file again, or create one with `isles invite`."
_NEW_FOLDER: Final = "Restore the file from a backup, or recreate all keys in an empty folder."
"""Remedy for a file that every key command needs, and that no command can therefore regenerate."""


def client_file(folder: Path, name: str) -> Path:
    """Return the path of the key file for `name`. Raises ConfigError if the name is invalid or reserved."""
    if name == BROKER_NAME:
        raise ConfigError(f"Key name {BROKER_NAME!r} is reserved for the broker. Choose another name.")
    if not is_name(name):
        raise ConfigError(
            f"Invalid key name {name!r:.80}. Use up to {NAME_LENGTH_MAX} lower-case letters, digits, dots, dashes and "
            "underscores, starting and ending with a letter or digit."
        )
    return folder / f"{name}.key"


# ------------------------------------------------------------------------------------------------------------- reading


def read_client_key(path: Path) -> ClientKey:
    """Load a client key. Raises ConfigError if the file is unusable."""
    key = _read(path, ClientKey, KEY_FILE_BYTES_MAX, "key file", _NEW_KEY, is_secret=True)
    key._path = str(path)  # noqa: SLF001 - the path is not a model field
    return key


def read_invite(path: Path) -> Invite:
    """Load the addresses of an invite, which is also a client key file. Raises ConfigError if it is unusable."""
    key = _read(path, ClientKey, KEY_FILE_BYTES_MAX, _INVITE, _NEW_INVITE, is_secret=True)
    if key.invite is None:
        raise ConfigError(f"Invalid invite {path}: it has a key but no addresses. {_NEW_INVITE}")
    return key.invite


def read_broker_key(folder: Path) -> BrokerKey:
    """Load the broker's key pair from a key folder. Raises ConfigError if the file is unusable."""
    path = folder / BROKER_FILE
    return _read(path, BrokerKey, KEY_FILE_BYTES_MAX, "broker key file", _NEW_FOLDER, is_secret=True)


def read_allow_list(folder: Path) -> AllowList:
    """Load the allow-list from a key folder. Raises ConfigError if the file is unusable."""
    return read_marked_allow_list(folder)[0]


def read_marked_allow_list(folder: Path) -> tuple[AllowList, list[str] | None]:
    """Return the allow-list and its marks from one reading, since a copy may be overwriting it. Raises ConfigError."""
    path = folder / ALLOW_LIST_FILE
    text = _read_text(path, ALLOW_LIST_BYTES_MAX, "allow-list", is_secret=False)
    return _parse(text, path, AllowList, "allow-list", _NEW_FOLDER), _marks_in(text)


def listed_mark(public: str) -> str:
    return hashlib.sha256(public.encode()).hexdigest()[:12]


def read_listed_marks(folder: Path) -> list[str] | None:
    """Return the marks of all keys that this copy of the allow-list has had, or None if it does not say."""
    path, text = folder / ALLOW_LIST_FILE, ""
    with suppress(OSError):
        if path.is_file() and path.stat().st_size <= ALLOW_LIST_BYTES_MAX:  # a pipe would block
            text = path.read_text(encoding="ascii", errors="replace")
    return _marks_in(text)


def _marks_in(text: str) -> list[str] | None:
    _, prefix, rest = text.partition(LISTED_PREFIX)
    return rest.partition("\n")[0].split() if prefix else None


class KeyWatch:
    """Detects changes to a key file. A key that was not loaded from a file never changes."""

    def __init__(self, key: ClientKey) -> None:
        self._key = key
        self._stamp: tuple[int, ...] | None = None
        self.fault = ""
        """Reason why the file was unusable when it was last read, or empty."""

    def newer(self) -> ClientKey | None:
        """Return the key in the file if it has changed, else None. An unusable file is ignored."""
        stamp = self._read_stamp()
        if stamp is None or stamp == self._stamp:
            return None
        self._stamp, self.fault = stamp, ""
        try:
            key = read_client_key(Path(self._key.path))
            key = key.for_relay() if self._key.is_for_relay else key
        except ConfigError as error:
            self.fault = str(error)
            return None
        is_same, self._key = key.model_dump() == self._key.model_dump(), key
        return None if is_same else key

    def _read_stamp(self) -> tuple[int, ...] | None:
        if not self._key.path:
            return None
        try:
            found = Path(self._key.path).stat()
        except OSError:
            return None
        return found.st_mtime_ns, found.st_size, found.st_ino, found.st_mode, found.st_uid, found.st_gid


def _read[Model: Part](
    path: Path, model: type[Model], bytes_max: int, what: str, remedy: str, *, is_secret: bool
) -> Model:
    return _parse(_read_text(path, bytes_max, what, is_secret=is_secret), path, model, what, remedy)


def _read_text(path: Path, bytes_max: int, what: str, *, is_secret: bool) -> str:
    target = locate_secret(path) if is_secret else path
    if target != path and not os.path.exists(target):
        raise ConfigError(
            f"The {what} {path} only points to {target}, which is missing here. It was written on a disk that ignores "
            "chmod. Copy that file from the machine that wrote it, or create a new key."
        )
    return decode_text(_read_bytes(target, bytes_max, what, is_secret=is_secret), f"Invalid {what} {path}")


def _parse[Model: Part](text: str, path: Path, model: type[Model], what: str, remedy: str) -> Model:
    if not text.strip():  # as after an unfinished copy; it would parse as an empty allow-list
        raise ConfigError(f"Invalid {what} {path}: it is empty. {remedy}")
    try:
        values = tomllib.loads(text)
    except TOML_ERRORS:
        raise ConfigError(f"Invalid {what} {path}: it is not TOML. {remedy}") from None
    if kind := _other_kind(model, values):
        raise ConfigError(f"Invalid {what} {path}: it is {kind}. {remedy}")
    return validated(model, values, f"Invalid {what} {path}")


def _other_kind(model: type[Part], values: dict[str, object]) -> str:
    """Describe the file if it is clearly another kind of key file than `model`, else return an empty string."""
    if model is not ClientKey and {"secret", "broker"} <= values.keys():
        return "a client key"
    if model is not BrokerKey and "secret" in values and "name" not in values:
        return "the broker's own key"
    if model is not AllowList and "keys" in values:
        return "an allow-list"
    return ""


def _read_bytes(path: Path, bytes_max: int, what: str, *, is_secret: bool) -> bytes:
    try:
        # Without O_NONBLOCK, opening a named pipe would block.
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        command = advised("invite") if what == _INVITE else advised("keys", "new")
        raise ConfigError(f"There is no {what} at {path}. Check the path, or create one with {command}.") from None
    except OSError as error:
        raise ConfigError(f"The {what} {path} cannot be read ({error.strerror}). Check its owner and path.") from None
    try:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode):
            raise ConfigError(f"Invalid {what} {path}: it is not a regular file.")
        if is_secret and found.st_mode & _forbidden_permissions(descriptor, found.st_uid):
            raise ConfigError(
                f"The {what} {path} is accessible to other users (mode {stat.S_IMODE(found.st_mode):04o}). Run `chmod "
                f"600 {path}`, after moving it to another disk if this one ignores chmod. Replace the key if it may "
                "have been read."
            )
        with open(descriptor, "rb", closefd=False) as file:
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise ConfigError(f"The {what} {path} cannot be read ({error.strerror}). Check the disk.") from None
    finally:
        os.close(descriptor)
    if len(data) > bytes_max:
        raise ConfigError(f"Invalid {what} {path}: it is longer than {bytes_max} bytes.")
    return data


def _forbidden_permissions(descriptor: int, owner: int) -> int:
    """Return the mode bits that a secret must not have. Root may provide secrets that their reader cannot chmod."""
    forbidden = stat.S_IRWXG | stat.S_IRWXO
    if owner != 0:
        return forbidden
    if os.fstatvfs(descriptor).f_flag & os.ST_RDONLY:  # a Kubernetes Secret has mode 0644 by default
        return forbidden & ~(stat.S_IRGRP | stat.S_IROTH)
    return forbidden if os.geteuid() == 0 else forbidden & ~stat.S_IRGRP


# ------------------------------------------------------------------------------------------------------------- writing


def write_client_key(path: Path, key: ClientKey) -> None:
    """Write a client key atomically, readable only by its owner. Raises ConfigError."""
    _write(path, client_key_lines(key), SECRET_MODE)


def client_key_lines(key: ClientKey) -> list[str]:
    """Format a client key or an invite as TOML."""
    head = f"# Secret key of {key.role} {key.name}. Copy it to the machine that runs it, and keep it private."
    broker = ", ".join(f'"{public}"' for public in key.broker)
    lines = [head, f'name = "{key.name}"', f'role = "{key.role}"', *_pair_lines(key), f"broker = [{broker}]"]
    if key.relays:
        relays = ", ".join(f'"{public}"' for public in key.relays)
        lines.append(f"relays = [{relays}]")
    lines.append(f"made_unix = {key.made_unix}")
    if key.invite is not None:
        fields = key.invite.model_dump(exclude_none=True)
        lines += ["", "[invite]", *(f"{name} = {toml_value(value)}" for name, value in fields.items())]
    if key.relay_key is not None:
        lines += ["", "[relay_key]", *_pair_lines(key.relay_key)]
    return lines


def write_broker_key(folder: Path, key: BrokerKey) -> None:
    """Write the broker's key pair to its key folder. Raises ConfigError."""
    lines = ["# Secret key of the broker. Keep it private.", *_pair_lines(key), f"made_unix = {key.made_unix}"]
    _write(folder / BROKER_FILE, lines, SECRET_MODE)


def write_allow_list(folder: Path, allowed: AllowList) -> None:
    """Write the allow-list, which a running broker reloads automatically. Raises ConfigError."""
    marks = {*(read_listed_marks(folder) or ()), *(listed_mark(key.public) for key in allowed.keys)}
    lines = ["# Clients that the broker accepts. Written by `isles keys`."]
    for key in allowed.keys:
        lines += ["", "[[keys]]", f'name = "{key.name}"', f'role = "{key.role}"', f'public = "{key.public}"']
        lines.append(f"made_unix = {key.made_unix}")
    lines += ["", " ".join([LISTED_PREFIX, *sorted(marks)])]  # last, so that a partial copy revokes nothing
    _write(folder / ALLOW_LIST_FILE, lines, PUBLIC_MODE)


def _pair_lines(pair: KeyPair) -> list[str]:
    return [f'public = "{pair.public}"', f'secret = "{pair.secret}"']


def _write(path: Path, lines: list[str], mode: int) -> None:
    text = "\n".join(lines) + "\n"
    try:
        if mode == SECRET_MODE:
            write_secret(path, text)
        else:
            atomic_write(path, text, mode=mode)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written ({error.strerror}). Check the folder and its owner.") from None


# ---------------------------------------------------------------------------------------------------------- generating


def generate_pair() -> KeyPair:
    """Generate a random key pair. Raises ConfigError if libzmq lacks CURVE support."""
    check_curve()
    public, secret = zmq.curve_keypair()
    return KeyPair(public=public.decode(), secret=secret.decode())


def check_curve() -> None:
    """Raise ConfigError if libzmq lacks CURVE support."""
    if not zmq.has("curve"):
        raise ConfigError(
            "Cannot use keys: libzmq was built without CURVE. Install the pyzmq wheel from PyPI: pip install "
            "--force-reinstall --only-binary :all: pyzmq"
        )
