"""Data models for CURVE keys and the broker's allow-list. File I/O is in `key_files.py`.

Each half of a key pair is 40 characters of z85. The public key identifies its owner; the secret key is never sent.
`isles keys` creates a folder of TOML files:

    broker.key      the broker's key pair, readable only by its owner
    allowed.toml    the allow-list: name, role and public key of each client
    NAME.key        all that client NAME needs: its key pair and the public keys of its broker and relays
"""

from collections.abc import Iterator
from functools import cached_property
from typing import Annotated, Any, Final, Literal, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, PrivateAttr, ValidationError, model_validator

from isles.proto.errors import ConfigError, place_of
from isles.proto.run.ids import Name
from isles.proto.runtime.advice import advised
from isles.proto.runtime.digests import digest_of
from isles.proto.transport.address import BrokerAddress

KEY_LENGTH: Final = 40
"""Characters per key: z85 encodes 32 bytes as 8 groups of 5 characters."""
Z85_ALPHABET: Final = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
"""Digits of z85 in order of their value; none of them needs an escape in TOML."""
BROKER_KEYS_MAX: Final = 4
"""Maximum broker keys in a client file: the current key, the next key during rotation, and two spare."""
RELAY_KEYS_MAX: Final = 8
"""Maximum relay keys in a client file: BROKER_KEYS_MAX for each of two relays."""
ALLOWED_MAX: Final = 4096
"""Maximum allow-list entries, equal to the maximum number of learners."""
CA_BYTES_MAX: Final = 8 << 10
"""Maximum size of an invite's certificates: four of the largest usual kind, and half of a key file's limit."""
KeyRole = Literal["worker", "outer", "relay", "operator"]
"""Role that a key authorises. Evaluators use an operator key."""
KEY_ROLES: Final[tuple[KeyRole, ...]] = ("worker", "outer", "relay", "operator")
RELAYED_ROLES: Final[tuple[KeyRole, ...]] = ("worker", "operator")
"""Key roles that may connect through a relay. The operator role is included for evaluators."""


def relay_name_of(name: str) -> str:
    """Return the key name of the relay in the invite `name`. Revoking that invite revokes both keys."""
    return f"{name}.relay"


def is_key(text: str) -> bool:
    """Check for a z85 CURVE key: 40 characters, with each group of five fitting in 32 bits."""
    if len(text) != KEY_LENGTH or any(character not in Z85_ALPHABET for character in text):
        return False
    for start in range(0, KEY_LENGTH, 5):
        value = 0
        for character in text[start : start + 5]:
            value = value * 85 + Z85_ALPHABET.index(character)
        if value >> 32:
            return False
    return True


def key_bytes(text: str) -> bytes:
    """Decode a key that passed `is_key` into 32 bytes."""
    values = []
    for start in range(0, KEY_LENGTH, 5):
        value = 0
        for character in text[start : start + 5]:
            value = value * 85 + Z85_ALPHABET.index(character)
        values.append(value.to_bytes(4, "big"))
    return b"".join(values)


def _check_key(text: str) -> str:
    if not is_key(text):
        raise ValueError(f"is not a valid key: expected {KEY_LENGTH} characters of z85")
    return text


Z85Key = Annotated[str, AfterValidator(_check_key)]
"""One CURVE key as text."""


class Part(BaseModel):
    """Base model for key files. Validation errors omit input values, which may be secret."""

    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True)


class KeyPair(Part):
    public: Z85Key
    secret: Annotated[Z85Key, Field(repr=False)]


class BrokerKey(KeyPair):
    """The broker's key pair. Clients verify its public key before sending any message."""

    made_unix: Annotated[int, Field(ge=0)] = 0


class Invite(Part):
    """The `[invite]` table of a key file written by `isles invite`: where its worker connects."""

    region: Name
    broker: BrokerAddress
    relay: BrokerAddress | None = None
    ca: Annotated[str, Field(max_length=CA_BYTES_MAX)] | None = None
    """PEM certificates to trust for its wss:// addresses, in addition to the system's."""


class ClientKey(KeyPair):
    """A client's credentials for one broker."""

    name: Name
    role: KeyRole
    broker: Annotated[tuple[Z85Key, ...], Field(min_length=1, max_length=BROKER_KEYS_MAX)]
    """Public keys of the broker, tried in order: the current one and, during rotation, the next."""
    relays: Annotated[tuple[Z85Key, ...], Field(max_length=RELAY_KEYS_MAX)] = ()
    """Public keys of the relays that this client may use, tried in order."""
    made_unix: Annotated[int, Field(ge=0)] = 0
    invite: Invite | None = None
    relay_key: KeyPair | None = None
    """In the invite of a whole region: the key of its relay, which the workers must not get."""
    _path: str = PrivateAttr(default="")
    _is_for_relay: bool = PrivateAttr(default=False)

    @property
    def path(self) -> str:
        """Path of the key file, or empty if the key was not loaded from one."""
        return self._path

    @property
    def is_for_relay(self) -> bool:
        """Whether this is a copy made by `for_relay`, in which `broker` holds the relay keys."""
        return self._is_for_relay

    @property
    def is_owners(self) -> bool:
        """Whether this is the key of `owner_key.py`, which is also its broker's."""
        return self.broker == (self.public,)

    def for_relay(self) -> ClientKey:
        """Return a copy for connecting to a relay. Raises ConfigError if the key lists no relay."""
        if not self.relays:
            raise ConfigError(
                f"The key of {self.role} {self.name} names no relay. On the broker's machine, run "
                f"{advised('keys', 'new', self.name, '--role', self.role, '--relay', 'RELAY', '--if-missing')}, then "
                "copy the key file again."
            )
        key = self.model_copy(update={"broker": self.relays})
        key._is_for_relay = True  # noqa: SLF001 - same class
        return key

    def split_region(self) -> tuple[ClientKey, ClientKey]:
        """Return the workers' and the relay's part of an invite. Raises ConfigError if it has no relay key."""
        if self.relay_key is None or self.invite is None:
            raise ConfigError(f"{self.path} has no key for a relay. Write another with `isles invite --with-relay`.")
        worker = self.model_copy(update={"relay_key": None})
        relay = {"name": relay_name_of(self.name), "role": "relay", "relays": (), **self.relay_key.model_dump()}
        return worker, worker.model_copy(update=relay)


class AllowedKey(Part):
    """One entry of the allow-list."""

    name: Name
    role: KeyRole
    public: Z85Key
    made_unix: Annotated[int, Field(ge=0)] = 0


class AllowList(Part):
    """The clients that a broker accepts. A name may have several keys, all with the same role."""

    keys: Annotated[tuple[AllowedKey, ...], Field(max_length=ALLOWED_MAX)] = ()

    @model_validator(mode="after")
    def _check(self) -> Self:
        roles: dict[str, str] = {}
        for key in self.keys:
            if roles.setdefault(key.name, key.role) != key.role:
                raise ValueError(
                    f"{key.name} has two roles, {roles[key.name]} and {key.role}. Use a separate name for each role."
                )
        if len(self._by_public) != len(self.keys):
            raise ValueError("a public key is listed twice. Remove one of the entries.")
        return self

    @cached_property
    def _by_public(self) -> dict[str, AllowedKey]:
        return {key.public: key for key in self.keys}

    def find(self, public: str) -> AllowedKey | None:
        """Return the entry for a z85 public key, or None if it is not listed."""
        return self._by_public.get(public)

    @cached_property
    def digest(self) -> str:
        """Order-independent hexadecimal digest of the names, roles and public keys."""
        lines = sorted(f"{key.name} {key.role} {key.public}\n" for key in self.keys)
        return digest_of("".join(lines).encode())

    def of(self, name: str) -> tuple[AllowedKey, ...]:
        """Return the keys of `name`, oldest first."""
        return tuple(sorted((key for key in self.keys if key.name == name), key=lambda key: key.made_unix))

    def with_key(self, key: AllowedKey) -> AllowList:
        """Return a copy with `key` added. Raises ConfigError for a duplicate key or a conflicting role."""
        return validated(AllowList, {"keys": (*self.keys, key)}, "Invalid allow-list")

    def without(self, *keys: AllowedKey) -> AllowList:
        """Return a copy with `keys` removed."""
        return AllowList(keys=tuple(key for key in self.keys if key not in keys))

    def __iter__(self) -> Iterator[AllowedKey]:  # type: ignore[override]  # yields keys instead of model fields
        return iter(self.keys)


_ERROR_TEXTS: Final = {"missing": "is missing", "extra_forbidden": "is not a known field"}
"""Replacements for unhelpful Pydantic messages, by error type."""


def validated[Model: Part](model: type[Model], values: Any, where: str) -> Model:
    """Validate key file contents. Raises ConfigError, prefixed with `where` and omitting the values."""
    try:
        return model.model_validate(values)
    except ValidationError as error:
        fault = error.errors(include_url=False, include_input=False, include_context=False)[0]
        place = place_of(fault["loc"])
        text = _ERROR_TEXTS.get(fault["type"], fault["msg"].removeprefix("Value error, "))
        raise ConfigError(f"{where}: {place}{' ' if place else ''}{text[:1].lower()}{text[1:]}") from None
